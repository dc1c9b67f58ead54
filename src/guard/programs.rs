//! Rule 125: compares the programs of an application that no package owns, so that an old one never starts on migrated data.
//!
//! Their content does not say which of two is the newer one. So only the machine that has run the application last can
//! bring in another program by itself, and `app update` can bring in one that has never run. All calls block.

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

/// A restore takes it back together with the data.
pub const RECORD_FILE: &str = "litefs-py-programs.json";

/// How many earlier programs the record has.
const REPLACED_MAX: usize = 64;

/// The hash of each file. That of a missing one is empty.
pub type Programs = BTreeMap<PathBuf, String>;

/// A file with the time of its last change, which nobody can set back.
type Stamp = (FileId, i64, i64);

/// The guard compares every few seconds, and a program can have hundreds of megabytes.
static KNOWN_HASHES: Mutex<BTreeMap<PathBuf, (Stamp, String)>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// The node that has run the application last, and what its machine had.
    node: String,
    programs: Programs,
    /// The fingerprints of what has run before that.
    replaced: Vec<String>,
}

fn hash_of(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let found = file.metadata()?;
    let stamp = (FileId::of(&found), found.ctime(), found.ctime_nsec());
    let mut known = KNOWN_HASHES.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, hash)) = known.get(path).filter(|(its, _)| *its == stamp) {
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

/// What this machine has at these paths.
pub fn read<'a>(paths: impl IntoIterator<Item = &'a PathBuf>) -> Programs {
    paths.into_iter().map(|path| (path.clone(), hash_of(path).unwrap_or_default())).collect()
}

fn fingerprint(programs: &Programs) -> String {
    hex(&Sha256::digest(programs.values().cloned().collect::<String>())[..8])
}

impl Record {
    fn of(data: &Path) -> Self {
        serde_json::from_slice(&fs::read(data.join(RECORD_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// A file that keeps a node with the programs `own` from starting. `defined` are those of the definition.
    fn obstacle<'a>(
        &self,
        node: &str,
        own: &'a Programs,
        defined: &Programs,
    ) -> Option<&'a PathBuf> {
        let is_newly_defined = own == defined && !self.replaced.contains(&fingerprint(own));
        let differs = |(path, hash): &(&PathBuf, &String)| {
            self.programs.get(*path).or_else(|| defined.get(*path)) != Some(*hash)
        };
        let different = own.iter().find(differs).map(|(path, _)| path);
        different.filter(|_| self.node != node && !is_newly_defined)
    }

    fn after(mut self, node: &str, programs: Programs) -> Self {
        if !self.programs.is_empty() && self.programs != programs {
            self.replaced.insert(0, fingerprint(&self.programs));
            self.replaced.truncate(REPLACED_MAX);
        }
        Self { node: node.to_owned(), programs, ..self }
    }
}

/// The programs of the definition. With `--app-version`, the user orders them instead.
fn defined(settings: &Settings) -> Option<&Programs> {
    let has_version = settings.installation.as_ref().is_some_and(|it| it.version_file.is_some());
    let programs = &settings.mode.adopted()?.programs;
    (!programs.is_empty() && !has_version).then_some(programs)
}

/// Fails if this machine has another program than the one that has run last.
pub fn check(settings: &Settings) -> Result<(), GuardError> {
    let Some(defined) = defined(settings) else { return Ok(()) };
    let (own, data) = (read(defined.keys()), settings.data());
    let Some(path) = Record::of(&data).obstacle(&settings.node, &own, defined) else {
        return Ok(());
    };
    Err(GuardError::Obstacle(format!(
        "its {} is not the program that has run last; copy that there, or order the versions with --app-version",
        path.display()
    )))
}

/// Call this on the machine that runs the application, once it has passed [`check`].
pub fn record(settings: &Settings) -> Result<(), GuardError> {
    let Some(defined) = defined(settings) else { return Ok(()) };
    let data = settings.data();
    // A program may refuse to set up a directory that is not empty, and there is nothing to protect yet.
    if fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_none()) {
        return Ok(());
    }
    let (last, path) = (Record::of(&data), data.join(RECORD_FILE));
    let new = last.clone().after(&settings.node, read(defined.keys()));
    let write = || durable::write(&path, &serde_json::to_vec_pretty(&new)?);
    // Machines that start at the same time must not all write it.
    let is_known = new == last || (settings.every_machine && new.programs == last.programs);
    if is_known { Ok(()) } else { write().map_err(failed("write", &path)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_that_has_been_replaced_starts_on_no_other_machine() {
        let version = |hash: &str| Programs::from([("/opt/app".into(), hash.to_owned())]);
        let may_start = |record: &Record, node: &str, own: &str, defined: &str| {
            record.obstacle(node, &version(own), &version(defined)).is_none()
        };
        assert!(may_start(&Record::default(), "n2", "1", "1"));
        assert!(!may_start(&Record::default(), "n2", "0", "1"));
        let first = Record::default().after("n1", version("1"));
        assert!(may_start(&first, "n1", "2", "1"), "it updates itself where it runs");
        assert!(may_start(&first, "n2", "2", "2"), "an update brings it");
        assert!(!may_start(&first, "n2", "2", "1"), "it may as well be an older one");
        let second = first.after("n1", version("2"));
        assert!(!may_start(&second, "n2", "1", "1") && may_start(&second, "n2", "2", "1"));
    }
}
