//! Rule 167: what the containers of a project have outside their volumes, and what becomes of that. All calls block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litefs_py_guard::compose::layer::{ChangedFile, Layer, directories_of};
use litefs_py_guard::compose::{Container, Model, Started};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::observation::list;
use litefs_py_guard::places::{Choices, ContainerPath};
use litefs_py_guard::tree::Extent;

/// The containers of a project, with the files in their layers.
#[derive(Default)]
pub(super) struct ContainersData(Vec<(Container, Layer, Vec<ChangedFile>)>);

/// What a plan says about the layers.
#[derive(Default)]
pub(super) struct Account {
    pub undecided: BTreeSet<PathBuf>,
    /// Logs, caches, temporary files and what the user has left local, each with its service.
    pub local: BTreeSet<String>,
    pub notes: Vec<String>,
}

impl ContainersData {
    /// A job that has finished while the others run has nothing that they could read.
    pub fn read(started: &Started) -> Result<Self, GuardError> {
        let is_running = started.running().next().is_some();
        let read = |container: &Container| {
            let layer = Layer::of(container);
            let files =
                layer.files().map_err(GuardError::system("read the layer of a container"))?;
            Ok((container.clone(), layer, files))
        };
        let holders = started.0.iter().filter(|it| !(is_running && it.has_succeeded()));
        holders.map(read).collect::<Result<_, _>>().map(Self)
    }

    /// Takes the paths from `--replicate` that are directories in containers. `known` are those of the last definition.
    pub fn choose(&self, model: &Model, choices: &mut Choices, known: &BTreeSet<ContainerPath>) {
        let is_bound = |path: &Path| {
            model
                .config
                .mounts()
                .filter_map(|(_, it)| it.bind_source())
                .any(|it| it.starts_with(path))
        };
        for path in std::mem::take(&mut choices.replicate) {
            let is_below =
                |file: &ChangedFile| file.path.parent().is_some_and(|it| it.starts_with(&path));
            let holders = self.0.iter().filter(|(_, _, files)| files.iter().any(is_below));
            let earlier = known.iter().filter(|it| it.path == path).map(|it| it.service.as_str());
            let services: BTreeSet<_> =
                holders.map(|(container, ..)| container.service()).chain(earlier).collect();
            if services.is_empty() || is_bound(&path) || path.parent().is_none() {
                choices.replicate.push(path);
            } else {
                let inside = |service: &str| ContainerPath {
                    service: service.to_owned(),
                    path: path.clone(),
                };
                choices.in_containers.extend(services.into_iter().map(inside));
            }
        }
    }

    /// The container that has a chosen directory, with how much it has added there.
    pub fn holder_of(&self, chosen: &ContainerPath) -> Option<(&Container, Extent)> {
        let (container, _, files) = self.0.iter().find(|(it, ..)| it.serves(&chosen.service))?;
        let below = || files.iter().filter(|file| file.path.starts_with(&chosen.path));
        Some((
            container,
            Extent { files: below().count() as u64, bytes: below().map(ChangedFile::bytes).sum() },
        ))
    }

    /// `decided` are the paths in the containers that are replicated or local.
    pub fn account(&self, decided: &[PathBuf], local: &[PathBuf]) -> Account {
        let mut account = Account::default();
        for (container, layer, files) in &self.0 {
            let service = container.service();
            // What the last start has not written again may be needed, except for settings that the first one has made.
            let is_of_start = |file: &&ChangedFile| {
                layer.is_of_last_start(file, None)
                    || (file.path.starts_with("/etc") && layer.is_of_first_start(file))
            };
            let (of_start, data): (Vec<_>, Vec<_>) =
                files.iter().filter(|file| file.matters(decided)).partition(is_of_start);
            account.undecided.extend(directories_of(data.into_iter()));
            let stays = files.iter().filter_map(|file| {
                let chosen =
                    local.iter().find(|it| file.path.starts_with(it)).map(PathBuf::as_path);
                let is_listed = |path: &&Path| {
                    !path.ends_with("__pycache__") && !decided.iter().any(|it| path.starts_with(it))
                };
                chosen.or_else(|| file.disposable_path().filter(is_listed))
            });
            account.local.extend(stays.map(|path| format!("{} of {service}", path.display())));
            if !of_start.is_empty() {
                let directories = directories_of(of_start.into_iter());
                account.notes.push(format!(
                    "{service} has written to {} as it started, and its next container has to do that again",
                    list(directories.iter().map(|it| it.display()))
                ));
            }
        }
        account
    }
}
