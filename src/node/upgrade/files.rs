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

/// The id of the last event that a webhook has acknowledged, as version 4 stores it.
///
/// The cursor of the later term wins, even with a lower id, because `litefs-py recover` may have shortened the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct StoredCursor {
    /// The term of the leader that moved the cursor.
    term: u64,
    id: u64,
}

/// The content of the files in which a cluster of version 4 keeps its metadata, from one node or merged from several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Files {
    approvals: Approvals,
    claims: Claims,
    cursors: BTreeMap<String, StoredCursor>,
    settings: AppliedSettings,
}

impl Files {
    /// Reads the files of a data directory. [`crate::cluster_settings`] has read the settings already. This call blocks.
    pub(super) fn read(data_dir: &Path, settings: AppliedSettings) -> io::Result<Self> {
        Ok(Self {
            approvals: approvals::read(data_dir)?,
            claims: read_json(&data_dir.join(CLAIMS_FILE))?,
            cursors: read_json(&data_dir.join(CURSORS_FILE))?,
            settings,
        })
    }

    /// Keeps the newer one of each approval, cursor and setting, and the claims of both.
    pub(super) fn merge(&mut self, other: Self) {
        keep_newer(&mut self.approvals, other.approvals, Clone::clone);
        keep_newer(&mut self.cursors, other.cursors, Clone::clone);
        keep_newer(&mut self.settings, other.settings, |setting| setting.version);
        self.claims.merge(&other.claims);
    }

    /// Marks all claims as abandoned, for `litefs-py recover`. The backup then goes on, although it may have transactions that
    /// only the lost nodes had.
    pub fn abandon_claims(data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(CLAIMS_FILE);
        if !path.try_exists()? {
            return Ok(());
        }
        let mut claims: Claims = read_json(&path)?;
        claims.abandon_all();
        durable::write(&path, &serde_json::to_vec(&claims)?)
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

/// Merges `offered` into `all`. Of two values for one key, that with the higher `version` stays.
fn keep_newer<T, K: Ord>(
    all: &mut BTreeMap<String, T>,
    offered: BTreeMap<String, T>,
    version: impl Fn(&T) -> K,
) {
    for (key, value) in offered {
        if all.get(&key).is_none_or(|present| version(present) < version(&value)) {
            all.insert(key, value);
        }
    }
}

/// Reads a file of JSON. A missing or damaged one counts as empty, because the other nodes have the same.
fn read_json<T: Default + DeserializeOwned>(path: &Path) -> io::Result<T> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        bytes => Ok(serde_json::from_slice(&bytes?).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_logic::cluster::Claim;
    use serde_json::json;

    /// Reads the files of a node that has last heard of this term and id.
    fn files(term: u64, id: u64) -> Files {
        let directory = tempfile::tempdir().unwrap();
        let write = |name, value: serde_json::Value| {
            std::fs::write(directory.path().join(name), value.to_string()).unwrap();
        };
        write("approvals.json", json!({"web": {"revision": term, "definition": null}}));
        write(CLAIMS_FILE, json!(Claims::of(Claim { term, random: id })));
        write(CURSORS_FILE, json!({"url": {"term": term, "id": id}}));
        let settings = json!({"backup.keep": {"value": id, "version": [term, id]}});
        Files::read(directory.path(), serde_json::from_value(settings).unwrap()).unwrap()
    }

    #[test]
    fn the_newest_of_each_is_imported_in_any_order() {
        for order in [[(2, 60), (3, 20), (3, 10)], [(3, 10), (3, 20), (2, 60)]] {
            let mut all = Files::default();
            for (term, id) in order {
                all.merge(files(term, id));
            }
            let all = Imported::from(all);
            assert_eq!((all.approvals["web"].revision, all.cursors["url"]), (3, 20));
            assert_eq!(all.settings["backup.keep"].json, "20");
            assert!(order.iter().all(|&(term, random)| all.claims.knows(Claim { term, random })));
        }
    }
}
