//! The running Raft node: [`RaftNode`] is the API of this crate for the others. The `start` module assembles it, and
//! `proposals`, `reads` and `members` add its methods on those subjects.
//!
//! The log has two kinds of proposals. A `Command` is an operation on the data, such as a SQLite transaction. A
//! `Change` alters the cluster's metadata, such as the *registry* of its nodes and tokens. Both are applied to the
//! replicated [`State`], which has that metadata and the position of each database. The databases themselves are behind
//! the [`Replica`].
//!
//! Other terms used here:
//! - The *mesh* is the set of TLS connections between the nodes.
//! - The *state file* has the `State` as of one entry, and the *committed mark* is the commit index as the log stores
//!   it. A start replays the log from the first to the second.
//! - A *staged file* has the pages of a transaction that is too large for an entry. The entry names it by its hash.
//! - A *fork* is a leader's log that contradicts committed entries, which happens if machines are restored from old
//!   copies.
//! - The *witness* is a third machine without data, whose vote one node of a two-node cluster can borrow.

mod members;
mod proposals;
mod reads;
mod start;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch::Receiver;
use tokio::task::JoinHandle;

use crate::RaftError;
use crate::compaction::Compactor;
use crate::config::{Compaction, RaftConfig};
use crate::group::members::bootstrap;
use crate::group::status::{Leadership, RaftStatus};
use crate::group::view::CoreState;
use crate::group::{status, transfer};
use crate::links::Links;
use crate::log::Log;
use crate::log::staged::{StagedFiles, StagedName};
use crate::membership::Membership;
use crate::network::server::{RaftHandlers, Services};
use crate::replica::{IncomingDatabase, Replica};
use crate::snapshot::database;
use crate::snapshot::messages::DatabaseHeader;
use crate::state_machine::{Raft, SharedMachine};
use crate::transfer_progress::DatabaseTransfer;
use crate::types::Members;
use litefs_py_base::{ClusterVersion, DatabaseName, EntryId, Incarnation, NodeId};
use litefs_py_logic::cluster::{Fingerprint, State};
use litefs_py_mesh::Mesh;
use litefs_py_store::SyncTimer;

/// This node of the Raft group. It keeps the log in agreement with the other nodes, applies the committed entries to the
/// replicated [`State`], and tells the [`Replica`] of each. Clones are the same node.
///
/// Its futures are boxed. The body of an `async fn` is compiled in each crate that awaits it, and with it all the
/// generic code of openraft that it reaches.
///
/// # Life cycle
/// 1. [`Self::start`] opens the state file and the log, and replays the entries that are known to be committed. Other
///    nodes are answered once the mesh has the [`Self::handlers`].
/// 2. A node that may have lost its log is *joining*: it first asks the others, and catches up before it votes
///    ([`Self::may_vote`]). Any other node is a full member at once. With [`RaftConfig::defers_campaigning`], such a
///    member neither founds a group nor campaigns until [`Self::allow_campaigning`] is called.
/// 3. It follows or leads, as [`Self::leadership`] reports. Tasks of its own hold elections and compact the log.
/// 4. [`Self::stop`] ends Raft and closes the log. Dropping the last clone aborts the tasks.
///
/// It can end earlier in two ways. At a fork it halts, also over restarts ([`Self::halted`]). When the disk fails, it
/// calls [`RaftConfig::on_fatal`], and the process has to end.
///
/// # Invariants
/// - Entries are applied in the order of the log, and only when this node has synced them. So no database gets ahead of
///   what a restart replays.
/// - The log is purged only of entries that the state file and all databases hold durably, so a crash loses none.
/// - A submitted command enters the log in the given term or never, so it cannot appear after its writer was told that it
///   failed. Only [`Replica::applied`] tells its outcome.
/// - An entry counts as synced only with the staged file that it names, so no node has an entry without its pages.
/// - [`Self::read_index`] asks a quorum and trusts no clock, so a replaced leader confirms no stale read.
/// - An entry that is known to be committed is never replaced. The node halts instead.
#[derive(Clone)]
pub struct RaftNode {
    pub(crate) inner: Arc<Inner>,
}

/// The parts that all clones of a [`RaftNode`] share. Dropping it aborts the node's tasks.
pub(crate) struct Inner {
    pub id: NodeId,
    pub raft: Raft,
    pub log: Log,
    /// The state machine, which has the replicated [`State`].
    machine: Arc<SharedMachine>,
    /// The connections to the other nodes.
    pub links: Arc<dyn Links>,
    /// The parts that also answer the other nodes.
    pub services: Arc<Services>,
    staged: Arc<dyn StagedFiles>,
    /// Makes the state durable, and purges the log.
    compactor: Arc<Compactor>,
    /// The members with which [`RaftNode::allow_campaigning`] will found the group, if it has a group to found.
    first_members: Mutex<Option<Members>>,
    /// Whether this process has started without a log and without a state file.
    began_empty: bool,
    leadership: Receiver<Leadership>,
    membership: Receiver<Membership>,
    /// Set before a deliberate stop, so that the tasks do not report the end of Raft as a failure.
    stopping: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stopping.store(true, Ordering::SeqCst);
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl RaftNode {
    /// Starts the node. When this returns, all entries that the node knew to be committed are applied again, so `replica`
    /// has been told of each one since the state file.
    ///
    /// The node answers others as soon as the mesh has its [`RaftNode::handlers`].
    ///
    /// # Errors
    /// The directory cannot be used, its content is damaged, or the node has halted.
    pub fn start(
        config: RaftConfig,
        mesh: Mesh,
        replica: Arc<dyn Replica>,
        staged: Arc<dyn StagedFiles>,
    ) -> BoxFuture<'static, Result<RaftNode, RaftError>> {
        Self::start_with(config, Arc::new(mesh), replica, staged)
    }

    /// Like [`RaftNode::start`], but over any network.
    ///
    /// # Errors
    /// The directory cannot be used, its content is damaged, or the node has halted.
    pub fn start_with(
        config: RaftConfig,
        links: Arc<dyn Links>,
        replica: Arc<dyn Replica>,
        staged: Arc<dyn StagedFiles>,
    ) -> BoxFuture<'static, Result<RaftNode, RaftError>> {
        Box::pin(Self::assemble(config, links, replica, staged))
    }

    /// Whether this node can decide alone: it is the only voter, or would found a group of its own.
    ///
    /// # Errors
    /// Raft has stopped.
    pub fn is_alone(&self) -> BoxFuture<'_, Result<bool, RaftError>> {
        Box::pin(async move {
            let voters = CoreState::read(&self.inner.raft).await?.voting_nodes();
            let first_members = self.inner.first_members.lock();
            let founds_alone = first_members.as_ref().is_some_and(|members| members.len() == 1);
            Ok(voters == [self.inner.id].into() || (voters.is_empty() && founds_alone))
        })
    }

    /// Allows a node that was started with [`RaftConfig::defers_campaigning`] to found its group and to campaign.
    ///
    /// # Errors
    /// Raft has stopped.
    pub fn allow_campaigning(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            // A joining node enables its elections by itself, once it has caught up.
            if !self.inner.services.participation.is_full_member() {
                return Ok(());
            }
            let raft = &self.inner.raft;
            let is_alone = self.is_alone().await?;
            let first_members = self.inner.first_members.lock().take();
            let founds_group = first_members.is_some();
            if let Some(members) = first_members {
                bootstrap(raft, members).await?;
            }
            // There are two election timers to enable: openraft's, and this crate's faster one.
            raft.runtime_config().elect(true);
            self.inner.services.elections.allow_campaigning();
            if is_alone && !founds_group {
                // No other node can be the leader, so the only voter need not wait for an election timeout.
                let with_pre_vote = false;
                raft.trigger().elect(with_pre_vote).await.map_err(stopped)?;
            }
            Ok(())
        })
    }

    /// Whether this node takes part in elections. It does not while it recovers from the loss of its log, or after a
    /// halt.
    pub fn may_vote(&self) -> bool {
        self.inner.services.participation.is_full_member()
    }

    /// Whether a leader has reported a committed entry to this process that the log here lacks. This node then votes
    /// only for candidates that have that entry.
    pub fn lacks_committed(&self) -> bool {
        self.inner.services.participation.lacks_committed(self.inner.log.last())
    }

    /// Watches for a halt at a fork. The value is `None` until this node halts, and then the message for the operator. A
    /// halted node takes no part in the group, and the caller has to stop serving.
    pub fn halted(&self) -> Receiver<Option<String>> {
        self.inner.services.halt_file.message()
    }

    /// On the leader: the members that it has told to halt, because they have committed entries that the leader lacks.
    pub fn halted_peers(&self) -> Vec<NodeId> {
        let forked = self.inner.services.fork_detector.forked().into_iter();
        forked.filter(|node| self.inner.membership.borrow().members.contains_key(node)).collect()
    }

    /// The handlers for calls and streams of other nodes.
    pub fn handlers(&self) -> RaftHandlers {
        RaftHandlers { services: Arc::clone(&self.inner.services) }
    }

    /// The leader, as far as this node knows.
    pub fn leadership(&self) -> Receiver<Leadership> {
        self.inner.leadership.clone()
    }

    /// How long ago this leader sent the latest heartbeat that a quorum has answered, or `None` if it does not lead or
    /// no quorum has answered yet. A leader that lost its quorum still calls itself leader, so health checks need this.
    pub fn acknowledged_heartbeat_age(&self) -> Option<Duration> {
        status::quorum_age(&self.inner.raft)
    }

    /// Watches the last entry that was applied to the state. The databases may not show it yet, which only the
    /// [`Replica`] knows. So a read that waited only for this could be stale.
    pub fn applied(&self) -> Receiver<Option<EntryId>> {
        self.inner.machine.applied()
    }

    /// The replicated state as it is now. The copy is cheap.
    pub fn state(&self) -> Arc<State> {
        self.inner.machine.current_state().state
    }

    /// Notifies when a `Change` or a snapshot may have changed [`Self::state`]. Transactions cause no notification.
    pub fn metadata_changes(&self) -> Receiver<()> {
        self.inner.machine.changes.subscribe()
    }

    /// The cluster's version, which is raised once all members run a release that supports it.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.inner.machine.version()
    }

    /// Whether this process, which leads `term`, is the very first leader of the cluster.
    ///
    /// Entry 0 of a log has the first members, and entry 1 is written by the first leader. So entry 1 must be of `term`.
    /// That alone is not enough, because a leader may keep its term across a restart. So this process must also have
    /// started without a log.
    pub fn is_first_leader(&self, term: u64) -> bool {
        self.inner.began_empty && self.inner.log.id_at(1).is_some_and(|entry| entry.term == term)
    }

    /// The last applied entry with a digest of the databases at that entry, for another node's [`Self::agrees_with`].
    pub fn fingerprint(&self) -> Fingerprint {
        self.inner.machine.digests.lock().fingerprint()
    }

    /// Whether another node's data is what this one had at the same entry, or `None` if this node cannot tell.
    pub fn agrees_with(&self, theirs: Fingerprint) -> Option<bool> {
        self.inner.machine.digests.lock().agrees_with(theirs)
    }

    /// Hands leadership over to another voter. Waits until that voter has all entries, and then
    /// until another node leads.
    ///
    /// # Errors
    /// This node does not lead, or the other one does not catch up or take over in time. Then this
    /// node continues to lead, or campaigns again.
    pub fn transfer_leadership(&self, to: NodeId) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            if !self.inner.leadership.borrow().is_leader {
                return Err(RaftError::NotLeader);
            }
            if to == self.inner.id {
                return Ok(());
            }
            let timers = &self.inner.services.elections.timers;
            transfer::transfer_leadership(&self.inner.raft, timers, self.inner.id, to).await
        })
    }

    /// Notes that the process of a node is known to be dead. If it was the leader, this node campaigns at once, without
    /// waiting for missed heartbeats. A broken connection alone does not prove that a process is dead.
    pub fn peer_died(&self, node: NodeId) {
        self.inner.services.witness.note_death(node);
        if self.leader() == Some(node) {
            self.inner.services.elections.note_dead_leader(node);
        }
    }

    /// Notes that a node can be reached again, so that openraft sends it at once what it lacks.
    pub fn peer_came_back(&self, node: NodeId) {
        // A node that has halted at a fork cannot come back with the same log, so it leaves `halted_peers`.
        self.inner.services.fork_detector.forget_fork_of(node);
        let raft = self.inner.raft.clone();
        tokio::spawn(async move { raft.trigger().reset_backoff([node.0]).await });
    }

    /// The members according to Raft, committed or not, and which of them vote.
    pub fn membership(&self) -> Receiver<Membership> {
        self.inner.membership.clone()
    }

    /// Blocks until the committed mark of the log is durable, at least up to the entries that were applied when this
    /// was called. It must be called before any of them is written into a database file, or that file could be ahead of
    /// what a restart replays.
    ///
    /// # Errors
    /// The disk failed; the node stops.
    pub fn sync_committed(&self) -> std::io::Result<()> {
        self.inner.machine.sync_committed()
    }

    /// Makes the state and the databases durable, and then purges old entries of the log, which they no longer need. The
    /// node also does this by itself when the log has grown.
    ///
    /// # Errors
    /// The disk failed; the node stops.
    pub fn compact(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(self.inner.compactor.compact())
    }

    /// Changes the limits of the log from now on.
    pub fn set_compaction(&self, bounds: Compaction) {
        self.inner.compactor.set_bounds(bounds);
    }

    /// Fetches a staged file from another node, unless this node has it. That must happen before a proposal names the
    /// file, or the entry would lack its pages.
    ///
    /// # Errors
    /// The other node cannot be reached or does not have the file, or the disk is full.
    pub fn fetch_staged(
        &self,
        from: NodeId,
        name: StagedName,
    ) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            if self.inner.staged.confirm_and_retain(name.sha256, name.len) {
                return Ok(());
            }
            let fetched = self.inner.services.staged.fetch(from.0, vec![name]).await;
            fetched.map_err(|error| RaftError::Peer { node: from, why: error.to_string() })
        })
    }

    /// Fetches a database from another node, as of the entry `at_least` or a later one, to replace a damaged local copy.
    /// `incarnation` tells the database from earlier ones of the same name.
    ///
    /// # Errors
    /// The other node cannot be reached, or cannot send the database.
    pub fn fetch_database(
        &self,
        from: NodeId,
        name: DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> BoxFuture<'_, Result<IncomingDatabase, RaftError>> {
        Box::pin(async move {
            let wanted = DatabaseHeader { name, incarnation, index: at_least };
            let inbox = &self.inner.services.inbox;
            let fetched = database::fetch(&*self.inner.links, inbox, from.0, wanted).await;
            fetched.map_err(|error| RaftError::Peer { node: from, why: error.to_string() })
        })
    }

    /// The databases that are being sent to this node, or by it.
    pub fn transfers(&self) -> Vec<DatabaseTransfer> {
        self.inner.services.inbox.transfers.report()
    }

    /// The nodes whose snapshots keep failing, and why. A follower knows only of itself.
    pub fn snapshot_failures(&self) -> Vec<(NodeId, String)> {
        let failures = self.inner.services.inbox.transfers.failures().into_iter();
        // A failure without a node is this node's own.
        failures.map(|(node, why)| (node.map_or(self.inner.id, NodeId), why)).collect()
    }

    /// When the leader last reported its commit index to this node, and that index. This node may not have all entries
    /// up to there.
    pub fn leader_committed(&self) -> Option<(std::time::Instant, u64)> {
        self.inner.services.health.committed()
    }

    /// Why this node could not accept entries or a snapshot, if that has happened lately.
    pub fn replication_failure(&self) -> Option<String> {
        self.inner.services.health.failure()
    }

    /// How long the syncs of the log take.
    pub fn sync_timer(&self) -> &SyncTimer {
        self.inner.log.sync_timer()
    }

    /// The state of the group as this node sees it at the moment.
    pub fn status(&self) -> RaftStatus {
        status::status(&self.inner.raft, self.inner.log.bytes())
    }

    /// Stops the node. Everything that was acknowledged is on the disk then, and nothing more is
    /// answered.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.stopping.store(true, Ordering::SeqCst);
            if let Err(error) = self.inner.raft.shutdown().await {
                tracing::warn!(%error, "Raft did not stop cleanly");
            }
            let log = self.inner.log.clone();
            // Waits for the writer thread.
            let closed = tokio::task::spawn_blocking(move || log.close()).await;
            if let Err(error) = closed {
                tracing::warn!(%error, "the Raft log did not stop cleanly");
            }
        })
    }

    fn leader(&self) -> Option<NodeId> {
        self.inner.leadership.borrow().leader
    }
}

#[allow(clippy::needless_pass_by_value)] // for `map_err`
fn stopped(error: impl ToString) -> RaftError {
    RaftError::Stopped(error.to_string())
}
