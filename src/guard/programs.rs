//! Keeps an old program from starting on data that a newer one has migrated, for programs that no package owns.
//!
//! Each machine has its own copy of such a program, for example `/opt/app/server`. `litefs-py app add` stores their
//! paths and hashes in the application's *definition*, which all machines share. The machine that runs the application
//! [`record`]s its hashes in the application's directory, and the others [`check`] theirs against that.
//!
//! A hash does not say which of two programs is the newer one. So a program that differs from the recorded one may start
//! in only two cases, in which it can be taken for an upgrade:
//!
//! - This machine has run the application last, so the program was replaced where it ran.
//! - `litefs-py app update` has put the program into the definition, and no later program has replaced it since.
//!
//! All functions here block the calling thread.
//!
//! # Rules
//!
//! - **Older software does not start.** The application's directory records the images, packages and programs that have
//!   run on it, and older ones do not start. Suppose the owner upgrades on machine A, and the new version migrates the
//!   database. After a move, machine B would otherwise start its old version on that database.
//!   [`compose::images`](crate::compose::images) keeps this rule for images, and
//!   [`systemd::software`](crate::systemd::software) for packages.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::error::{GuardError, failed};
use super::observation::FileId;
use super::settings::Settings;
use litefs_py_base::{durable, hex};

/// This file in the application's directory has the programs that have run. A restore from the backup brings its old
/// content back together with the data, so that the program of that time may start again.
pub const RECORD_FILE: &str = "litefs-py-programs.json";

/// How many earlier sets of programs the record has.
const REPLACED_MAX: usize = 64;

/// The hash of each program file, by its path. The hash of a missing file is empty.
pub type Programs = BTreeMap<PathBuf, String>;

/// Identifies one version of a file, by its inode and its ctime, which a program cannot set back as it can the mtime.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    file: FileId,
    ctime: i64,
    ctime_nsec: i64,
}

/// A cache of hashes, because [`check`] runs every few seconds, and a program can have hundreds of megabytes.
static KNOWN_HASHES: Mutex<BTreeMap<PathBuf, (Stamp, String)>> = Mutex::new(BTreeMap::new());

/// The content of [`RECORD_FILE`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ProgramRecord {
    /// The node that has run the application last.
    node: String,
    /// The programs that its machine had.
    #[serde(rename = "programs")]
    last_run: Programs,
    /// The [`fingerprint`] of each set of programs that ran before `last_run`, the latest first.
    replaced: Vec<String>,
}

/// The first half of the SHA-256 of a file, from the cache if the file has not changed.
fn hash_of(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let metadata = file.metadata()?;
    let stamp = Stamp {
        file: FileId::from_metadata(&metadata),
        ctime: metadata.ctime(),
        ctime_nsec: metadata.ctime_nsec(),
    };
    let mut known = KNOWN_HASHES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((known_stamp, hash)) = known.get(path)
        && *known_stamp == stamp
    {
        return Ok(hash.clone());
    }
    let (mut hash, mut buffer) = (Sha256::new(), vec![0; 64 << 10]);
    while let len @ 1.. = file.read(&mut buffer)? {
        hash.update(&buffer[..len]);
    }
    let hash = hex(&hash.finalize()[..16]);
    known.insert(path.to_owned(), (stamp, hash.clone()));
    Ok(hash)
}

/// Hashes the files that this machine has at these paths.
pub fn hash_all<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Programs {
    paths.into_iter().map(|path| (path.clone(), hash_of(path).unwrap_or_default())).collect()
}

/// One short hash for a whole set of programs.
fn fingerprint(programs: &Programs) -> String {
    hex(&Sha256::digest(programs.values().cloned().collect::<String>())[..8])
}

impl ProgramRecord {
    /// Reads the record in an application's directory. One that is missing or damaged is empty.
    fn read(app_directory: &Path) -> Self {
        serde_json::from_slice(&fs::read(app_directory.join(RECORD_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// The path of the first program that keeps `node` from starting the application, or `None` if it may start. `local`
    /// are the programs on that node's machine, and `defined` those of the definition.
    fn first_disallowed_program<'a>(
        &self,
        node: &str,
        local: &'a Programs,
        defined: &Programs,
    ) -> Option<&'a PathBuf> {
        let has_run_last = self.node == node;
        // The definition's programs count as an upgrade, unless the record shows that they have been replaced.
        let is_newly_defined = local == defined && !self.replaced.contains(&fingerprint(local));
        if has_run_last || is_newly_defined {
            return None;
        }
        // Each program has to be the one that ran last. If none has run at its path, it has to be the definition's.
        let differs = |(path, hash): &(&PathBuf, &String)| {
            self.last_run.get(*path).or_else(|| defined.get(*path)) != Some(*hash)
        };
        local.iter().find(differs).map(|(path, _)| path)
    }

    /// The record after `node` has run the application with `programs`.
    fn after(mut self, node: &str, programs: Programs) -> Self {
        if !self.last_run.is_empty() && self.last_run != programs {
            self.replaced.insert(0, fingerprint(&self.last_run));
            self.replaced.truncate(REPLACED_MAX);
        }
        Self { node: node.to_owned(), last_run: programs, ..self }
    }
}

/// The programs that the definition lists. Returns `None` if there is nothing to compare: the definition lists none, or
/// the user states each machine's version with `--app-version`, by which the leader tells old from new.
fn defined(settings: &Settings) -> Option<&Programs> {
    let has_version =
        settings.installation.as_ref().is_some_and(|installed| installed.version_file.is_some());
    // Only an application that `app add` has taken over (*adopted*) has a list of programs.
    let programs = &settings.mode.adopted()?.programs;
    (!programs.is_empty() && !has_version).then_some(programs)
}

/// Fails if this machine has another program than the one that has run last.
pub fn check(settings: &Settings) -> Result<(), GuardError> {
    let Some(defined) = defined(settings) else { return Ok(()) };
    let (local, app_directory) = (hash_all(defined.keys()), settings.app_directory());
    let Some(path) = ProgramRecord::read(&app_directory).first_disallowed_program(
        &settings.node,
        &local,
        defined,
    ) else {
        return Ok(());
    };
    Err(GuardError::Obstacle(format!(
        "its {} is not the program that has run last; copy that there, or order the versions with --app-version",
        path.display()
    )))
}

/// Records this machine's programs. Call this on the machine that runs the application, once it has passed [`check`].
pub fn record(settings: &Settings) -> Result<(), GuardError> {
    let Some(defined) = defined(settings) else { return Ok(()) };
    let app_directory = settings.app_directory();
    // The application may refuse to initialise a directory that is not empty, so the record must not be the first file
    // there. An empty directory has no data to protect anyway.
    if fs::read_dir(&app_directory).is_ok_and(|mut entries| entries.next().is_none()) {
        return Ok(());
    }
    let (last, path) = (ProgramRecord::read(&app_directory), app_directory.join(RECORD_FILE));
    let new = last.clone().after(&settings.node, hash_all(defined.keys()));
    let write = || durable::write(&path, &serde_json::to_vec_pretty(&new)?);
    // If the application runs on every machine, a record that differs only in its node is not rewritten, because all
    // machines would keep overwriting each other's name.
    let is_known = new == last || (settings.every_machine && new.last_run == last.last_run);
    if is_known { Ok(()) } else { write().map_err(failed("write", &path)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_has_been_replaced_starts_on_no_other_machine() {
        let version = |hash: &str| Programs::from([("/opt/app".into(), hash.to_owned())]);
        let may_start = |record: &ProgramRecord, node: &str, own: &str, defined: &str| {
            record.first_disallowed_program(node, &version(own), &version(defined)).is_none()
        };
        assert!(may_start(&ProgramRecord::default(), "n2", "1", "1"));
        assert!(!may_start(&ProgramRecord::default(), "n2", "0", "1"));
        let first = ProgramRecord::default().after("n1", version("1"));
        assert!(may_start(&first, "n1", "2", "1"), "it updates itself where it runs");
        assert!(may_start(&first, "n2", "2", "2"), "an update brings it");
        assert!(!may_start(&first, "n2", "2", "1"), "it may as well be an older one");
        let second = first.after("n1", version("2"));
        assert!(!may_start(&second, "n2", "1", "1") && may_start(&second, "n2", "2", "1"));
    }
}
