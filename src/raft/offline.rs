//! Reads and changes the Raft directory of a stopped node, for two commands of the operator.
//!
//! The directory has the Raft log and the *state file*, which is the replicated state (the cluster's metadata and the
//! position of each database) as of one entry.
//!
//! - `litefs-py convert` creates the directory for a cluster whose databases exist already ([`create_group`]).
//! - `litefs-py recover` continues with one node, the *survivor*, when the others are lost for good. [`inspect_survivor`]
//!   shows what the node has, and [`force_new_cluster`] makes it the only member.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use crate::RaftError;
use crate::history::halt;
use crate::log::disk::{Directory, Disk};
use crate::log::staged::{NoStagedFiles, StagedFiles};
use crate::log::{Log, LogConfig, wait_durable};
use crate::state_file::StateFile;
use crate::state_machine::AppliedState;
use crate::types::{
    Entry, Member, Members, Membership, Payload, Proposal, StoredMembership, entry_id, log_id,
    nodes_of,
};
use crate::wire::{WireMeta, WireVote};
use litefs_py_base::{DatabaseName, EntryId, NodeId, durable};
use litefs_py_logic::cluster::{
    BackupClaims, Change, DatabaseState, IntendedRole, Node, State, WitnessRegistration,
};

/// Creates the directory, which must not exist yet, for a group with these members and this state. Members that are not
/// among the `voters` are learners.
///
/// The directory looks like that of a node that has made its state durable and purged its whole log. So the other nodes
/// get the databases as a snapshot, as they would from any leader. They must begin without a log: then they can vote,
/// but not lead before they have caught up with this node.
///
/// # Errors
/// The disk failed, or there are no members.
pub fn create_group(
    directory: &Path,
    own_id: NodeId,
    members: &Members,
    voters: &BTreeSet<NodeId>,
    state: &State,
) -> Result<(), RaftError> {
    let io = |source| RaftError::Directory { path: directory.to_owned(), source };
    durable::make_directory(directory).map_err(io)?;

    // Write the state file, with the members as of the state's last entry.
    let nodes: BTreeMap<_, _> = members.iter().map(|(id, member)| (id.0, member.clone())).collect();
    let voters = voters.iter().map(|id| id.0).collect();
    let membership = Membership::new(vec![voters], nodes)
        .map_err(|error| RaftError::Membership(error.to_string()))?;
    let applied = log_id(state.applied());
    let membership = StoredMembership::new(Some(applied), membership);
    let (file, _) = StateFile::open(directory)?;
    file.write(&WireMeta::from_openraft(Some(&applied), &membership), state).map_err(io)?;

    // Write a log that has only a vote. The vote must have at least the term of the last entry (Raft paper §5.4.1).
    let disk = Directory::new(&directory.join("log")).map_err(io)?;
    let on_fatal = Arc::new(|why| tracing::error!(why, "the Raft log failed"));
    let log = Log::open(Arc::new(disk), LogConfig::default(), Arc::new(NoStagedFiles), on_fatal)?;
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

/// What a stopped node has, with all entries of its log applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The last entry of its log.
    pub last: Option<EntryId>,
    /// The last entry that it knew to be committed.
    pub committed: Option<EntryId>,
    pub members: Members,
    /// The registered witness, which is the third voter of a two-node cluster.
    pub witness: Option<WitnessRegistration>,
    /// The random numbers that the cluster's leaders have written into their backup, by which the cluster tells its own
    /// backup from that of another cluster.
    pub claims: BackupClaims,
    /// The databases as of the last entry.
    pub databases: BTreeMap<DatabaseName, DatabaseState>,
}

/// Reads what the node of this directory has, and adds nothing to its log. `staged` has the separate files of large
/// transactions, which the log refers to.
///
/// # Errors
/// The directory cannot be read, or is damaged.
pub fn inspect_survivor(
    directory: &Path,
    staged: Arc<dyn StagedFiles>,
) -> Result<Survivor, RaftError> {
    let (log, survivor) = open_and_replay(directory, staged)?;
    log.close();
    Ok(survivor)
}

/// Makes the node the only member of its group, and returns what it had before. The other members are removed for good:
/// if one of them comes back, it can neither vote nor replicate into this node.
///
/// Like etcd's `--force-new-cluster` and Consul's `peers.json`, this bypasses Raft, because an operator says that the
/// other nodes will never come back. Entries that only they had are lost. All entries in the log of this node stay,
/// whether it knew them to be committed or not. Some may have been acknowledged to an application, and no other node
/// can tell any more.
///
/// # Errors
/// Like [`inspect_survivor`], or the disk failed.
pub fn force_new_cluster(
    directory: &Path,
    staged: Arc<dyn StagedFiles>,
    id: NodeId,
    own_member: Member,
) -> Result<Survivor, RaftError> {
    let (log, survivor) = open_and_replay(directory, staged)?;

    // The changes are appended to the log as entries of a new term. The node applies them after its next start.
    let vote_term = log.vote().map_or(0, |vote| vote.term);
    let last_term = survivor.last.map_or(0, |id| id.term);
    let term = vote_term.max(last_term).saturating_add(1);
    let first_index = survivor.last.map_or(0, |id| id.index.saturating_add(1));
    let entries = (first_index..)
        .zip(recovery_payloads(&survivor, id, own_member)?)
        .map(|(index, payload)| Entry { log_id: log_id(EntryId { term, index }), payload });
    let entries = entries.collect();

    let failed = |error: std::io::Error| RaftError::Stopped(error.to_string());
    let vote = WireVote { term, node: id.0, committed: false };
    wait_durable(|done| log.save_vote(vote, done)).map_err(failed)?;
    wait_durable(|done| log.append(entries, done)).map_err(failed)?;
    // The node may have halted because its log contradicted its leader's. The operator has chosen this log, so the node
    // may start again.
    halt::lift(directory).map_err(failed)?;
    log.close();
    Ok(survivor)
}

/// The contents of the entries that make the survivor, which is node `id`, the only member.
///
/// There are two lists of members to change: Raft's own membership, and the *registry* in the replicated state, which
/// says what role each node is meant to have.
fn recovery_payloads(
    survivor: &Survivor,
    id: NodeId,
    own_member: Member,
) -> Result<Vec<Payload>, RaftError> {
    let change = |change| Payload::Normal(Proposal::Change(change));
    let register = |node: NodeId, member: &Member, role| {
        let record = Node { name: member.name.clone(), address: member.address.clone(), role };
        change(Change::Register { node, record })
    };

    // The survivor is registered again, because it may have been a learner, or about to leave.
    let register_survivor = register(id, &own_member, IntendedRole::Voter);
    let sole_voter = Membership::new(vec![[id.0].into()], BTreeMap::from([(id.0, own_member)]))
        .map_err(|error| RaftError::Membership(error.to_string()))?;
    let mut payloads = vec![Payload::Membership(sole_voter)];
    for (other, member) in &survivor.members {
        if *other != id {
            payloads.push(register(*other, member, IntendedRole::Removed));
        }
    }
    if survivor.witness.is_some() {
        payloads.push(change(Change::SetWitness(None)));
    }
    // The backup may have transactions that only the lost nodes had. Marking its claims as abandoned records that the
    // operator has given those up, so that the backup may continue from the survivor's data.
    let mut claims = survivor.claims.clone();
    claims.abandon_all();
    if claims != survivor.claims {
        payloads.push(change(Change::AddBackupClaims(claims)));
    }
    payloads.push(register_survivor);
    Ok(payloads)
}

/// The log is replayed in pieces of this many bytes.
const REPLAY_BYTES: u64 = 16 << 20;

/// Opens the log, and replays all of it in memory on top of the state file.
fn open_and_replay(
    directory: &Path,
    staged: Arc<dyn StagedFiles>,
) -> Result<(Log, Survivor), RaftError> {
    let io = |source| RaftError::Directory { path: directory.to_owned(), source };
    let disk = Directory::new(&directory.join("log")).map_err(io)?;
    let (_, content) = StateFile::open(directory)?;
    if content.is_none() && disk.list().map_err(io)?.is_empty() {
        let source = std::io::Error::new(std::io::ErrorKind::NotFound, "it has no log");
        return Err(io(source));
    }
    let stored = match content {
        Some((meta, state)) => AppliedState::read(&meta, state)?,
        None => AppliedState::default(),
    };
    let log = Log::open(
        Arc::new(disk),
        LogConfig::default(),
        staged,
        Arc::new(|why| {
            tracing::error!(why, "the Raft log failed");
        }),
    )?;

    // Apply every entry after the state file, whether it is known to be committed or not.
    let mut state = (*stored.state).clone();
    let mut membership = stored.membership.membership().clone();
    let mut next_index = stored.applied.as_ref().map_or(0, |id| id.index + 1);
    let last = log.last();
    while last.is_some_and(|last| next_index <= last.index) {
        let entries = log.read(next_index..u64::MAX, REPLAY_BYTES).map_err(io)?;
        let Some(last_read) = entries.last() else { break };
        next_index = last_read.log_id.index + 1;
        for entry in entries {
            let id = entry_id(&entry.log_id);
            match entry.payload {
                // `skip` only advances the state's last applied entry.
                Payload::Blank => state.skip(id),
                Payload::Membership(members) => {
                    state.skip(id);
                    membership = members;
                }
                Payload::Normal(Proposal::Command(command)) => {
                    state.apply_command(id, &command);
                }
                Payload::Normal(Proposal::Change(change)) => {
                    // A refused change changes nothing.
                    let _ = state.apply_change(id, &change);
                }
            }
        }
    }

    let members = nodes_of(&membership);
    let witness = state.witness().cloned();
    let databases = state.databases().map(|(name, database)| (name.clone(), *database)).collect();
    // The log may end before the state file does, such as after a snapshot.
    let last = last.max(stored.applied.as_ref().map(entry_id));
    let claims = BackupClaims::clone(state.claims());
    let survivor =
        Survivor { last, committed: log.committed(), members, witness, claims, databases };
    Ok((log, survivor))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, inspect_survivor};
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
        assert!(State::with_databases(entry, impossible).is_none(), "of a later entry");
        let state = State::with_databases(entry, databases.clone()).unwrap();
        let member = |name: &str| Member { name: name.into(), address: format!("{name}:1") };
        let members = Members::from([(NodeId(1), member("n1")), (NodeId(2), member("n2"))]);
        let voters = members.keys().copied().collect();
        create_group(&raft, NodeId(1), &members, &voters, &state).unwrap();
        assert!(has_log(&raft) && !has_log(directory.path()));
        let held = inspect_survivor(&raft, Arc::new(NoStagedFiles)).unwrap();
        assert_eq!((held.last, held.members), (Some(entry), members));
        assert_eq!(held.databases, databases);
    }
}
