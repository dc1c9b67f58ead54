//! Creates the Raft directory of a group whose databases existed before it (`litefs-py convert`).
//!
//! The directory looks like that of a node that has made its state durable and purged its whole log,
//! so the other nodes get the databases as from any leader. They must begin without a log: then
//! they can vote, but not lead before they have caught up with this node.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use crate::RaftError;
use crate::log::disk::Directory;
use crate::log::staged::NoStagedFiles;
use crate::log::{Log, LogConfig, wait_durable};
use crate::state_file::StateFile;
use crate::types::{Members, Membership, StoredMembership, log_id};
use crate::wire::{WireMeta, WireVote};
use litefs_py_base::NodeId;
use litefs_py_base::durable;
use litefs_py_logic::cluster::State;

/// Creates the directory, which must not exist yet, for a group with these members and this state. Members that are not
/// among the `voters` are learners.
///
/// The directory looks like that of a node that has made its state durable and purged its whole log, so the other nodes get
/// the databases as from any leader. They must begin without a log: then they can vote, but not lead before they have caught
/// up with this node.
///
/// # Errors
/// The disk failed, or there are no members.
// RENAME found -> found_group
pub fn found(
    directory: &Path,
    own_id: NodeId,
    members: &Members,
    voters: &BTreeSet<NodeId>,
    state: &State,
) -> Result<(), RaftError> {
    let io = |source| RaftError::Directory { path: directory.to_owned(), source };
    durable::make_directory(directory).map_err(io)?;
    let nodes: BTreeMap<_, _> = members.iter().map(|(id, member)| (id.0, member.clone())).collect();
    let voters = voters.iter().map(|id| id.0).collect();
    let membership = Membership::new(vec![voters], nodes)
        .map_err(|error| RaftError::Membership(error.to_string()))?;
    let applied = log_id(state.applied());
    let membership = StoredMembership::new(Some(applied), membership);
    let (file, _) = StateFile::open(directory)?;
    file.write(&WireMeta::from_openraft(Some(&applied), &membership), state).map_err(io)?;
    // The vote must have at least the term of the last entry (Raft paper §5.4.1).
    let disk = Directory::new(&directory.join("log")).map_err(io)?;
    let failed = Arc::new(|why| tracing::error!(why, "the Raft log failed"));
    let log = Log::open(Arc::new(disk), LogConfig::default(), Arc::new(NoStagedFiles), failed)?;
    let vote = WireVote { term: state.applied().term, node: own_id.0, committed: false };
    let saved = wait_durable(|done| log.save_vote(vote, done));
    log.close();
    saved.map_err(|error| RaftError::Stopped(error.to_string()))
}

/// Whether this Raft directory has a log or a state file.
#[must_use]
pub fn has_log(directory: &Path) -> bool {
    let has_files =
        |path: &Path| std::fs::read_dir(path).is_ok_and(|mut files| files.next().is_some());
    directory.join("state").exists() || has_files(&directory.join("log"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, look};
    use litefs_py_base::{Checksum, DatabaseName, EntryId, Incarnation, Position, Txid};
    use litefs_py_logic::cluster::DatabaseState;

    #[test]
    fn the_node_holds_the_state_that_was_founded() {
        let directory = tempfile::tempdir().unwrap();
        let raft = directory.path().join("raft");
        let entry = EntryId { term: 77, index: 1_000_002 };
        let position = Position { txid: Txid(57), checksum: Checksum(Checksum::FLAG | 5) };
        let incarnation = Incarnation(1_000_001);
        let database =
            DatabaseState { incarnation, position, page_size: 4096, pages: 3, index: 1_000_001 };
        let databases = BTreeMap::from([(DatabaseName::new("a.db").unwrap(), database)]);
        let later = DatabaseState { index: 1_000_003, ..database };
        let impossible = BTreeMap::from([(DatabaseName::new("a.db").unwrap(), later)]);
        assert!(State::founded(entry, impossible).is_none(), "of a later entry");
        let state = State::founded(entry, databases.clone()).unwrap();
        let member = |name: &str| Member { name: name.into(), address: format!("{name}:1") };
        let members = Members::from([(NodeId(1), member("n1")), (NodeId(2), member("n2"))]);
        let voters = members.keys().copied().collect();
        found(&raft, NodeId(1), &members, &voters, &state).unwrap();
        assert!(has_log(&raft) && !has_log(directory.path()));
        let held = look(&raft, Arc::new(NoStagedFiles)).unwrap();
        assert_eq!((held.last, held.members), (Some(entry), members));
        assert_eq!(held.databases, databases);
    }
}
