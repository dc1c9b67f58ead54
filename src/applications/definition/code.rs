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
    /// Marks the last update that was meant to deploy new code although no hash changed. It is the revision of the
    /// approved definition that this update replaced, or 0 if there was no such update.
    pub unseen_revision: u64,
}

/// The commit that is checked out at or above a path (`gitrepository-layout(5)`).
fn commit_of(path: &Path) -> Option<String> {
    let git = path.ancestors().map(|above| above.join(".git")).find(|git| git.is_dir())?;
    let head = fs::read_to_string(git.join("HEAD")).ok()?;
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
    let mut add = |part: &[u8]| hash.update(Sha256::digest(part));
    if path.is_relative() {
        let top = data.join(path);
        let entries = walk(&top).unwrap_or_default().into_iter();
        for within in entries.map(|(within, _)| within).collect::<BTreeSet<_>>() {
            add(within.as_os_str().as_encoded_bytes());
            add(&fs::read(join(&top, &within)).unwrap_or_default());
        }
    } else if let Ok(real) = path.canonicalize() {
        add(real.as_os_str().as_encoded_bytes());
        add(commit_of(&real).unwrap_or_default().as_bytes());
        add(&fs::read(&real).unwrap_or_default());
    }
    hex(&hash.finalize()[..16])
}

/// Finds the code that a command line names: its directories, and the first file that is neither an interpreter nor a
/// database. Paths for which `is_data` holds are ignored.
fn named_in(words: &str, is_data: &dyn Fn(&Path) -> bool) -> BTreeSet<PathBuf> {
    let words = words.split(|it: char| it.is_whitespace() || "'\";".contains(it));
    let paths = words.filter_map(|word| path_in(word.as_bytes())).filter(|path| !is_data(path));
    let (files, directories): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_file());
    let is_program = |path: &PathBuf| {
        !path.canonicalize().is_ok_and(|it| is_interpreter(&it)) && !is_database(path)
    };
    let program = files.into_iter().find(is_program);
    directories.into_iter().filter(|path| may_have_code(path)).chain(program).collect()
}

fn may_have_code(directory: &Path) -> bool {
    directory.is_dir() && !belongs_to_the_machine(directory) && !directory.starts_with("/etc")
}

/// The replicated folders of a Compose project that are mounted only by one-shot services on whose completion others
/// depend. Such a folder typically holds migration scripts, which are code.
fn folders_of_jobs(model: &Model, layout: &Layout) -> BTreeSet<PathBuf> {
    let conditions = model.config.services.values().flat_map(|service| &service.depends_on);
    let awaited =
        conditions.filter(|(_, how)| how["condition"] == "service_completed_successfully");
    let jobs: BTreeSet<_> = awaited.map(|(name, _)| name).collect();
    let (of_jobs, of_others): (Vec<_>, Vec<_>) =
        layout.moved.iter().partition(|it| jobs.contains(&it.service));
    let is_shared = |folder: &Path| {
        of_others.iter().any(|it| {
            folder.starts_with(&it.place.directory) || it.place.directory.starts_with(folder)
        })
    };
    let folders = of_jobs.into_iter().map(|it| it.place.directory.clone());
    folders.filter(|it| it.starts_with(PROJECT_DIRECTORY) && !is_shared(it)).collect()
}

impl Code {
    /// Finds and hashes the code of an application on this machine. `payload` is its command, units or Compose project.
    pub(super) fn read(settings: &Settings, payload: &Payload) -> Self {
        let choices = &settings.choices;
        // A directory given to `--local` may have the program beside its data, so not all that is below it counts as
        // data.
        let is_data = |path: &Path| {
            path.starts_with(&settings.mount)
                || payload
                    .places
                    .iter()
                    .filter_map(|it| it.original.as_ref())
                    .any(|it| path.starts_with(it))
                || (choices.is_local(path)
                    && (is_runtime_file(path) || choices.local.iter().any(|it| it == path)))
        };
        let paths = match (&payload.kind, payload.plan.as_deref()) {
            (PayloadKind::Command(words), _) => {
                named_in(&words.join(" ".as_ref()).to_string_lossy(), &is_data)
            }
            (PayloadKind::Units(units), _) => {
                let shown =
                    units.all().filter_map(|unit| unit.show("ExecStart,WorkingDirectory").ok());
                let words = shown
                    .map(|it| format!("{} {}", it.get("ExecStart"), it.get("WorkingDirectory")));
                words.flat_map(|words| named_in(&words, &is_data)).collect()
            }
            (PayloadKind::Compose(_), Some((model, layout))) => {
                let is_outside =
                    |path: &&PathBuf| path.is_absolute() && !path.starts_with(model.directory());
                let outside = layout
                    .local
                    .iter()
                    .filter(is_outside)
                    .filter(|it| may_have_code(it) && !choices.is_local(it));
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

    /// Says why going back from the `later` code would not bring this code back, or returns `None` if it would. `data`
    /// is the application's directory.
    pub fn why_replaced(&self, later: &Self, data: &Path) -> Option<String> {
        let has_changed = |(path, hash): &(&PathBuf, &String)| {
            // A folder that differs in the later definition was changed before the data were saved for that update, so
            // restoring those data does not bring the earlier folder back.
            let is_in_saved_data =
                path.is_relative() && later.paths.get(*path).is_some_and(|its| its != *hash);
            is_in_saved_data || hash_of(path, data) != **hash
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
            assert_eq!(named_in(&words, &|_| false), [program].into());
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
        let paths = named_in(&words, &|_| false);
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
