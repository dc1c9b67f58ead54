//! Supplies the facts that `app add` and `app update` tell the user about their plan, an [`Adoption`].
//!
//! The plan says how an application will run in the cluster. Each of its data directories and files, a *place*, is kept
//! on the replicated mount. A stored description, the *definition*, tells the *guard* (the supervisor on each machine)
//! how to run the application. The methods here only read the plan:
//!
//! | Field | Meaning |
//! |---|---|
//! | `settings` | What the user has asked for. |
//! | `payload` | The application: a command, systemd units, or a Docker Compose *project*. |
//! | `payload.compose_layout` | Which volumes of a project are `moved` to the mount, and which stay `local`. |
//! | `bundle` | The files and images of a project that are stored in the definition. |
//! | `inspection` | What was found on this machine. Its `stored_facts`, such as ports, go into the definition. |
//! | `places` | Each place with its first content, which may be a `Copy` of this machine's files. |
//! | `database_bytes` | The size of the large SQLite databases that are copied. |
//! | `container_layer_bytes` | The size of the files in containers' writable layers, which are copied after the stop. |
//!
//! In the order of the code, they answer: how long the application will be down, what is not replicated, on which ports
//! it listens, where its old files remain, what planning has noted, and how far the guard can protect it.

use super::{Adoption, InitialContent};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::definition::{Installation, ProjectBundle};
use litefs_py_guard::compose::Layout;
use litefs_py_guard::holding;
use litefs_py_guard::places::Place;
use litefs_py_guard::usual_paths::UsualPaths;

/// Figures of a small machine, for [`Adoption::expected_downtime`]: the time to install a definition, and the rates of
/// the work that is done while the application is stopped. *Converting* turns a copied SQLite file into a replicated
/// database of the mount.
const INSTALLATION_TIME: Duration = Duration::from_secs(5);
const CHECKED_FILES_PER_SECOND: u64 = 20_000;
const COMPARED_BYTES_PER_SECOND: u64 = 500 << 20;
const CONVERTED_BYTES_PER_SECOND: u64 = 25 << 20;

impl Adoption {
    /// Estimates how long the application will be down, apart from its own stop and start. An addition converts the
    /// databases to replicated ones beforehand, and only has to compare them. An update converts them during the
    /// downtime.
    pub fn expected_downtime(&self) -> Duration {
        let speed =
            if self.is_addition() { COMPARED_BYTES_PER_SECOND } else { CONVERTED_BYTES_PER_SECOND };
        let seconds = self.size_to_copy().files / CHECKED_FILES_PER_SECOND
            + self.database_bytes / speed
            + self.container_layer_bytes / CONVERTED_BYTES_PER_SECOND;
        INSTALLATION_TIME + Duration::from_secs(seconds)
    }

    /// The layout of a project, and `None` for any other application.
    fn layout(&self) -> Option<&Layout> {
        self.payload.compose_layout.as_deref().map(|(_model, layout)| layout)
    }

    /// The paths that are not replicated, so that each machine has its own.
    fn local_paths(&self) -> BTreeSet<PathBuf> {
        if let Some(layout) = self.layout()
            && let Some(bundle) = &self.bundle
        {
            // A project's unreplicated volumes, apart from those whose files are stored in the definition.
            return layout
                .local
                .iter()
                .filter(|path| !bundle.is_relocated(path))
                .cloned()
                .collect();
        }
        // What the user has given to `--local`, and what the inspection has added, such as caches.
        self.settings
            .path_choices
            .local
            .iter()
            .chain(&self.inspection.local_paths)
            .cloned()
            .collect()
    }

    /// Lists [`Self::local_paths`] for the user, together with what stays in the containers' writable layers.
    pub fn local_names(&self) -> impl Iterator<Item = String> {
        let paths = self.local_paths().into_iter().map(|path| path.display().to_string());
        paths.chain(self.inspection.local_in_containers.iter().cloned())
    }

    /// The unreplicated directories in which the application has no file yet. The guard reports files that appear there.
    pub fn watched(&self) -> impl Iterator<Item = &Path> {
        self.inspection.stored_facts.watched.iter().map(PathBuf::as_path)
    }

    /// Each service of a project, or the main unit, with a list of the ports on which it has to listen.
    pub fn ports(&self) -> impl Iterator<Item = (&str, String)> {
        let listening =
            self.inspection.stored_facts.ports.iter().filter(|(_, ports)| !ports.is_empty());
        listening.map(|(service, ports)| {
            // The ports of units are all recorded under the empty name.
            let name = match self.payload.units() {
                Some(units) if service.is_empty() => units.main.0.as_str(),
                _ => service.as_str(),
            };
            (name, litefs_py_guard::observation::list(ports))
        })
    }

    /// Lists for the user where the original files and containers are kept once the guard has started here.
    pub fn describe_kept_originals(&self) -> Vec<String> {
        // The guard shows each place at its `usual_path`, where the application has had it so far. To do so, it either
        // renames the old files (`aside`) or mounts over them. `UsualPaths` is its record of that on this machine.
        let usual_paths = UsualPaths::load(Installation::new(&self.settings.name).directory()).ok();
        let describe = |(place, content): &(Place, InitialContent)| {
            let InitialContent::Copy(size) = content else { return None };
            let source = place.usual_path.as_ref()?;
            let location = match usual_paths.as_ref().and_then(|paths| paths.aside(place)) {
                Some(renamed) => renamed.display().to_string(),
                None if size.bytes == 0 => return None,
                None if place.has_path_or_volume_name() => {
                    format!("beneath the mounts at {}", source.display())
                }
                // An anonymous Docker volume stays where it is.
                None => source.display().to_string(),
            };
            Some(format!("{}: {location}", place.label))
        };
        let containers = self
            .kept_containers()
            .iter()
            .map(|copy| format!("the container {}: {}", copy.original, copy.name));
        self.places.iter().filter_map(describe).chain(containers).collect()
    }

    /// The remarks for the user that planning has collected.
    pub fn notes(&self) -> impl Iterator<Item = &String> {
        let of_project = self.layout().into_iter().flat_map(|layout| &layout.notes);
        of_project
            .chain(self.bundle.iter().flat_map(ProjectBundle::notes))
            .chain(&self.inspection.notes)
    }

    /// Whether the application's code can change although its definition stays the same. That is always so for a
    /// command or for systemd units. It is so for a project that bind-mounts a directory, replicated or local, whose
    /// files are not stored in the definition.
    pub fn has_outside_code(&self) -> bool {
        let Some(layout) = self.layout() else { return true };
        layout.moved.iter().any(|volume| volume.entry.bind_source().is_some())
            || self.local_paths().iter().any(|path| path.is_absolute() && path.is_dir())
    }

    /// Why this machine could not make all clients wait during a *trial*, the time until an updated application has
    /// passed its first health check. Returns `None` if it can. The guard holds clients back with a firewall, which
    /// does not cover Unix sockets.
    pub fn obstacle_to_holding_clients(&self) -> Option<&'static str> {
        let observed = Some(&self.inspection.stored_facts);
        if let Some(why) = holding::obstacle_to_trial(&self.settings, &self.payload, observed) {
            Some(why)
        } else if holding::listener_open_to_others(&self.payload).is_some() {
            Some("other users can reach its Unix socket")
        } else if holding::connection_to_other_program(&self.payload.processes()).is_some() {
            Some("it is connected to the Unix socket of another program")
        } else {
            None
        }
    }

    /// Whether the guard restricts the paths to which the application can write.
    pub fn is_confined(&self) -> bool {
        self.payload.confinement.writable().is_some()
    }

    /// Whether it is a command without directories of its own, so that nothing has to be stopped or copied.
    pub fn is_plain(&self) -> bool {
        self.payload.is_plain()
    }
}
