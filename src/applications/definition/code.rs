//! Detects that an application's code has been replaced outside of the cluster's control.
//!
//! The stored *definition* of an application pins its container images. It does not contain a program on the machine, a
//! Git checkout, or a folder that is bound into a container. The user can replace those at the same path, and a
//! rollback does not bring them back, so it would run the new code on the old data.
//!
//! Each definition therefore records hashes of that code in a [`CodeFingerprint`]. A rollback or a failed update starts
//! an earlier definition on its earlier data only while [`CodeFingerprint::why_replaced`] finds no change.
//! [`find_code_paths`] decides which paths are code.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::code_paths::find_code_paths;
use litefs_py_base::hex;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::settings::Settings;
use litefs_py_guard::tree::{join, walk};

/// A fingerprint of the code that an application runs, and that its definition does not contain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CodeFingerprint {
    /// The hash of each path when the definition was made. [`CodePath`] explains the two kinds of path.
    pub paths: BTreeMap<PathBuf, String>,
    /// Records a deployment that no hash shows, as when the user replaces files inside a directory and then runs
    /// `app update`. That is assumed of an update that changes nothing else, or that has a new `--app-version`.
    ///
    /// Such an update stores the application's revision here, which grows with each update. Others inherit the value,
    /// which starts at 0. So it differs between two definitions exactly if such an update lies between them.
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

impl CodeFingerprint {
    /// Finds and hashes the code of an application on this machine. `payload` is its command, units or Compose project.
    pub(super) fn read(settings: &Settings, payload: &Payload) -> Self {
        Self::at(find_code_paths(settings, payload), &settings.app_directory())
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
    use crate::definition::code_paths::code_paths_in;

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
