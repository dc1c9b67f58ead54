//! Inspects an application that runs directly on the machine, a command or a systemd service, for `app add` and
//! `app update`. It finds data that a failover would leave behind, and the programs that each machine needs.
//!
//! The user has to *decide* about each path with data: it is either replicated (`--replicate`), or *local* to each
//! machine (`--local`). The *guard*, which supervises the application, later *confines* it, so that it cannot write
//! data anywhere else. The findings go into `observed`, which is stored for all machines.

use super::Observation;
use super::service::evidence;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::definition::CodeFingerprint;
use litefs_py_guard::accounts::User;
use litefs_py_guard::confinement::{Writable, directory_to_choose, mailboxes_of};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::observation::{Process, is_interpreter, list, mapped_code, path_in};
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::{is_machine_specific, refuse_undecided};
use litefs_py_guard::programs;
use litefs_py_guard::settings::{Settings, Workload};
use litefs_py_guard::survey::{Survey, outermost};
use litefs_py_guard::systemd::Units;
use litefs_py_guard::systemd::software::packages_of;

/// The owner of a new command's data, as whom the command runs by default. Returns `None` if that is the current user,
/// or if there is no data yet.
pub(super) fn owner_of_data(settings: &Settings) -> Result<Option<String>, GuardError> {
    let data_directory = [settings.data()];
    let tops = if settings.path_choices.replicate.is_empty() {
        &data_directory[..]
    } else {
        &settings.path_choices.replicate
    };
    let owners: BTreeSet<_> =
        tops.iter().filter_map(|top| Some(top.metadata().ok()?.uid())).collect();
    let needs_user_option =
        |why: String| GuardError::Usage(format!("{why}; say with --user whom the command runs as"));
    match Vec::from_iter(owners)[..] {
        [] => Ok(None),
        [uid] if uid == User::current().uid => Ok(None),
        [uid] => match User::named(&uid.to_string()) {
            Ok(user) => Ok(Some(user.name)),
            Err(_) => Err(needs_user_option(format!(
                "its data belongs to the number {uid}, which no user has"
            ))),
        },
        _ => Err(needs_user_option(format!(
            "{} belong to different users",
            list(tops.iter().map(|top| top.display()))
        ))),
    }
}

impl Observation {
    /// Fails if the application has data at a path that is not decided.
    pub(super) fn check_machine_data(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        let mut undecided_paths = BTreeSet::new();
        if let Some(writable) = payload.confinement.writable() {
            undecided_paths.extend(self.paths_refused_by(writable, payload));
            self.note_arguments(settings, writable);
        }

        // The guard *watches* undecided directories that are still empty, and reports files that appear there. Those
        // about which the user has decided by now need no watching any more.
        let choices = &settings.path_choices;
        self.observed
            .watched
            .retain(|path| !choices.is_local(path) && !choices.is_replicated(path));

        // Only an addition searches the machine, because afterwards the application is confined.
        let is_dev_cluster = settings.shares_machine;
        if self.is_addition && !is_dev_cluster {
            undecided_paths.extend(self.search_machine(settings, payload));
        }

        // This fails, and lists the paths, unless there are none.
        refuse_undecided(&settings.name, outermost(undecided_paths))
    }

    /// The paths at which the application writes now, but could not once it is confined to `writable`.
    fn paths_refused_by(&self, writable: &Writable, payload: &Payload) -> Vec<PathBuf> {
        let written = self.processes.iter().flat_map(|process| &process.written);
        let refused = written.filter(|path| path.is_file() && !writable.includes(path));
        let mut paths: Vec<_> = refused.map(|path| directory_to_choose(path).to_owned()).collect();
        // A mail server has no mailbox open between deliveries, so those are looked up by the service's name.
        if self.is_addition
            && let Some(units) = payload.units()
        {
            let mailboxes = mailboxes_of(units.main.stem());
            paths.extend(mailboxes.into_iter().filter(|path| !writable.includes(path)));
        }
        paths
    }

    /// Searches the machine for further directories of the application, and returns those with data. It records the
    /// caches as local, and the empty ones as watched.
    fn search_machine(&mut self, settings: &Settings, payload: &Payload) -> Vec<PathBuf> {
        let choices = &settings.path_choices;
        let units = payload.units();
        let users = units.map_or_else(|| Vec::from_iter(payload.user.clone()), Units::users);
        let caches = units.map_or_default(Units::caches);
        let likely_directories =
            units.map_or_default(|units| evidence(units, &self.processes).named_directories());
        let proposed_places = payload
            .usual_paths_outside_docker()
            .filter(|path| !self.replicated_by_user.iter().any(|given| given == path));
        let search = Survey::new(settings, payload, &self.processes, &users, &caches)
            .search_machine(proposed_places.map(Path::to_owned).collect(), &likely_directories);

        // Caches become local without a question, and so do directories that only have backups or the program.
        let is_local_cache =
            |path: &PathBuf| path.exists() && !path.is_symlink() && !choices.is_replicated(path);
        self.local_paths.extend(caches.into_iter().filter(is_local_cache).chain(search.unneeded));

        // A service keeps the right to write to directories in which it has no file yet, so their names go into a
        // systemd drop-in. Anybody may have created one, and a line break in its name would add a setting there.
        let has_safe_name =
            |path: &PathBuf| path.to_str().is_some_and(|text| !text.contains(char::is_control));
        self.observed.watched = match units {
            Some(_) => search.empty.into_iter().filter(has_safe_name).collect(),
            None => BTreeSet::new(),
        };
        search.with_data.into_iter().collect()
    }

    /// Warns about the directories and databases that a command names in its arguments, but will not be able to write.
    fn note_arguments(&mut self, settings: &Settings, writable: &Writable) {
        if let Workload::Command(words) = &settings.workload {
            let paths = words.iter().skip(1).filter_map(|word| path_in(word.as_encoded_bytes()));
            let read_only = paths
                .filter(|path| !writable.includes(path) && (path.is_dir() || is_database(path)));
            self.notes.extend(read_only.map(|path| {
                format!(
                    "it can only read {}; if it writes there, give --replicate or --local",
                    path.display()
                )
            }));
        }
    }

    /// Hashes the programs that no Debian package owns, so that only machines with the same files take over. They are
    /// those on the command line, and those of a service's main process. Does nothing for a Compose project.
    pub(super) fn observe_programs(&mut self, settings: &Settings, payload: &Payload) {
        let is_dev_cluster = settings.shares_machine;
        if payload.project().is_some() || is_dev_cluster {
            return;
        }
        let is_unpackaged_code = |path: &PathBuf| {
            // `belongs_to_the_machine` holds for devices, temporary files, logs and caches.
            let is_data = path.starts_with(&settings.mount)
                || payload.usual_paths_outside_docker().any(|place| path.starts_with(place))
                || is_machine_specific(path);
            !is_data
                && !path.starts_with("/etc")
                && path.canonicalize().is_ok_and(|real| packages_of(&[real]).is_empty())
        };
        let on_command_line = CodeFingerprint::paths_in(settings, payload).into_iter();
        let mut paths: BTreeSet<_> =
            on_command_line.filter(|path| path.is_file() && is_unpackaged_code(path)).collect();

        // With a link such as `current -> releases/7`, a running process shows the paths of one release, which the next
        // deployment replaces. So its paths are added only if the command line uses no link.
        let has_links =
            paths.iter().any(|path| path.canonicalize().is_ok_and(|real| real != *path));
        if let Some(units) = payload.units() {
            match units.main_state().ok().and_then(|state| Process::from_pid(state.pid)) {
                Some(main) if !has_links => paths.extend(programs_of(main, &is_unpackaged_code)),
                Some(_) => {}
                // The service does not run here, so the programs that the previous definition lists are kept.
                None => paths
                    .extend(self.observed.programs.keys().filter(|path| path.is_file()).cloned()),
            }
        }

        self.observed.programs = programs::hash_all(&paths);
        if let Some(first) = paths.first() {
            self.notes.push(format!(
                "no package owns {}, so a machine is a standby only while it has the same file",
                first.display()
            ));
        } else if payload.units().is_some() && self.observed.packages.is_empty() && self.is_addition
        {
            self.notes.push("no Debian package has it, so you have to keep its version the same on all machines".into());
        }
    }
}

/// The unpackaged code of a process: the script of an interpreter, or else what it has mapped from the directory of its
/// program.
fn programs_of(process: Process, is_unpackaged_code: &dyn Fn(&PathBuf) -> bool) -> Vec<PathBuf> {
    if is_interpreter(&process.program) {
        return process.script.into_iter().filter(is_unpackaged_code).collect();
    }
    match process.program.parent() {
        Some(directory) if is_unpackaged_code(&process.program) => mapped_code(process.pid)
            .into_iter()
            .filter(|file| file.starts_with(directory))
            .collect(),
        _ => Vec::new(),
    }
}
