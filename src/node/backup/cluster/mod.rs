//! What the backup's uploader threads see of the cluster, while this node leads one Raft term.
//!
//! [`BackupCluster`] implements the trait [`Cluster`] of the crate `backup`. Its methods run on those threads, and
//! block. This file answers the uploader's questions:
//!
//! - What is there to back up? `committed` gives the committed version of each database.
//! - May this leader continue where the previous one stopped? `versions_at_election` says so.
//! - What time is it? `now_ms` gives the time on which `compare_clocks` has found a quorum to agree.
//! - Does this node still lead, and is the backup this cluster's own? `confirm_and_read_claims` gives the *claims*,
//!   the random numbers with which this cluster's leaders have marked their backup.
//!
//! The longer jobs have modules of their own:
//!
//! - [`pause`] briefly holds all commits back, for a consistent restore point.
//! - [`reader`] reads the pages of one database.
//! - [`blocks`] lists and reads the content of large files.
//!
//! Ordinary files are stored in the *tree*, an internal SQLite database that is backed up like any other. A change of
//! a file can enter the Raft log as a *record*, and is only later written (*folded*) into the tree. Until then a backup
//! of the tree lacks that change, so it is complete only up to the log entry before the first unfolded record.

mod blocks;
mod pause;
mod reader;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::timeout;

use self::reader::DatabaseReader;
use super::messages::{ANSWER_TIMEOUT, PeerError};
use crate::health::HealthView;
use crate::leader_metadata::LeaderMetadata;
use crate::parts::NodeContext;
use crate::safety::Clock;
use litefs_py_backup::{
    BackupClaim, BackupClaims, BackupError, BlockList, ChangeTracker, Cluster, CommittedVersions,
    DatabaseVersion, PauseGuard, agreed_offset_ms,
};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::{DatabaseName, QuorumSet};
use litefs_py_blocks::{Block, Content};
use litefs_py_commit::peers::Group;
use litefs_py_files::{Files, TreeCopy};
use litefs_py_logic::cluster::{DatabaseState, State};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const CONTACT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The node as the source of a backup, for one term of its leadership.
#[derive(Clone)]
pub struct BackupCluster {
    context: Arc<NodeContext>,
    health: Arc<HealthView>,
    /// The values that a leader keeps in the Raft log for its successors, among them the backup's claims.
    leader_metadata: LeaderMetadata,
    /// The term that this node leads, or 0 in the template from which [`Self::in_term`] makes copies.
    term: u64,
    /// The replicated state at the time when this node began to lead that term.
    state_at_election: Arc<State>,
    /// The term in which a leader first answered this process.
    first_contact_term: Arc<OnceLock<u64>>,
    runtime: Handle,
    time: Arc<Mutex<AgreedTime>>,
}

/// The time that the clocks of a quorum agreed on. It advances monotonically, so setting the system clock does not
/// affect it.
#[derive(Clone, Copy)]
struct AgreedTime {
    unix_ms: i64,
    measured: Instant,
}

impl AgreedTime {
    fn new(unix_ms: i64) -> Self {
        Self { unix_ms, measured: Instant::now() }
    }
}

impl BackupCluster {
    /// Creates the template for [`Self::in_term`].
    pub fn new(
        context: &Arc<NodeContext>,
        health: &Arc<HealthView>,
        leader_metadata: &LeaderMetadata,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            health: Arc::clone(health),
            leader_metadata: leader_metadata.clone(),
            term: 0,
            state_at_election: Arc::default(),
            first_contact_term: Arc::default(),
            runtime: Handle::current(),
            time: Arc::new(Mutex::new(AgreedTime::new(0))),
        }
    }

    /// Returns a copy for a term that this node leads, and whose first entry it has applied.
    pub fn in_term(&self, term: u64) -> Arc<Self> {
        let time = Arc::new(Mutex::new(AgreedTime::new(signed_unix_ms())));
        Arc::new(Self { term, time, state_at_election: self.context.raft.state(), ..self.clone() })
    }

    /// Waits until a leader has answered this process once, and notes the term for [`Cluster::versions_at_election`].
    /// The leader that Raft names after a start proves no contact, because that name comes from the stored vote.
    pub async fn until_first_leader_contact(&self) {
        while self.first_contact_term.get().is_none() {
            if self.context.databases.visibility().until_applied(ANSWER_TIMEOUT).await.is_ok() {
                self.first_contact_term
                    .get_or_init(|| self.context.group.leadership().borrow().term);
            } else {
                tokio::time::sleep(CONTACT_RETRY_DELAY).await;
            }
        }
    }

    /// Returns the service for ordinary files. It is missing until the node has mounted, and the backup retries then.
    fn file_service(&self) -> Result<&Arc<Files>, BackupError> {
        self.context.files.get().ok_or_else(tree_is_busy)
    }

    /// Returns the replicated state, and the index of the first log entry whose records are not folded into the tree
    /// yet. That index is `None` if the tree has all records.
    fn state_and_first_unfolded(&self) -> (Arc<State>, Option<u64>) {
        if let Some(files) = self.context.files.get() {
            return files.first_unfolded(|| self.context.raft.state());
        }
        // Before the mount, all records that the state still keeps count as unfolded. A batch has those of one entry.
        let state = self.context.raft.state();
        let index = state.batches().next().map(|batch| batch.index);
        (state, index)
    }

    /// Runs a task on the node's runtime, and blocks until it ends. It fails if the runtime shuts down first. The backup
    /// treats each failure as a missing quorum.
    fn block_on<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, PeerError>> + Send + 'static,
    ) -> Result<T, BackupError> {
        let joined = futures::executor::block_on(self.runtime.spawn(task));
        let outcome = joined.unwrap_or(Err(PeerError::Stopping));
        outcome.map_err(|error| BackupError::NoQuorum(error.to_string()))
    }
}

impl Cluster for BackupCluster {
    fn name(&self) -> String {
        self.context.config.cluster.clone()
    }

    fn addresses(&self) -> Vec<String> {
        let member_list = self.context.peers.member_list();
        member_list.members.values().map(|member| member.address.clone()).collect()
    }

    fn is_listening(&self, address: &str) -> bool {
        let address = address.to_owned();
        let connect = async {
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            Ok(matches!(connected, Ok(Ok(_))))
        };
        self.block_on(connect).unwrap_or(false)
    }

    fn pause(&self) -> PauseGuard {
        self.pause_commits()
    }

    fn index(&self) -> u64 {
        self.context.raft.state().applied().index
    }

    /// Returns the committed version of each database that has pages, and the log index up to which they are complete.
    /// While records are not folded, that is the index before the first of them.
    fn committed(&self) -> CommittedVersions {
        let (state, unfolded_index) = self.state_and_first_unfolded();
        let index = unfolded_index.map_or(state.applied().index, |index| index - 1);
        CommittedVersions {
            index,
            databases: versions_in(&state),
            tree_is_behind_log: unfolded_index.is_some(),
        }
    }

    /// Returns the databases' versions at this node's election. `term` is that of the earlier leader whose backup this
    /// one wants to continue. That leader has uploaded no later versions than these.
    ///
    /// Returns `None` unless this process was in contact with a leader in that term or before. A cluster that was
    /// started from copied disks has had no such contact, and must not add its own history to the original's backup.
    fn versions_at_election(&self, term: u64) -> Option<BTreeMap<DatabaseName, DatabaseVersion>> {
        let terms_with_contact = *self.first_contact_term.get()?..self.term;
        terms_with_contact.contains(&term).then(|| versions_in(&self.state_at_election))
    }

    fn now_ms(&self) -> i64 {
        let time = *self.time.lock();
        time.unix_ms + time.measured.elapsed().as_millis() as i64
    }

    /// Adopts the time on which a quorum of the voters agrees. A witness, which votes but stores no data, counts as
    /// one.
    fn compare_clocks(&self) -> Result<(), BackupError> {
        let member_list = self.context.peers.member_list();
        let others = member_list.voters.iter().filter(|node| **node != self.context.peers.own_id());
        let witness = self.context.raft.witness_unix_ms().map(Clock::at);
        let clocks = others.filter_map(|node| self.health.member(*node).clock).chain(witness);
        // How far each of the other clocks is ahead of this node's.
        let others_ms: Vec<_> = clocks.map(Clock::ahead_ms).collect();
        let voters = member_list.voters.len() + usize::from(witness.is_some());
        let clocks_with_own = others_ms.len() + 1;
        if clocks_with_own < QuorumSet::size(voters) {
            return Err(BackupError::NoQuorum("too few voters have told their time".to_owned()));
        }
        let offset_ms = agreed_offset_ms(&others_ms, voters).ok_or(BackupError::ClocksApart)?;
        *self.time.lock() = AgreedTime::new(signed_unix_ms() + offset_ms);
        Ok(())
    }

    /// Confirms with a quorum that this node still leads its term, and returns the claims of this cluster's leaders.
    ///
    /// A *claim* is a random number that a leader puts into the Raft log and then into the backup. By it, a cluster
    /// recognises its own backup.
    fn confirm_and_read_claims(&self) -> Result<BackupClaims, BackupError> {
        let this = self.clone();
        self.block_on(async move {
            let applied = this.context.databases.visibility().until_applied(ANSWER_TIMEOUT).await;
            applied.map_err(|why| PeerError::NotCaughtUp(why.into()))?;
            let leadership = *this.context.group.leadership().borrow();
            // `ready` means that this node leads, and has applied the first entry of its term.
            if !leadership.ready || leadership.term != this.term {
                return Err(PeerError::NotLeading);
            }
            Ok(this.leader_metadata.claims().await?)
        })
    }

    fn new_claim(&self) -> Result<BackupClaim, BackupError> {
        let claim = BackupClaim { term: self.term, random: rand::random() };
        self.store_claims(BackupClaims::from_claim(claim)).map(|()| claim)
    }

    fn store_claims(&self, claims: BackupClaims) -> Result<(), BackupError> {
        let this = self.clone();
        self.block_on(async move { Ok(this.leader_metadata.add_claims(this.term, claims).await?) })
    }

    fn watch(&self, name: &DatabaseName) -> Result<Box<dyn ChangeTracker>, BackupError> {
        let files = if name.is_tree() { Some(Arc::clone(self.file_service()?)) } else { None };
        Ok(Box::new(DatabaseReader::open(&self.context, self.term, name, files)?))
    }

    fn list_blocks(
        &self,
        published_after: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        self.list_and_pin_blocks(published_after, read_at)
    }

    fn read_block(&self, block: &Block) -> Result<Option<Content>, BackupError> {
        self.fetch_block(block)
    }

    fn blocks_of(&self, tree: &Path) -> std::io::Result<Vec<(i64, Block)>> {
        TreeCopy::used_blocks(tree)
    }
}

/// Returns the version of each database that has pages.
fn versions_in(state: &State) -> BTreeMap<DatabaseName, DatabaseVersion> {
    let with_pages = state.databases().filter(|(_, database)| database.pages > 0);
    let versions = with_pages.map(|(name, database)| {
        let DatabaseState { incarnation, position, page_size, pages, .. } = *database;
        (name.clone(), DatabaseVersion { incarnation, position, page_size, pages })
    });
    versions.collect()
}

/// Returns the error after which the backup tries the tree again later.
fn tree_is_busy() -> BackupError {
    BackupError::Busy(DatabaseName::tree())
}
