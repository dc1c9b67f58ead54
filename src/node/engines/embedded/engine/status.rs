//! Assembles the status of the embedded engine as far as this node knows it by itself, with the reasons why the node is
//! not ready.
//!
//! [`EmbeddedEngine`] is the replication that is built into the daemon, as opposed to LiteFS. Its `context` has the
//! node's core: `raft`, the list of members (`peers`), the `databases`, and the `arbiter`, which hands out their write
//! locks on the leader. Its `services` are the rest, such as health checks and backups. Its `files` are the ordinary
//! files of the mount, and are `None` with LiteFS, which borrows this type for the members and the settings.
//!
//! [`EmbeddedEngine::own_status`] builds the [`Status`] from the methods above it. It lists three kinds of reasons for
//! not being ready: the cluster has no working leader, this node's disk or data are bad, or this node is behind.
//!
//! The status has to come even while the disk hangs. So all that may wait for the disk is collected as [`LocalData`],
//! through `inspect`, which runs on another thread and fails instead of waiting for a hanging disk.

use std::time::Duration;

use super::EmbeddedEngine;
use crate::engines::embedded::lag_watch::{LAG_MAX_MS, describe_lag};
use crate::witness;
use litefs_py_base::engine::{
    CatchUpFailure, DataDifference, MemberRole, MemberStatus, Quorum, RaftRole, Role, Safety,
    SnapshotProgress, SnapshotStage, Status,
};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_config::shared_digests;
use litefs_py_members::RosterEntry;
use litefs_py_raft::{DatabaseTransfer, Stage};

/// A reason for not being ready. A node that has heard of a commit votes for no candidate that lacks it. If a quorum was
/// restored from older disk images, no candidate may have it, and nobody is elected. So the text names the way out.
const LACKS_COMMITTED: &str = "this node has heard of commits that it lacks, and elects only a node that has them; start \
                               such a node, or restart this one if they are lost for good";

/// The parts of the status that need locks whose holders may be waiting for the disk.
#[derive(Default)]
struct LocalData {
    /// The databases that were damaged here, and have to be fetched from another node.
    lost_databases: Vec<DatabaseName>,
    /// The databases whose files have transactions that this node's own log does not have. That can happen after the
    /// cluster was restored from older copies.
    contradicting_databases: Vec<DatabaseName>,
    /// How long the oldest applied entry has been waiting to become visible.
    delay: Duration,
    /// The ordinary files with writes that only this node has so far, and the age of the oldest such write.
    unpublished_files: Vec<String>,
    unpublished_age: Duration,
}

impl LocalData {
    /// Why the node is not ready with these data.
    fn obstacles(&self) -> impl Iterator<Item = String> {
        let is_wrong = !self.contradicting_databases.is_empty();
        let wrong = is_wrong.then(|| "this node has other data than its log says".to_owned());
        let lost = |name| format!("{name} was damaged here and is not fetched yet");
        wrong.into_iter().chain(self.lost_databases.iter().map(lost))
    }
}

impl EmbeddedEngine {
    /// Describes each member. The caller names the leader, because with LiteFS that is its primary and not Raft's
    /// leader.
    pub fn members(&self, leader: Option<NodeId>) -> Vec<MemberStatus> {
        let raft = self.context.raft.status();
        let known = self.context.peers.member_list();
        // Until a new node has a list of members from the log (`known.index`), it uses that of its configuration, in
        // which every member votes. In truth it is a learner until Raft counts it among the voters.
        let own_id = self.context.peers.own_id();
        let is_new = known.index.is_none()
            && !self.context.raft.membership().borrow().voters.contains(&own_id);
        let role = |id: &NodeId| match leader {
            Some(leader) if leader == *id => MemberRole::Leader,
            _ if is_new && *id == own_id => MemberRole::Learner,
            _ if known.voters.contains(id) => MemberRole::Voter,
            _ => MemberRole::Learner,
        };
        known
            .members
            .iter()
            .map(|(id, RosterEntry { name, address })| {
                let progress = raft.peers.get(id);
                let matched = progress.and_then(|progress| progress.matched);
                let health = self.services.health.member(*id);
                MemberStatus {
                    id: *id,
                    name: name.clone(),
                    address: address.clone(),
                    role: role(id),
                    reachable: self.context.peers.is_up(*id),
                    matched: matched.map(|entry| entry.index),
                    lag: progress.map(|progress| progress.lag),
                    waiting: self.context.membership.waiting_change(*id),
                    round_trip_ms: health.round_trip.map(|time| time.as_millis() as u64),
                    disk: health.disk,
                }
            })
            .collect()
    }

    /// Says when this node last had a sign of a quorum, and whether that is recent enough.
    fn quorum(&self) -> Quorum {
        let age = self.context.group.quorum_age();
        Quorum {
            ok: age.is_some_and(|age| age < self.quorum_age_max),
            age_ms: age.map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        }
    }

    /// Collects the [`LocalData`], and closes each database whose file contradicts the log. This may wait for the disk.
    fn local_data(&self) -> LocalData {
        let files = self.files.as_deref();
        LocalData {
            lost_databases: self
                .context
                .databases
                .lost()
                .iter()
                .map(|lost| lost.name.clone())
                .collect(),
            contradicting_databases: self
                .context
                .databases
                .close_databases_of_other_history(&self.context.raft.state()),
            delay: self.context.databases.visibility().longest_lag(),
            unpublished_files: files.map_or_default(|files| files.writeback.unpublished()),
            unpublished_age: files.map_or_default(|files| files.writeback.unpublished_age()),
        }
    }

    /// The progress of the databases that this node is receiving or sending as part of a Raft snapshot.
    fn snapshots(&self) -> Vec<SnapshotProgress> {
        let progress = |transfer: DatabaseTransfer| SnapshotProgress {
            database: transfer.database,
            node: self.name_of(transfer.node),
            stage: match transfer.stage {
                Stage::Comparing => SnapshotStage::Comparing,
                Stage::Sending => SnapshotStage::Sending,
                Stage::Receiving => SnapshotStage::Receiving,
                Stage::Installing => SnapshotStage::Installing,
            },
            bytes: transfer.total,
            done: transfer.done,
            there_before: transfer.present_at_start,
            running_ms: u64::try_from(transfer.elapsed.as_millis()).unwrap_or(u64::MAX),
        };
        self.context.raft.transfers().into_iter().map(progress).collect()
    }

    /// Lists the differences between the members' data. `contradicting` are the databases whose files differ from this
    /// node's own log, and they are added as a difference that names only this node.
    fn data_differences(&self, contradicting: Vec<DatabaseName>) -> Vec<DataDifference> {
        let mut differences = self.services.health.data_differences();
        if !contradicting.is_empty() {
            differences.push(DataDifference::new(vec![self.name.clone()], contradicting));
        }
        differences
    }

    /// Returns the status as far as this node knows it by itself. The caller adds what the other members report.
    pub fn own_status(&self) -> Status {
        let raft = self.context.raft.status();
        let quorum = self.quorum();
        let stopping = self.context.tasks.is_stopping();
        let leading = raft.leader == Some(self.id);
        // Collect the reasons why this node is not ready. The first ones concern the cluster and its leader.
        let mut not_ready = Vec::new();
        if stopping {
            not_ready.push("the node is stopping".to_owned());
        }
        // The members may not agree yet on which engine the cluster uses.
        let dispute = self.context.membership.engine_dispute();
        not_ready.extend(dispute.as_ref().map(|problem| problem.text.clone()));
        if leading && !self.context.arbiter.is_done_collecting_locks() {
            not_ready.push("the new leader asks who holds which write lock".to_owned());
        }
        if raft.leader.is_none() {
            not_ready.push("no leader is known".to_owned());
        } else if leading && !quorum.ok {
            not_ready.push("no quorum answers".to_owned());
        }
        // No quorum has been seen for a while, which may be because this node refuses all candidates.
        if quorum.age_ms.is_some_and(|age| age >= LAG_MAX_MS) && self.context.raft.lacks_committed()
        {
            not_ready.push(LACKS_COMMITTED.to_owned());
        }
        // Then come this node's disk and its data.
        let disk = self.services.health.disk.condition();
        if disk.is_stalled() {
            not_ready.extend(disk.fault);
        }
        let local = self.inspect(Self::local_data).unwrap_or_else(|why| {
            not_ready.push(why.0);
            LocalData::default()
        });
        not_ready.extend(local.obstacles());
        // The last reasons say that this node is behind the others.
        if self.context.databases.is_catching_up() {
            not_ready.push("this node has not caught up since it was started".to_owned());
        }
        let snapshots = self.snapshots();
        let incoming = [SnapshotStage::Receiving, SnapshotStage::Installing];
        if snapshots.iter().any(|snapshot| incoming.contains(&snapshot.stage)) {
            not_ready.push("a snapshot of a database is on its way to this node".to_owned());
        }
        let failures = self.context.raft.snapshot_failures().into_iter();
        let catch_up_failures: Vec<_> =
            failures.map(|(node, why)| CatchUpFailure { node: self.name_of(node), why }).collect();
        if catch_up_failures.iter().any(|failure| failure.node == self.name) {
            not_ready.push("this node cannot catch up; litefs-py status says why".to_owned());
        }
        // Readers see an entry only some time after it is applied, so that delay counts as lag too.
        let lag = self.context.group.lag().map(|lag| lag.max(local.delay));
        let lag_ms = lag.map(|lag| u64::try_from(lag.as_millis()).unwrap_or(u64::MAX));
        if !leading && let Some(behind @ LAG_MAX_MS..) = lag_ms {
            not_ready
                .push(describe_lag(behind, &self.context.databases.shared().long_work.progress()));
        }
        // The members compare digests of the settings that have to be equal on all of them.
        let digests = shared_digests(&self.services.runtime_config.running());
        Status {
            cluster: self.cluster.clone(),
            id: self.id,
            name: self.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_version: self.context.peers.cluster_version(),
            unfinished_upgrade: self.services.upgrade.waits_for(),
            uptime_seconds: self.started.elapsed().as_secs(),
            role: if leading { Role::Primary } else { Role::Replica },
            raft_role: match raft.role {
                litefs_py_raft::Role::Leader => RaftRole::Leader,
                litefs_py_raft::Role::Candidate => RaftRole::Candidate,
                litefs_py_raft::Role::Learner => RaftRole::Learner,
                litefs_py_raft::Role::Follower | litefs_py_raft::Role::Stopped => {
                    RaftRole::Follower
                }
            },
            term: raft.term,
            leader: raft.leader.map(|id| self.name_of(id)),
            quorum,
            applied_index: raft.applied.map_or(0, |entry| entry.index),
            committed_index: raft.committed.map_or(0, |entry| entry.index),
            lag_ms,
            serving: !stopping,
            not_ready,
            stuck: (raft.role == litefs_py_raft::Role::Stopped)
                .then(|| "Raft has stopped".to_owned()),
            members: self.members(raft.leader),
            indeterminate: self.context.databases.shared().proposer.recent_indeterminate(),
            snapshots,
            work: self.context.databases.shared().long_work.progress(),
            backups: self.services.backups.status(),
            unpublished_files: local.unpublished_files,
            unpublished_age_ms: local.unpublished_age.as_millis() as u64,
            blocks: self.files.as_deref().map_or_default(|files| files.fetcher.block_status()),
            webhooks: self.services.webhooks.status(),
            config_differences: self.services.health.config_differences(&digests, raft.leader),
            data_differences: self.data_differences(local.contradicting_databases),
            catch_up_failures,
            applications: self.services.applications.list(),
            drained: self.services.applications.drained(),
            witness: witness::status(&self.context.raft, &self.context.peers),
            safety: Safety { problems: Vec::from_iter(dispute), ..Safety::default() },
        }
    }
}
