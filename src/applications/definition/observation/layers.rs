//! Finds the files that the containers of a Compose project have written outside their volumes, in their writable
//! layers. A failover would lose those files.
//!
//! So `app add` makes the user *decide* about each directory there that may hold data: with `--replicate` it becomes a
//! replicated volume, and with `--local` it is left behind. Logs, caches, and what a container writes anew at each start
//! need no decision. All methods block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litefs_py_guard::compose::layer::{ChangedFile, Layer, directories_of};
use litefs_py_guard::compose::{Container, Model, ProjectContainers};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::observation::list;
use litefs_py_guard::places::{Choices, ContainerPath};
use litefs_py_guard::tree::TreeSize;

/// The containers of a Compose project, each with the files in its writable layer.
#[derive(Default)]
pub(in crate::definition) struct ContainerLayers(Vec<ContainerFiles>);

/// One container, with the changed files in its writable layer.
struct ContainerFiles {
    container: Container,
    layer: Layer,
    files: Vec<ChangedFile>,
}

/// The files in the containers' writable layers, classified by what becomes of them.
#[derive(Default)]
pub(in crate::definition) struct LayerReport {
    /// The directories with data for which the user still has to give `--replicate` or `--local`.
    pub undecided: BTreeSet<PathBuf>,
    /// Logs, caches, temporary files and what the user has left local, each with its service.
    pub left_behind: BTreeSet<String>,
    pub notes: Vec<String>,
}

impl ContainerLayers {
    /// Reads the writable layers. While the project runs, it skips one-shot containers that have succeeded, because no
    /// other container could read their files.
    pub fn read(containers: &ProjectContainers) -> Result<Self, GuardError> {
        let is_running = containers.running().next().is_some();
        let read = |container: &Container| {
            let layer = Layer::for_container(container);
            let files =
                layer.files().map_err(GuardError::system("read the layer of a container"))?;
            Ok(ContainerFiles { container: container.clone(), layer, files })
        };
        let containers =
            containers.0.iter().filter(|container| !(is_running && container.has_succeeded()));
        containers.map(read).collect::<Result<_, _>>().map(Self)
    }

    /// A path of `--replicate` can mean a directory of the machine, or one inside containers. This moves the second
    /// kind from `choices.replicate` to `choices.in_containers`, once for each service. In an update, `previous` has
    /// the directories inside containers that are replicated already.
    pub fn split_off_container_paths(
        &self,
        model: &Model,
        choices: &mut Choices,
        previous: &BTreeSet<ContainerPath>,
    ) {
        let has_bind_source = |path: &Path| {
            let mut sources = model.config.mounts().filter_map(|(_, entry)| entry.bind_source());
            sources.any(|source| source.starts_with(path))
        };
        for path in std::mem::take(&mut choices.replicate) {
            // Find the services whose containers have written below the path, or for which it was replicated before.
            let is_below = |file: &ChangedFile| {
                file.path.parent().is_some_and(|parent| parent.starts_with(&path))
            };
            let writers = self.0.iter().filter(|entry| entry.files.iter().any(is_below));
            let earlier =
                previous.iter().filter(|old| old.path == path).map(|old| old.service.as_str());
            let services: BTreeSet<_> =
                writers.map(|entry| entry.container.service()).chain(earlier).collect();
            // `/`, and a path from which the project binds something, always mean the machine.
            if services.is_empty() || has_bind_source(&path) || path.parent().is_none() {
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

    /// The container of the service that `directory` names, with the size of what it has written below that path.
    pub fn container_with(&self, directory: &ContainerPath) -> Option<(&Container, TreeSize)> {
        let ContainerFiles { container, files, .. } =
            self.0.iter().find(|entry| entry.container.serves(&directory.service))?;
        let below = || files.iter().filter(|file| file.path.starts_with(&directory.path));
        Some((
            container,
            TreeSize {
                files: below().count() as u64,
                bytes: below().map(ChangedFile::bytes).sum(),
            },
        ))
    }

    /// Classifies the files in the writable layers. `decided` are the paths in the containers that the user has given to
    /// `--replicate` or `--local`, and `local` are only those of `--local`.
    pub fn classify(&self, decided: &[PathBuf], local: &[PathBuf]) -> LayerReport {
        let mut report = LayerReport::default();
        for ContainerFiles { container, layer, files } in &self.0 {
            let service = container.service();
            // A file matters unless it is below a decided path, or is disposable: a log, a cache or a temporary file.
            let (written_at_start, data): (Vec<_>, Vec<_>) = files
                .iter()
                .filter(|file| file.needs_decision(decided))
                .partition(|file| is_written_at_start(layer, file));
            report.undecided.extend(directories_of(data.into_iter()));

            // List for the user what stays behind: the `--local` path above a file, or else its disposable directory.
            let staying = files.iter().filter_map(|file| {
                let local_path =
                    local.iter().find(|top| file.path.starts_with(top)).map(PathBuf::as_path);
                let is_worth_listing = |path: &&Path| {
                    !path.ends_with("__pycache__")
                        && !decided.iter().any(|top| path.starts_with(top))
                };
                local_path.or_else(|| file.disposable_path().filter(is_worth_listing))
            });
            report
                .left_behind
                .extend(staying.map(|path| format!("{} of {service}", path.display())));
            if !written_at_start.is_empty() {
                let directories = directories_of(written_at_start.into_iter());
                report.notes.push(format!(
                    "{service} has written to {} as it started, and its next container has to do that again",
                    list(directories.iter().map(|directory| directory.display()))
                ));
            }
        }
        report
    }
}

/// Whether a new container can be expected to write this file again as it starts, so that it holds no data.
///
/// That is so if this container wrote it during its latest start. It is also so for a file in `/etc` from the container's
/// first start, which is when images set up their configuration.
fn is_written_at_start(layer: &Layer, file: &ChangedFile) -> bool {
    // It is not known when the container became ready, so a fixed time after its launch counts as its start.
    let ready_time = None;
    layer.is_reproducible_from_last_start(file, ready_time)
        || (file.path.starts_with("/etc") && layer.is_reproducible_from_first_start(file))
}
