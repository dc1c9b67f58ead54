//! Finds the data that a failover would leave behind, for an application that runs directly on the machine: a command or
//! a systemd service. `app add` and `app update` call [`Inspection::survey_machine_data`] while they plan.
//!
//! The user has to *decide* about each path with data: it is either replicated (`--replicate`), or *local* to each
//! machine (`--local`). The *guard*, which supervises the application, later *confines* it, so that it cannot write
//! data anywhere else.
//!
//! An [`Inspection`] is all that has been learnt about the application on this machine. This file reads its `processes`
//! (those of a service, with the files that they write), `is_addition` (true for `app add`), and `replicated_by_user`
//! (the arguments of `--replicate`). The other inputs are the user's `settings`, and the `payload`, which is the
//! application with its replicated paths. `payload.units()` is `Some` for a service, and `None` for a command.
//!
//! Undecided paths have two sources. [`Inspection::paths_refused_by`] finds those that the application writes now, and
//! [`Inspection::search_machine`] those that only seem to belong to it. Apart from that, [`owner_of_data`] chooses the
//! user as whom a new command runs.

use super::Inspection;
use super::service::collect_path_evidence;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use litefs_py_guard::accounts::User;
use litefs_py_guard::confinement::{Writable, directory_to_choose, mailboxes_of};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::observation::{list, path_in};
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::refuse_undecided;
use litefs_py_guard::settings::{Settings, Workload};
use litefs_py_guard::survey::{Survey, outermost};

/// The owner of a new command's data, as whom the command runs by default. Returns `None` if that is the current user,
/// or if there is no data yet.
pub(super) fn owner_of_data(settings: &Settings) -> Result<Option<String>, GuardError> {
    let data_directory = [settings.app_directory()];
    let data_roots = if settings.path_choices.replicate.is_empty() {
        &data_directory[..]
    } else {
        &settings.path_choices.replicate
    };
    let owners: BTreeSet<_> =
        data_roots.iter().filter_map(|root| Some(root.metadata().ok()?.uid())).collect();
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
            list(data_roots.iter().map(|root| root.display()))
        ))),
    }
}

impl Inspection {
    /// Fails if the application has data at a path that is not decided. It also records three results:
    ///
    /// - `local_paths` gets the directories that are local without a decision, such as caches.
    /// - `stored_facts.watched` gets the undecided directories that are still empty. The guard reports files that appear
    ///   there.
    /// - `notes` gets warnings for the user.
    pub(super) fn survey_machine_data(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        let mut undecided_paths = BTreeSet::new();
        if let Some(writable) = payload.confinement.writable() {
            undecided_paths.extend(self.paths_refused_by(writable, payload));
            self.note_arguments(settings, writable);
        }

        // A directory about which the user has decided by now needs no watching any more.
        let choices = &settings.path_choices;
        self.stored_facts
            .watched
            .retain(|path| !choices.is_local(path) && !choices.is_replicated(path));

        // Only `app add` searches, because afterwards the application is confined. The nodes of a `dev` cluster share
        // one machine, so a failover leaves nothing behind there.
        if self.is_addition && !settings.shares_machine {
            undecided_paths.extend(self.search_machine(settings, payload));
        }

        // This fails, and lists the paths, unless there are none.
        refuse_undecided(&settings.name, outermost(undecided_paths))
    }

    /// The paths at which the application writes now, but could not once it is confined to `writable`.
    fn paths_refused_by(&self, writable: &Writable, payload: &Payload) -> Vec<PathBuf> {
        let written = self.processes.iter().flat_map(|process| &process.written);
        let refused = written.filter(|path| path.is_file() && !writable.includes(path));
        // The user is asked about a file's directory, because programs also create files beside theirs.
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
        // A service's units name its users and caches, and suggest directories such as `/var/lib/UNIT`. Of a command,
        // only the user is known.
        let (users, caches, likely_directories) = match units {
            Some(units) => (
                units.named_users(),
                units.caches(),
                collect_path_evidence(units, &self.processes).named_directories(),
            ),
            None => (Vec::from_iter(payload.user.clone()), Vec::new(), Vec::new()),
        };
        // These paths are to be replicated because the inspection has proposed them, and not the user.
        let proposed_paths = payload
            .usual_paths_outside_docker()
            .filter(|path| !self.replicated_by_user.iter().any(|given| given == path));
        let survey = Survey::new(settings, payload, &self.processes, &users, &caches);
        let search = survey
            .search_machine(proposed_paths.map(Path::to_owned).collect(), &likely_directories);

        // Caches become local without a question, and so do directories that only have backups or the program.
        let backups_and_programs = search.unneeded;
        let is_local_cache =
            |path: &PathBuf| path.exists() && !path.is_symlink() && !choices.is_replicated(path);
        self.local_paths
            .extend(caches.into_iter().filter(is_local_cache).chain(backups_and_programs));

        // A service keeps the right to write to directories in which it has no file yet, so their names go into a
        // systemd drop-in. Anybody may have created one, and a line break in its name would add a setting there.
        let has_safe_name =
            |path: &PathBuf| path.to_str().is_some_and(|text| !text.contains(char::is_control));
        self.stored_facts.watched = match units {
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
}
