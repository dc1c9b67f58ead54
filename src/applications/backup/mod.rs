//! Identifies a state of an application's data in the cluster's backup, so that it can be saved before an update
//! ([`saving`]) and found again for a rollback ([`directory`]).
//!
//! The backup has one or more *targets*, which are buckets or directories. About every second, the leader records a
//! [`Moment`] in each: the *position* (transaction id and checksum) of every database at one entry of the Raft log. The
//! ordinary files of all applications are stored in one internal database, the *tree*.
//!
//! Each target has its moments at other times, so a [`SavedState`] describes the data by their content. A moment of any
//! target has that state if all of this holds:
//!
//! 1. The target has the application's databases and the tree as of that moment.
//! 2. The application's databases have the saved positions.
//! 3. The tree has the saved position, or the application was stopped from the save until that moment. In the second
//!    case, only other applications can have changed the tree.
//!
//! `directory` is always the application's directory, relative to the replicated mount.

mod directory;
mod saving;

pub use directory::{BackedUpDirectory, Discarded};
pub(crate) use saving::has_point;
pub use saving::{save, save_while_running};

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use crate::error::Error;
use litefs_py_backup::Moment;
use litefs_py_base::releases::SavedState;
use litefs_py_base::text::printable;
use litefs_py_base::{DatabaseName, Position, Txid, hex};
use litefs_py_guard::list;
use litefs_py_restore::{Mount, database_name};

/// A message names at most this many paths.
const NAMED_PATHS_MAX: usize = 3;

/// The positions of an application's databases, by their paths on the mount.
pub type Positions = BTreeMap<PathBuf, Position>;

/// Selects from `all` the databases that are in the directory, and that have at least one transaction.
pub fn positions_in<P: AsRef<Path>>(
    directory: &str,
    all: impl IntoIterator<Item = (P, Position)>,
) -> Positions {
    all.into_iter()
        .filter(|(path, position)| path.as_ref().starts_with(directory) && position.txid != Txid(0))
        .map(|(path, position)| (path.as_ref().to_owned(), position))
        .collect()
}

fn positions_of(moment: &Moment, directory: &str) -> Positions {
    positions_in(
        directory,
        moment.positions.iter().map(|(name, position)| (name.as_str(), *position)),
    )
}

/// The first 128 bits of the SHA-256 of these lines, in hexadecimal. No line may contain a line break.
pub fn checksum_of(lines: impl IntoIterator<Item = String>) -> String {
    let mut hash = Sha256::new();
    lines.into_iter().for_each(|line| hash.update(line + "\n"));
    hex(&hash.finalize()[..16])
}

/// The [`SavedState::databases_checksum`] of these databases.
pub fn databases_checksum(positions: &Positions) -> String {
    checksum_of(
        positions.iter().map(|(path, position)| {
            format!("{} {position}", hex(path.as_os_str().as_encoded_bytes()))
        }),
    )
}

/// Describes the directory's data in a moment.
fn state_of(moment: &Moment, directory: &str) -> SavedState {
    let tree_position = moment.positions.get(&DatabaseName::tree());
    SavedState {
        entry: moment.index,
        databases_checksum: databases_checksum(&positions_of(moment, directory)),
        files_checksum: tree_position.map(Position::to_string),
        // The cluster sets this to the entry of the log at which the application's stop ends.
        until_entry: None,
        // This is about the application's program, so an update sets it later.
        is_code_replaced: false,
    }
}

/// Whether restoring this moment would give the directory exactly the saved state, by the three conditions above.
fn has_state(moment: &Moment, directory: &str, saved: &SavedState) -> bool {
    let candidate = state_of(moment, directory);
    let is_needed =
        |name: &DatabaseName| name.is_tree() || Path::new(name.as_str()).starts_with(directory);
    let is_complete = !moment.missing.iter().any(is_needed);
    let has_same_databases = candidate.databases_checksum == saved.databases_checksum;
    let has_same_tree = candidate.files_checksum == saved.files_checksum;
    let is_during_stop =
        saved.until_entry.is_some_and(|until| (saved.entry..until).contains(&moment.index));
    is_complete && has_same_databases && (has_same_tree || is_during_stop)
}

/// Names some of these paths for a message.
pub fn list_paths<P: AsRef<Path>>(paths: impl ExactSizeIterator<Item = P>) -> String {
    let more = paths.len().saturating_sub(NAMED_PATHS_MAX);
    let name = |path: P| printable(&path.as_ref().to_string_lossy());
    let names = list(paths.take(NAMED_PATHS_MAX).map(name));
    if more == 0 { names } else { format!("{names} and {more} more") }
}

/// The databases in the directory that `backup.exclude` leaves out.
pub fn excluded(mount: &Mount, directory: &str) -> Vec<PathBuf> {
    let is_excluded = |path: &&PathBuf| {
        path.starts_with(directory)
            && database_name(path).is_some_and(|it| mount.config.backup.excludes(&it))
    };
    mount.databases.keys().filter(is_excluded).cloned().collect()
}

/// The error for paths that differ from the saved state after a restore.
pub fn mismatch_error<P: AsRef<Path>>(paths: impl ExactSizeIterator<Item = P>) -> Error {
    Error::Conflict(format!(
        "the restored data differ from the saved state in {}",
        list_paths(paths)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::Checksum;

    fn moment(index: u64, shop_txid: u64, tree_txid: u64) -> Moment {
        let at = |txid| Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG | txid) };
        let name = |path| DatabaseName::from_path(path).unwrap();
        let positions = [
            (name("shop/shop.db"), at(shop_txid)),
            (name("shopping/other.db"), at(index)),
            (DatabaseName::tree(), at(tree_txid)),
        ];
        Moment {
            time_ms: 0,
            index,
            positions: positions.into(),
            missing: [].into(),
            exclude: Vec::new(),
            previous: None,
            previous_until_ms: None,
        }
    }

    #[test]
    fn another_target_supplies_the_state_only_if_its_moment_has_the_same_data() {
        let saved = SavedState { until_entry: Some(110), ..state_of(&moment(100, 7, 3), "shop") };
        let has = |moment: Moment| has_state(&moment, "shop", &saved);
        assert!(has(moment(100, 7, 3)) && has(moment(95, 7, 3)) && has(moment(109, 7, 4)));
        assert!(!has(moment(100, 6, 3)), "it is one transaction short");
        assert!(!has(moment(99, 7, 2)), "it may lack a file");
        assert!(!has(moment(110, 7, 4)), "it may have a file of the new release");
        assert!(!has(Moment { missing: [DatabaseName::tree()].into(), ..moment(100, 7, 3) }));
    }
}
