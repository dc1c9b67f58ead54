//! Detects that an application's code has been replaced outside of the cluster's control.
//!
//! The stored *definition* of an application pins its container images. It does not contain a program on the machine, a
//! Git checkout, or a folder that is bound into a container. The user can replace those at the same path, and a
//! rollback does not bring them back, so it would run the new code on the old data.
//!
//! Each definition therefore records hashes of that code in a [`Code`]. A rollback or a failed update starts an earlier
//! definition on its earlier data only while [`Code::why_replaced`] finds no change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use litefs_py_base::hex;
use litefs_py_guard::belongs_to_the_machine;
use litefs_py_guard::compose::{Layout, Model, PROJECT_DIRECTORY};
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::observation::{is_interpreter, path_in};
use litefs_py_guard::payload::{Payload, PayloadKind};
use litefs_py_guard::places::is_runtime_file;
use litefs_py_guard::settings::Settings;
use litefs_py_guard::tree::{join, walk};

/// A fingerprint of the code that an application runs, and that its definition does not contain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Code {
    /// The hash of each path when the definition was made. A relative path is a folder in the application's directory
    /// on the replicated mount.
    pub paths: BTreeMap<PathBuf, String>,
    /// Covers changes of code that no hash shows. An update that changes nothing visible, or that has a new
    /// `--app-version`, is taken to deploy new code all the same. It stores here the revision (a growing counter) of the
    /// definition that it replaces. Other updates copy the value, which starts at 0. So two definitions differ here if
    /// such an update lies between them.
    pub unseen_revision: u64,
}

/// The commit that is checked out at or above a path (`gitrepository-layout(5)`).
fn commit_of(path: &Path) -> Option<String> {
    let git = path.ancestors().map(|above| above.join(".git")).find(|git| git.is_dir())?;
    let head = fs::read_to_string(git.join("HEAD")).ok()?;
    // `HEAD` has either a commit or the name of a branch. A branch is a file of its own, or a line of `packed-refs`.
    let Some(branch) = head.trim().strip_prefix("ref: ") else {
        return Some(head.trim().to_owned());
    };
    if let Ok(commit) = fs::read_to_string(git.join(branch)) {
        return Some(commit.trim().to_owned());
    }
    let packed = fs::read_to_string(git.join("packed-refs")).ok()?;
    packed.lines().find_map(|line| Some(line.strip_suffix(branch)?.strip_suffix(' ')?.to_owned()))
}

/// Hashes the code at a path. For an absolute path, the hash covers where its links lead, its Git commit, and the
/// content if it is a file. For a folder in the application's directory `data`, it covers the names and contents of all
/// files.
fn hash_of(path: &Path, data: &Path) -> String {
    let mut hash = Sha256::new();
    // Each part is hashed by itself first, so that the borders between the parts count.
    let mut add = |part: &[u8]| hash.update(Sha256::digest(part));
    if path.is_relative() {
        let top = data.join(path);
        let entries = walk(&top).unwrap_or_default().into_iter();
        for relative in entries.map(|(relative, _)| relative).collect::<BTreeSet<_>>() {
            add(relative.as_os_str().as_encoded_bytes());
            add(&fs::read(join(&top, &relative)).unwrap_or_default());
        }
    } else if let Ok(real) = path.canonicalize() {
        add(real.as_os_str().as_encoded_bytes());
        add(commit_of(&real).unwrap_or_default().as_bytes());
        add(&fs::read(&real).unwrap_or_default());
    }
    hex(&hash.finalize()[..16])
}

/// Finds the code that a command line names: its directories, and the first file that is neither an interpreter nor a
/// database. For `python3 /srv/shop/app.py`, that is the script. Paths for which `is_data` holds are ignored.
fn code_paths_in(command_line: &str, is_data: &dyn Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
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

/// Whether this is a directory, and none for settings, devices, temporary files, logs or caches.
fn may_have_code(directory: &Path) -> bool {
    directory.is_dir() && !belongs_to_the_machine(directory) && !directory.starts_with("/etc")
}

/// The replicated folders of a Compose project that only *jobs* mount. A job is a service whose successful completion
/// other services wait for. Such a folder typically holds migration scripts, which are code. The results are relative to
/// the application's directory on the mount.
fn folders_of_jobs(model: &Model, layout: &Layout) -> BTreeSet<PathBuf> {
    let dependencies = model.config.services.values().flat_map(|service| &service.depends_on);
    let awaited = dependencies
        .filter(|(_, options)| options["condition"] == "service_completed_successfully");
    let jobs: BTreeSet<_> = awaited.map(|(name, _)| name).collect();
    // `moved` has each replicated volume, once for each service that mounts it. `place.directory` is its path on the
    // mount.
    let (volumes_of_jobs, other_volumes): (Vec<_>, Vec<_>) =
        layout.moved.iter().partition(|volume| jobs.contains(&volume.service));
    let is_shared = |folder: &Path| {
        other_volumes.iter().any(|other| {
            folder.starts_with(&other.place.directory) || other.place.directory.starts_with(folder)
        })
    };
    // Only folders from the project's own directory count, and no named volumes.
    let folders = volumes_of_jobs.into_iter().map(|volume| volume.place.directory.clone());
    folders.filter(|folder| folder.starts_with(PROJECT_DIRECTORY) && !is_shared(folder)).collect()
}

impl Code {
    /// Finds and hashes the code of an application on this machine. `payload` is its command, units or Compose project.
    pub(super) fn read(settings: &Settings, payload: &Payload) -> Self {
        let choices = &settings.choices;
        // Data is what is on the mount, what will be replicated to it, and what the user has given to `--local`. But a
        // local directory may have the program beside its data. So below it, only logs, locks and the like are data.
        let is_data = |path: &Path| {
            let mut replicated = payload.places.iter().filter_map(|place| place.original.as_ref());
            let is_local_data = choices.is_local(path)
                && (is_runtime_file(path) || choices.local.iter().any(|local| local == path));
            path.starts_with(&settings.mount)
                || replicated.any(|top| path.starts_with(top))
                || is_local_data
        };
        // For a project, `payload.plan` has the Compose configuration, and a layout that says which volumes are
        // replicated.
        let paths = match (&payload.kind, payload.plan.as_deref()) {
            (PayloadKind::Command(words), _) => {
                code_paths_in(&words.join(" ".as_ref()).to_string_lossy(), &is_data)
            }
            (PayloadKind::Units(units), _) => {
                let properties =
                    units.all().filter_map(|unit| unit.show("ExecStart,WorkingDirectory").ok());
                let command_lines = properties.map(|unit| {
                    format!("{} {}", unit.get("ExecStart"), unit.get("WorkingDirectory"))
                });
                command_lines.flat_map(|line| code_paths_in(&line, &is_data)).collect()
            }
            (PayloadKind::Compose(_), Some((model, layout))) => {
                // Unreplicated binds from inside the project's directory are stored in the definition. Those from
                // outside are not, and may be code unless the user has declared them local.
                let is_outside =
                    |path: &&PathBuf| path.is_absolute() && !path.starts_with(model.directory());
                let outside = layout
                    .local
                    .iter()
                    .filter(is_outside)
                    .filter(|path| may_have_code(path) && !choices.is_local(path));
                outside.cloned().chain(folders_of_jobs(model, layout)).collect()
            }
            (PayloadKind::Compose(_), None) => BTreeSet::new(),
        };
        Self::at(paths, &settings.data())
    }

    /// Hashes these paths. `data` is the application's directory.
    pub(crate) fn at(paths: impl IntoIterator<Item = PathBuf>, data: &Path) -> Self {
        let hashed = |path: PathBuf| {
            let hash = hash_of(&path, data);
            (path, hash)
        };
        Self { paths: paths.into_iter().map(hashed).collect(), unseen_revision: 0 }
    }

    /// Says why a rollback from the definition with the `later` code to the one with this code would not run this code
    /// again. Returns `None` if it would. `data` is the application's directory.
    pub fn why_replaced(&self, later: &Self, data: &Path) -> Option<String> {
        let has_changed = |(path, hash): &(&PathBuf, &String)| {
            // A rollback restores the folders on the mount (relative paths) as they were saved during the later update.
            // If that update recorded another hash, the user had edited the folder before, so the saved one is wrong
            // too.
            let was_edited_before_save = path.is_relative()
                && later.paths.get(*path).is_some_and(|later_hash| later_hash != *hash);
            was_edited_before_save || hash_of(path, data) != **hash
        };
        if let Some((path, _)) = self.paths.iter().find(has_changed) {
            return Some(format!("{} has changed", data.join(path).display()));
        }
        (self.unseen_revision != later.unseen_revision)
            .then(|| "an update has deployed other code at the same path".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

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

    #[test]
    fn a_turned_link_an_edit_a_commit_and_a_new_file_each_replace_the_code() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        for directory in ["1/.git/refs/heads", "2", "data/project/db"] {
            fs::create_dir_all(path(directory)).unwrap();
        }
        for (file, text) in
            [("1/shop.py", "a"), ("2/shop.py", "a"), ("1/.git/HEAD", "ref: refs/heads/main\n")]
        {
            fs::write(path(file), text).unwrap();
        }
        symlink("1", path("current")).unwrap();
        let words = format!("/bin/sh -c 'exec python3 {} 8000'", path("current/shop.py").display());
        let paths = code_paths_in(&words, &|_| false);
        assert_eq!(paths, [path("current/shop.py")].into());
        let changes: [&dyn Fn(); 5] = [
            &|| fs::write(path("1/shop.py"), "b").unwrap(),
            &|| fs::write(path("1/.git/packed-refs"), "abc refs/heads/main\n").unwrap(),
            &|| fs::write(path("1/.git/refs/heads/main"), "def\n").unwrap(),
            &|| {
                fs::remove_file(path("current"))
                    .and_then(|()| symlink("2", path("current")))
                    .unwrap();
            },
            &|| fs::write(path("data/project/db/2.sql"), "").unwrap(),
        ];
        for change in changes {
            let code = Code::at(paths.iter().cloned().chain(["project/db".into()]), &path("data"));
            assert_eq!(code.why_replaced(&code, &path("data")), None);
            change();
            assert!(code.why_replaced(&code, &path("data")).is_some());
        }
    }
}
