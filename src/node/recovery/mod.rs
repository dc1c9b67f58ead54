//! Recovers a cluster from one surviving node after the quorum is permanently lost, for `litefs-py recover`.
//!
//! The node is stopped meanwhile. The command first checks that the others really are gone ([`probe_voters`]), and
//! shows what the survivor holds ([`RecoveryMode::Preview`]). [`RecoveryMode::CarryOut`] then rewrites its Raft state,
//! so that it is the only member. The others are listed as removed, and so is a *witness*, the third voter of a cluster
//! of two.

mod blocks;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::Serialize;

pub use self::blocks::BlockCount;
use self::blocks::count_blocks;
use super::data_directory::DataDirectory;
use super::error::NodeError;
use super::upgrade::LegacyMetadata;
use litefs_py_base::{DatabaseName, NodeId, durable};
use litefs_py_config::Config;
use litefs_py_logic::cluster::WitnessRegistration;
use litefs_py_members::{
    self as members, Certificates, MEMBERS_FILE, MemberList, Roster, RosterEntry, make_mesh,
};
use litefs_py_mesh::PeerEventKind;
use litefs_py_raft::{Member, StagedDirectory, Survivor, force_new_cluster, inspect_survivor};
use litefs_py_witness::{Client, WitnessError};

/// How long the other members may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(30);

/// What the survivor holds, and whether it has been made the only member.
#[derive(Debug, Clone, Serialize)]
pub struct RecoveryReport {
    /// Seconds since 1970.
    pub at: u64,
    /// The last entry of its log.
    pub last: Option<u64>,
    /// The last entry that it knows to be committed.
    pub committed: Option<u64>,
    /// Name, position, number of pages, and page size.
    pub databases: Vec<(String, String, u32, u32)>,
    /// How much of the large files it has. `None` if the cluster has no ordinary files.
    pub blocks: Option<BlockCount>,
    /// The other members, by name.
    pub lost: Vec<String>,
    /// False for a preview.
    pub done: bool,
    /// The witness, which a recovery removes too.
    #[serde(skip)]
    pub witness: Option<WitnessRegistration>,
}

impl RecoveryReport {
    /// Makes the witness forget this cluster, so that a lost node that returns cannot borrow its vote and work alone.
    pub async fn release_witness(&self) -> Result<(), WitnessError> {
        let Some(WitnessRegistration { id, address, token }) = &self.witness else { return Ok(()) };
        Client::new(address, token).release(*id).await
    }
}

/// Whether [`recover`] changes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryMode {
    Preview,
    CarryOut,
}

/// Reports what a stopped node holds. With [`RecoveryMode::CarryOut`], also makes it the only member, and logs that in the
/// file `recoveries` of the data directory.
///
/// # Errors
/// The directory cannot be read or written.
pub fn recover(
    config: &Config,
    directory: &DataDirectory,
    mode: RecoveryMode,
    now: SystemTime,
) -> Result<RecoveryReport, NodeError> {
    let staged = StagedDirectory::open(&directory.part("staged"))
        .map_err(NodeError::io("open the staged files"))?;
    let staged = Arc::new(staged);
    let raft = directory.part("raft");
    let own_id = NodeId(config.node.id);
    let survivor = if mode == RecoveryMode::CarryOut {
        let own_entry = config.members.iter().find(|member| member.id == config.node.id);
        let address = own_entry.map_or_default(|member| member.address.clone());
        force_new_cluster(
            &raft,
            staged,
            own_id,
            Member { name: config.node.name.clone(), address },
        )?
    } else {
        inspect_survivor(&raft, staged)?
    };
    let databases = survivor.databases.iter().map(|(name, state)| {
        (name.to_string(), state.position.to_string(), state.pages, state.page_size)
    });
    let lost = survivor.members.iter().filter(|(id, _)| **id != own_id);
    // The tree is the internal database that lists the ordinary files.
    let tree = survivor.databases.get(&DatabaseName::tree());
    let recovered = RecoveryReport {
        at: now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs()),
        last: survivor.last.map(|id| id.index),
        committed: survivor.committed.map(|id| id.index),
        databases: databases.collect(),
        blocks: tree.map(|tree| count_blocks(directory, tree.position.checksum)),
        lost: lost.map(|(_, member)| member.name.clone()).collect(),
        done: mode == RecoveryMode::CarryOut,
        witness: survivor.witness.clone(),
    };
    if mode == RecoveryMode::CarryOut {
        let new_members = sole_member_list(config, &survivor);
        store_recovery(directory, &recovered, &new_members)
            .map_err(NodeError::io("record the recovery"))?;
        members::save_founding_file(config, &new_members);
    }
    Ok(recovered)
}

/// The list of members from now on. The others are listed as removed, so that they are refused from the start.
fn sole_member_list(config: &Config, survivor: &Survivor) -> MemberList {
    let own_id = NodeId(config.node.id);
    let mut members = BTreeMap::new();
    let mut removed = BTreeMap::new();
    for (id, Member { name, address }) in survivor.members.clone() {
        if id == own_id {
            members.insert(id, RosterEntry { name, address });
        } else {
            removed.insert(id, name);
        }
    }
    // The index says how new a list is. This one has to be newer than any list in the log.
    let index = survivor.last.map_or(0, |last| last.index.saturating_add(1));
    MemberList { members, voters: [own_id].into(), index: Some(index), removed }
}

/// Tries to connect to the other voters. Returns the names of those that answer, and whether they are a majority
/// without this node. In that case the cluster is not lost, and nothing is to be recovered.
///
/// # Errors
/// This node's certificates cannot be used.
pub async fn probe_voters(
    config: &Config,
    directory: &DataDirectory,
) -> Result<(Vec<String>, bool), NodeError> {
    let roster = Roster::open(config, directory.part(MEMBERS_FILE), members::remembered(config));
    let mesh = make_mesh(config, &roster, &Certificates::read(config)?)?;
    let known = roster.current();
    let others = roster.other_voters(NodeId(config.node.id));
    let started = Instant::now();
    while started.elapsed() < CONNECT_TIMEOUT
        && others.iter().any(|id| mesh.peer_state(*id).is_none())
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let is_up = |id: &NodeId| mesh.peer_state(*id) == Some(PeerEventKind::Up);
    let up: Vec<NodeId> = others.into_iter().filter(is_up).collect();
    let is_majority = known.quorum_set().is_met(|id| up.contains(&id));
    Ok((up.into_iter().map(|id| known.name_of(id)).collect(), is_majority))
}

/// Stores what a recovery changes outside Raft's own files: the state of the backup, a line in the file `recoveries`,
/// and the list of members.
fn store_recovery(
    directory: &DataDirectory,
    recovered: &RecoveryReport,
    new_members: &MemberList,
) -> std::io::Result<()> {
    // The backup may have transactions that only the lost nodes had. Giving up the cluster's *claims*, by which it
    // recognises a backup as its own, lets the survivor continue that backup all the same.
    LegacyMetadata::abandon_claims(directory.path())?;
    let mut line = serde_json::to_vec(recovered)?;
    line.push(b'\n');
    let mut file = File::options().create(true).append(true).open(directory.part("recoveries"))?;
    file.write_all(&line)?;
    file.sync_all()?;
    durable::write(&directory.part(MEMBERS_FILE), &serde_json::to_vec_pretty(new_members)?)
}
