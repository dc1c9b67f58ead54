//! Hashes the programs of a command or a systemd service that no Debian package owns, for `app add` and `app update`.
//! Only a machine with the same files can then take the application over.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::Inspection;
use crate::definition::code_paths::find_code_paths;
use litefs_py_guard::observation::{Process, is_interpreter, mapped_code};
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::is_machine_specific;
use litefs_py_guard::programs;
use litefs_py_guard::settings::Settings;
use litefs_py_guard::systemd::software::packages_of;

impl Inspection {
    /// Records the hashes of the programs on the command line, and of those of a service's main process. Does nothing
    /// for a Compose project, whose images are pinned, nor on a `dev` cluster, whose nodes share one machine.
    pub(super) fn observe_programs(&mut self, settings: &Settings, payload: &Payload) {
        if payload.project().is_some() || settings.shares_machine {
            return;
        }
        let is_unpackaged_code = |path: &PathBuf| {
            // Devices, temporary files, logs and caches are specific to a machine.
            let is_data = path.starts_with(&settings.mount)
                || payload.usual_paths_outside_docker().any(|place| path.starts_with(place))
                || is_machine_specific(path);
            !is_data
                && !path.starts_with("/etc")
                && path.canonicalize().is_ok_and(|real| packages_of(&[real]).is_empty())
        };
        let on_command_line = find_code_paths(settings, payload).into_iter();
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
                None => paths.extend(
                    self.stored_facts.programs.keys().filter(|path| path.is_file()).cloned(),
                ),
            }
        }

        self.stored_facts.programs = programs::hash_all(&paths);
        if let Some(first) = paths.first() {
            self.notes.push(format!(
                "no package owns {}, so a machine is a standby only while it has the same file",
                first.display()
            ));
        } else if payload.units().is_some()
            && self.stored_facts.packages.is_empty()
            && self.is_addition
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
