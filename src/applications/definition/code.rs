//! Detects that an application's code has been replaced outside of the cluster's control.
//!
//! The stored *definition* of an application pins its container images. It does not contain a program on the machine, a
//! Git checkout, or a folder that is bound into a container. The user can replace those at the same path, and a
//! rollback does not bring them back, so it would run the new code on the old data.
//!
//! Each definition therefore records hashes of that code in a [`CodeFingerprint`]. A rollback or a failed update starts
//! an earlier definition on its earlier data only while [`CodeFingerprint::why_replaced`] finds no change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use litefs_py_base::hex;
use litefs_py_guard::compose::{Layout, Model, PROJECT_DIRECTORY};
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::is_machine_specific;
use litefs_py_guard::observation::{is_interpreter, path_in};
use litefs_py_guard::payload::{Payload, PayloadKind};
use litefs_py_guard::places::{Choices, is_runtime_file};
use litefs_py_guard::settings::Settings;
use litefs_py_guard::systemd::Units;
use litefs_py_guard::tree::{join, walk};

/// A fingerprint of the code that an application runs, and that its definition does not contain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CodeFingerprint {
    /// The hash of each path when the definition was made. [`CodePath`] explains the two kinds of path.
    pub paths: BTreeMap<PathBuf, String>,
    /// Differs between two definitions if an update between them has deployed code that no hash shows. That is assumed
    /// of an update that changes nothing visible, or that has a new `--app-version`. Such an update stores its own
    /// growing number here, and others inherit the value, which starts at 0.
    #[serde(rename = "unseen_revision")]
    pub last_unhashed_deploy: u64,
}

/// Where code is.
enum CodePath<'a> {
    /// An absolute path: a program or a directory that each machine provides itself.
    OnMachine(&'a Path),
    /// A relative path: a folder in the application's directory on the replicated mount.
    OnMount(&'a Path),
}

impl<'a> CodePath<'a> {
    fn new(path: &'a Path) -> Self {
        if path.is_relative() { Self::OnMount(path) } else { Self::OnMachine(path) }
    }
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

/// Hashes the code at a path. `data` is the application's directory on the mount.
fn hash_of(path: &Path, data: &Path) -> String {
    let mut hash = Sha256::new();
    // Each part is hashed by itself first, so that the borders between the parts count.
    let mut add = |part: &[u8]| hash.update(Sha256::digest(part));
    match CodePath::new(path) {
        // The names and the contents of all its files.
        CodePath::OnMount(folder) => {
            let top = data.join(folder);
            let entries = walk(&top).unwrap_or_default().into_iter();
            for relative in entries.map(|(relative, _)| relative).collect::<BTreeSet<_>>() {
                add(relative.as_os_str().as_encoded_bytes());
                add(&fs::read(join(&top, &relative)).unwrap_or_default());
            }
        }
        // Where its links lead, its Git commit, and the content if it is a file. The files of a directory are not read.
        CodePath::OnMachine(path) => {
            if let Ok(real) = path.canonicalize() {
                add(real.as_os_str().as_encoded_bytes());
                add(commit_of(&real).unwrap_or_default().as_bytes());
                add(&fs::read(&real).unwrap_or_default());
            }
        }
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
    // `moved` has each replicated volume, once for each service that mounts it. `place.directory` is its path on the
    // mount.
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

impl CodeFingerprint {
    /// Finds and hashes the code of an application on this machine. `payload` is its command, units or Compose project.
    pub(super) fn read(settings: &Settings, payload: &Payload) -> Self {
        Self::at(Self::paths_in(settings, payload), &settings.data())
    }

    /// Finds the code of an application, without hashing it.
    pub(super) fn paths_in(settings: &Settings, payload: &Payload) -> BTreeSet<PathBuf> {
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

    /// Hashes these paths. `data` is the application's directory.
    pub(crate) fn at(paths: impl IntoIterator<Item = PathBuf>, data: &Path) -> Self {
        let hashed = |path: PathBuf| {
            let hash = hash_of(&path, data);
            (path, hash)
        };
        Self { paths: paths.into_iter().map(hashed).collect(), last_unhashed_deploy: 0 }
    }

    /// Says why a rollback from the definition with the `later` code to the one with this code would not run this code
    /// again. Returns `None` if it would. `data` is the application's directory.
    ///
    /// For a folder on the mount, its present hash is not enough, as this sequence shows:
    ///
    /// 1. This definition records the hash of `migrations/`.
    /// 2. The user adds a script there.
    /// 3. The later update saves the data, with that script, and records the new hash.
    /// 4. The rollback restores the saved data. The script is then there, even if the user has deleted it since.
    pub fn why_replaced(&self, later: &Self, data: &Path) -> Option<String> {
        let has_changed = |(path, hash): &(&PathBuf, &String)| {
            let was_edited_before_save = matches!(CodePath::new(path), CodePath::OnMount(_))
                && later.paths.get(*path).is_some_and(|later_hash| later_hash != *hash);
            was_edited_before_save || hash_of(path, data) != **hash
        };
        if let Some((path, _)) = self.paths.iter().find(has_changed) {
            return Some(format!("{} has changed", data.join(path).display()));
        }
        (self.last_unhashed_deploy != later.last_unhashed_deploy)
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
            let code = CodeFingerprint::at(
                paths.iter().cloned().chain(["project/db".into()]),
                &path("data"),
            );
            assert_eq!(code.why_replaced(&code, &path("data")), None);
            change();
            assert!(code.why_replaced(&code, &path("data")).is_some());
        }
    }
}
