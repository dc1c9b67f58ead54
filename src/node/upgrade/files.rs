//! The files in which a cluster of version 4 keeps its approvals, claims, cursors and settings, and how they are merged.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::cluster_settings::AppliedSettings;
use litefs_py_base::approvals::{self, Approvals};
use litefs_py_base::durable;
use litefs_py_logic::cluster::{Claims, Imported, Setting};

const CLAIMS_FILE: &str = "backup-claims";
const CURSORS_FILE: &str = "webhook-cursors";
const MOUNT_MODE_FILE: &str = "mount-files";

/// The cursor of the later term wins, even with a lower id, because `litefs-py recover` may have shortened the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredCursor {
    /// The term of the leader that moved the cursor.
    pub term: u64,
    pub id: u64,
}

pub type StoredCursors = BTreeMap<String, StoredCursor>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Files {
    pub approvals: Approvals,
    pub claims: Claims,
    pub cursors: StoredCursors,
    /// [`crate::cluster_settings`] stores and merges these.
    pub settings: AppliedSettings,
}

impl Files {
    /// Merges this into the files of a data directory, and returns all that they have once that is durable. Blocks.
    pub(super) fn store(self, data_dir: &Path) -> io::Result<Self> {
        let mut approvals = approvals::read(data_dir)?;
        keep_greater(&mut approvals, self.approvals);
        approvals::write(data_dir, &approvals)?;
        Ok(Self {
            approvals,
            claims: update(data_dir, CLAIMS_FILE, |all: &mut Claims| all.merge(&self.claims))?,
            cursors: update(data_dir, CURSORS_FILE, |all| keep_greater(all, self.cursors))?,
            settings: self.settings,
        })
    }

    /// For `litefs-py recover`. The backup goes on, although it may have transactions that only the lost nodes had.
    pub fn abandon_claims(data_dir: &Path) -> io::Result<()> {
        update(data_dir, CLAIMS_FILE, Claims::abandon_all).map(drop)
    }

    /// Release 0.4.0 takes a data directory without this file for that of a flat mount, and would hide all directories.
    pub(super) fn note_full_mount(data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(MOUNT_MODE_FILE);
        if path.exists() { Ok(()) } else { durable::write(&path, b"true") }
    }

    /// Removes the files that nothing reads once the version is raised.
    pub(super) fn remove(data_dir: &Path) {
        for name in [CLAIMS_FILE, CURSORS_FILE, MOUNT_MODE_FILE, "approvals.lock"] {
            // A file that stays does no harm.
            let _ = std::fs::remove_file(data_dir.join(name));
        }
    }
}

impl From<Files> for Imported {
    fn from(Files { approvals, claims, cursors, settings }: Files) -> Self {
        let cursors = cursors.into_iter().map(|(url, cursor)| (url, cursor.id)).collect();
        let settings = settings.into_iter().map(|(key, applied)| {
            (key, Setting { json: applied.value.to_string(), id: applied.version.0 })
        });
        Self { settings: settings.collect(), cursors, claims, approvals }
    }
}

fn keep_greater<T: Ord>(all: &mut BTreeMap<String, T>, offered: BTreeMap<String, T>) {
    for (key, value) in offered {
        if all.get(&key) < Some(&value) {
            all.insert(key, value);
        }
    }
}

/// Changes a file of JSON. A damaged one counts as empty, because the other nodes have the same.
fn update<T>(data_dir: &Path, name: &str, change: impl FnOnce(&mut T)) -> io::Result<T>
where
    T: Clone + Default + PartialEq + Serialize + DeserializeOwned,
{
    let path = data_dir.join(name);
    let old: T = match std::fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => T::default(),
        bytes => serde_json::from_slice(&bytes?).unwrap_or_default(),
    };
    let mut new = old.clone();
    change(&mut new);
    if new != old {
        durable::write(&path, &serde_json::to_vec(&new)?)?;
    }
    Ok(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::approvals::Approval;
    use litefs_py_logic::cluster::Claim;

    fn files(term: u64, id: u64) -> Files {
        Files {
            approvals: [("web".to_owned(), Approval { revision: term, definition: None })].into(),
            claims: Claims::of(Claim { term, random: id }),
            cursors: [("url".to_owned(), StoredCursor { term, id })].into(),
            ..Files::default()
        }
    }

    #[test]
    fn the_newest_of_each_is_imported_in_any_order() {
        for order in [[(2, 60), (3, 20), (3, 10)], [(3, 10), (3, 20), (2, 60)]] {
            let directory = tempfile::tempdir().unwrap();
            for (term, id) in order {
                files(term, id).store(directory.path()).unwrap();
            }
            let all = Imported::from(Files::default().store(directory.path()).unwrap());
            assert_eq!((all.approvals["web"].revision, all.cursors["url"]), (3, 20));
            assert!(order.iter().all(|&(term, random)| all.claims.knows(Claim { term, random })));
        }
    }
}
