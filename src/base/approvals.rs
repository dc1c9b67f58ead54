//! Rule 80: the definitions of applications that root has approved, as a node stores them in its data directory.
//!
//! A definition runs code as root. Its content is on the mount, which the API can change by a restore. Its approval is
//! here, where only root and the node itself write, and a node takes approvals only from other nodes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::durable;

const FILE: &str = "approvals.json";
const LOCK_FILE: &str = "approvals.lock";

/// The definition by which the machines run an application.
// The greater of two approvals wins, so the order of the fields matters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Approval {
    /// It grows with each change.
    pub revision: u64,
    /// The id of the definition, which is a hash of its content. It is null if the application was removed.
    pub definition: Option<String>,
}

/// By the names of the applications.
pub type Approvals = BTreeMap<String, Approval>;

pub fn read(data_dir: &Path) -> io::Result<Approvals> {
    match fs::read(data_dir.join(FILE)) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Approvals::new()),
        Err(error) => Err(error),
    }
}

/// Stores the approvals that are newer than the stored ones, and returns all. Without a change, it writes nothing.
pub fn merge(
    data_dir: &Path,
    offered: impl IntoIterator<Item = (String, Approval)>,
) -> io::Result<Approvals> {
    let is_newer = |all: &Approvals, (name, one): &(String, Approval)| all.get(name) < Some(one);
    let stored = read(data_dir)?;
    let newer: Vec<_> = offered.into_iter().filter(|one| is_newer(&stored, one)).collect();
    if newer.is_empty() {
        return Ok(stored);
    }
    let lock = File::create(data_dir.join(LOCK_FILE))?;
    lock.lock()?;
    let mut all = read(data_dir)?;
    for one in newer {
        if is_newer(&all, &one) {
            all.insert(one.0, one.1);
        }
    }
    durable::write_with_mode(data_dir, FILE, 0o600, &serde_json::to_vec(&all)?)?;
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn web(revision: u64, definition: Option<&str>) -> (String, Approval) {
        ("web".to_owned(), Approval { revision, definition: definition.map(str::to_owned) })
    }

    /// Rule 80: an older approval does not bring back a definition that root has replaced.
    #[test]
    fn the_highest_revision_wins_in_any_order() {
        let first = web(1, Some("b"));
        let second = web(2, Some("a"));
        let removal = web(3, None);
        for order in [[&first, &second, &removal], [&removal, &first, &second]] {
            let directory = tempfile::tempdir().unwrap();
            for approval in order {
                merge(directory.path(), [approval.clone()]).unwrap();
            }
            assert_eq!(read(directory.path()).unwrap(), Approvals::from([removal.clone()]));
        }
    }

    #[test]
    fn a_cluster_without_definitions_stores_nothing() {
        let directory = tempfile::tempdir().unwrap();
        assert!(merge(directory.path(), []).unwrap().is_empty());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
