//! Begins a new Raft group whose databases exist already, after a change of the engine or a restore.
//!
//! The log identifies a database by its *incarnation*, the index of the entry that created it. A node has one of two
//! roles in the new group:
//!
//! - The *founder* is the node whose configuration says `bootstrap: true`. Its new log begins with a state that already
//!   lists its databases ([`initial_state`]). The first term and index are computed from the time, which makes them
//!   higher than those of any earlier group of these members. So a node that still has an old log cannot be elected.
//! - All others are *newcomers*, which begin without a log. Their files get the placeholder [`Incarnation::UNASSIGNED`].
//!   When they join, they keep the pages that are the same as the founder's, and get the rest from the founder.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::{ConvertError, GroupRole};
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId, Position};
use litefs_py_config::Config;
use litefs_py_logic::cluster::{DatabaseState, State};
use litefs_py_members::remembered;
use litefs_py_raft::{Member, Members, create_group};
use litefs_py_store::DatabaseMetadata;

/// The name, position and size of a database with which a new Raft log begins.
pub struct InitialDatabase<'a> {
    pub name: &'a DatabaseName,
    pub position: Position,
    pub page_size: u32,
    pub pages: u32,
}

/// Returns the replicated state that the new log begins with, and the store's metadata for each database.
pub fn initial_state<'a>(
    role: GroupRole,
    own_id: NodeId,
    initial_databases: impl IntoIterator<Item = InitialDatabase<'a>>,
) -> Result<(State, Vec<DatabaseMetadata>), ConvertError> {
    let term = unix_seconds();
    // The time gives the first index, too. Its last ten bits are from the node's id, so that groups which two nodes
    // found in the same second still get different indexes.
    let base_index = term * 1024 + own_id.0 % 1024;
    let mut databases = BTreeMap::new();
    let mut metadata = Vec::new();
    // Each database counts as created by an entry of its own after `base_index`.
    for (index, InitialDatabase { name, position, page_size, pages }) in
        (base_index + 1..).zip(initial_databases)
    {
        let incarnation = Incarnation(index);
        databases
            .insert(name.clone(), DatabaseState { incarnation, position, page_size, pages, index });
        let (stored_incarnation, applied) = match role {
            GroupRole::Founder => (incarnation, EntryId { term, index }),
            GroupRole::Newcomer => (Incarnation::UNASSIGNED, EntryId::default()),
        };
        metadata.push(DatabaseMetadata {
            name: name.clone(),
            incarnation: Some(stored_incarnation),
            applied,
            position,
            page_size,
            pages,
            pinned: None,
        });
    }
    let last = EntryId { term, index: base_index + metadata.len() as u64 };
    let state = State::with_databases(last, databases).ok_or(ConvertError::Impossible)?;
    Ok((state, metadata))
}

/// Begins a group with the members that the cluster had last, or else with those of the configuration.
pub(super) fn create_log(
    config: &Config,
    directory: &Path,
    state: &State,
) -> Result<(), ConvertError> {
    let (members, voters): (Members, BTreeSet<NodeId>) = if let Some(known) = remembered(config) {
        (known.as_members(), known.voters)
    } else {
        let members = configured_members(config);
        let voters = members.keys().copied().collect();
        (members, voters)
    };
    Ok(create_group(directory, NodeId(config.node.id), &members, &voters, state)?)
}

pub fn configured_members(config: &Config) -> Members {
    let member = |member: &litefs_py_config::Member| {
        let name = member.name.clone();
        let address = member.address.clone();
        (NodeId(member.id), Member { name, address })
    };
    config.members.iter().map(member).collect()
}
