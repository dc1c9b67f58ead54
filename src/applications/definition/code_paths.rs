//! Finds the code that an application runs, and that the cluster does not store with it: programs and scripts on the
//! machine, Git checkouts, and folders that are bound into a container. It is hashed, so that a replacement is noticed.
//!
//! This is a heuristic. It takes the paths from command lines and from Compose's bind mounts, and leaves out those with
//! data, which the user has either replicated (`--replicate`) or left *local* to each machine (`--local`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litefs_py_guard::compose::{Layout, Model, PROJECT_DIRECTORY};
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::is_machine_specific;
use litefs_py_guard::observation::{is_interpreter, path_in};
use litefs_py_guard::payload::{Payload, PayloadKind};
use litefs_py_guard::places::{Choices, is_runtime_file};
use litefs_py_guard::settings::Settings;
use litefs_py_guard::systemd::Units;

/// Finds the code of an application. `payload` is its command, systemd units or Compose project.
pub(super) fn find_code_paths(settings: &Settings, payload: &Payload) -> BTreeSet<PathBuf> {
    let is_data = |path: &Path| is_data(path, settings, payload);
    match (&payload.kind, payload.compose_layout.as_deref()) {
        (PayloadKind::Command(words), _) => {
            code_paths_in(&words.join(" ".as_ref()).to_string_lossy(), &is_data)
        }
        (PayloadKind::Units(units), _) => code_paths_of_units(units, &is_data),
        (PayloadKind::Compose(_), Some((model, layout))) => {
            code_paths_of_project(model, layout, &settings.path_choices)
        }
        (PayloadKind::Compose(_), None) => BTreeSet::new(),
    }
}

/// Finds the code that a command line names: its directories, and the first file that is neither an interpreter nor a
/// database. For `python3 /srv/shop/app.py`, that is the script. Paths for which `is_data` holds are ignored.
pub(super) fn code_paths_in(
    command_line: &str,
    is_data: &dyn Fn(&Path) -> bool,
) -> BTreeSet<PathBuf> {
    // Splitting at quotes and semicolons also finds the paths inside `sh -c '...'`.
    let words = command_line
        .split(|character: char| character.is_whitespace() || "'\";".contains(character));
    // `path_in` finds the absolute path in a word such as `/srv/a` or `--data=/srv/a`.
    let paths = words.filter_map(|word| path_in(word.as_bytes())).filter(|path| !is_data(path));
    let (files, directories): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_file());
    let is_program = |path: &PathBuf| {
        !path.canonicalize().is_ok_and(|real| is_interpreter(&real)) && !is_database(path)
    };
    let program = files.into_iter().find(is_program);
    directories.into_iter().filter(|path| may_have_code(path)).chain(program).collect()
}

/// Whether this is a directory that may hold code. Those for settings, devices, temporary files, logs and caches do not.
fn may_have_code(directory: &Path) -> bool {
    directory.is_dir() && !is_machine_specific(directory) && !directory.starts_with("/etc")
}

/// The replicated folders of a Compose project that only *jobs* mount. A job is a service whose successful completion
/// other services wait for. Such a folder typically holds migration scripts, which are code. The results are relative to
/// the application's directory on the mount.
fn folders_of_jobs(model: &Model, layout: &Layout) -> BTreeSet<PathBuf> {
    let dependencies = model.config.services.values().flat_map(|service| &service.depends_on);
    let awaited = dependencies
        .filter(|(_, options)| options["condition"] == "service_completed_successfully");
    let jobs: BTreeSet<_> = awaited.map(|(name, _)| name).collect();
    // `moved` has each replicated volume, once for each service that mounts it.
    let (volumes_of_jobs, other_volumes): (Vec<_>, Vec<_>) =
        layout.moved.iter().partition(|volume| jobs.contains(&volume.service));
    let is_shared = |folder: &Path| {
        other_volumes.iter().any(|other| {
            folder.starts_with(&other.place.path_on_mount)
                || other.place.path_on_mount.starts_with(folder)
        })
    };
    // Only folders from the project's own directory count, and no named volumes.
    let folders = volumes_of_jobs.into_iter().map(|volume| volume.place.path_on_mount.clone());
    folders.filter(|folder| folder.starts_with(PROJECT_DIRECTORY) && !is_shared(folder)).collect()
}

/// Whether a path on a command line holds data, and so no code: it is on the mount, will be replicated, or is local.
fn is_data(path: &Path, settings: &Settings, payload: &Payload) -> bool {
    let mut replicated = payload.places.iter().filter_map(|place| place.usual_path.as_ref());
    path.starts_with(&settings.mount)
        || replicated.any(|top| path.starts_with(top))
        || is_local_data(path, &settings.path_choices)
}

/// Whether a path holds data that the user has left to each machine. With `--local /srv/shop`, that directory does, and
/// so do logs and locks such as `/srv/shop/shop.log`. But `/srv/shop/app.py` may be the program.
fn is_local_data(path: &Path, choices: &Choices) -> bool {
    choices.is_local(path)
        && (is_runtime_file(path) || choices.local.iter().any(|local| local == path))
}

/// Finds the code in the command lines and working directories of systemd units.
fn code_paths_of_units(units: &Units, is_data: &dyn Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
    let properties = units.all().filter_map(|unit| unit.show("ExecStart,WorkingDirectory").ok());
    let command_lines = properties
        .map(|unit| format!("{} {}", unit.get("ExecStart"), unit.get("WorkingDirectory")));
    command_lines.flat_map(|line| code_paths_in(&line, is_data)).collect()
}

/// Finds the code that a Compose project binds into its containers. `layout` says which volumes are replicated.
fn code_paths_of_project(model: &Model, layout: &Layout, choices: &Choices) -> BTreeSet<PathBuf> {
    // Unreplicated binds from inside the project's directory are stored in the definition. Those from
    // outside are not, and may be code unless the user has declared them local.
    let is_outside = |path: &&PathBuf| path.is_absolute() && !path.starts_with(model.directory());
    let outside = layout
        .local
        .iter()
        .filter(is_outside)
        .filter(|path| may_have_code(path) && !choices.is_local(path));
    outside.cloned().chain(folders_of_jobs(model, layout)).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn an_interpreter_is_no_code_but_a_program_whose_name_begins_like_one_is() {
        let top = tempfile::tempdir().unwrap();
        let file = |name: &str| {
            let path = top.path().join(name);
            fs::write(&path, "").unwrap();
            path
        };
        let interpreters = [
            "sh",
            "busybox",
            "python3.13",
            "python3.14t",
            "php-fpm8.4",
            "perl5.40-x86_64-linux-gnu",
        ];
        let interpreters = interpreters.map(|name| file(name).display().to_string()).join(" ");
        let programs =
            ["shop", "dashboard.py", "node_exporter", "phpbb.php", "node2.js", "php2html"];
        for program in programs.map(file) {
            let words = format!("{interpreters} {}", program.display());
            assert_eq!(code_paths_in(&words, &|_| false), [program].into());
        }
    }
}
