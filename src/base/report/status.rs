//! The status of a node and of its cluster, as the API reports it at `/status` and `litefs-py status` prints it.
//!
//! [`Status`] is the whole report, and the other types are its parts. Their doc comments are the text of the API's
//! reference, so notes for developers on them are plain comments. They use these terms:
//!
//! - The *primary* is the Raft leader, and a *replica* any other node.
//! - A *witness* stores no data. It lends its vote to one of two nodes, which can then commit without the other.
//! - The *tree* is the internal database that stores the mount's directories and small files. The content of large
//!   files is kept beside it, in *blocks*. Writes to a file are *unpublished* until a quorum has them.
//! - A *snapshot* is the transfer of a whole database to a node that is too far behind to catch up from the Raft log.
//! - An ordinary file on the mount is converted into a replicated database when SQLite opens it ([`WorkStage`]).

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::applications::ApplicationStatus;
use super::backup::BackupStatus;
use super::problem::{ProblemKind, SafetyLevel, SafetyProblem};
use super::safety::{DataDifference, Safety};
use super::size;
use crate::{ClusterVersion, DatabaseName, NodeId};

/// A node's role, as health checks show it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Primary,
    Replica,
}

/// A node's role in its Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    Leader,
    Follower,
    Candidate,
    Learner,
}

/// The status of this node, and of the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub cluster: String,
    pub id: NodeId,
    pub name: String,
    /// The version of the program.
    pub version: String,
    /// New features work once it has been raised, and from then on no member can go back to the release before.
    // This is the version of the formats and features that all members use. It stays at the old release's value during a
    // rolling upgrade, and is raised when that is complete.
    #[serde(default)]
    pub cluster_version: ClusterVersion,
    /// What an unfinished upgrade waits for, and which members are refused as too old. Each is a sentence.
    #[serde(default)]
    pub unfinished_upgrade: Vec<String>,
    pub uptime_seconds: u64,
    pub role: Role,
    pub raft_role: RaftRole,
    pub term: u64,
    /// The leader's name, if there is one.
    pub leader: Option<String>,
    pub quorum: Quorum,
    pub applied_index: u64,
    pub committed_index: u64,
    /// How stale this node's data may be. It is 0 on the leader, and null without a leader.
    pub lag_ms: Option<u64>,
    /// Whether applications can read the databases. Reading needs no quorum (readers-go-on).
    // The label in parentheses names the guarantee that a lost quorum does not stop readers.
    pub serving: bool,
    /// The reasons why this node is not ready for requests, if any. They never name a database, because health checks
    /// show them to anyone.
    pub not_ready: Vec<String>,
    /// Why the process should be restarted, or null if it works.
    pub stuck: Option<String>,
    /// All members, including this node, sorted by id.
    pub members: Vec<MemberStatus>,
    /// Transactions of this node's applications that got the error EIO although they may have been committed
    /// (*indeterminate*). The list has the last 100 at most, oldest first.
    pub indeterminate: Vec<Indeterminate>,
    /// Databases that are being sent from or to this node.
    #[serde(default)]
    pub snapshots: Vec<SnapshotProgress>,
    /// What this node is doing to large databases.
    #[serde(default)]
    pub work: Vec<WorkProgress>,
    /// The targets of the backup.
    #[serde(default)]
    pub backups: Vec<BackupStatus>,
    /// Files whose newest content only this node has, because a close, a sync or a writeback failed.
    #[serde(default)]
    pub unpublished_files: Vec<String>,
    /// The age of the oldest write to a file that only this node has; 0 if there is none.
    #[serde(default)]
    pub unpublished_age_ms: u64,
    /// The content of large files.
    #[serde(default)]
    pub blocks: BlockStatus,
    /// The state of the webhooks. Only the leader reports it.
    #[serde(default)]
    pub webhooks: Vec<WebhookStatus>,
    /// Settings that have to be equal on all nodes, and are not.
    #[serde(default)]
    pub config_differences: Vec<ConfigDifference>,
    /// Nodes whose databases differ although they have applied the same entries of the log.
    #[serde(default)]
    pub data_differences: Vec<DataDifference>,
    /// The nodes whose last snapshot failed. The leader reports all of them, and a follower only itself.
    #[serde(default)]
    pub catch_up_failures: Vec<CatchUpFailure>,
    /// The applications that `litefs-py run` has registered, sorted by name.
    #[serde(default)]
    pub applications: Vec<ApplicationStatus>,
    /// The nodes that an operator has drained. They run only applications that no other node can take.
    // Draining moves the applications and the leadership off a machine, for maintenance.
    #[serde(default)]
    pub drained: Vec<String>,
    /// The witness, if one was added.
    #[serde(default)]
    pub witness: Option<WitnessStatus>,
    /// Whether the cluster is safe, according to what the members reported in the last few seconds.
    #[serde(default)]
    pub safety: Safety,
}

/// The witness, as this node saw it in the last few seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts of a report")]
pub struct WitnessStatus {
    pub address: String,
    /// It votes only while exactly two nodes do.
    // That is, the witness has a vote only in a cluster with exactly two voting nodes.
    pub votes: bool,
    pub reachable: bool,
    /// The node that has borrowed the witness's vote. The other one cannot take over until it is returned.
    pub holder: Option<String>,
    /// This node commits without its partner.
    pub works_alone: bool,
    /// Why this node could not borrow the vote, even if nobody held it.
    pub problem: Option<String>,
    /// A danger that does not keep this node from borrowing the vote: a clone is running.
    // A clone is a second process with the identity of one of the nodes, started from a copy of that node's machine.
    #[serde(default)]
    pub warning: Option<String>,
    /// Some acknowledged data is on only one of the two nodes, or may be.
    pub has_one_copy: bool,
}

/// The blocks, which hold the content of large files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BlockStatus {
    /// The format of the tree. It is 0 if there is no tree.
    pub format: u32,
    /// The size of all blocks, including those of files that were removed in the last two minutes.
    pub bytes: u64,
    /// The size of the blocks that this node does not have.
    pub missing_bytes: u64,
    /// The size of the blocks that neither a quorum of the nodes nor the backup has.
    pub lost_bytes: u64,
    /// The size of the blocks that only a node or a backup target that does not answer may have.
    #[serde(default)]
    pub unreachable_bytes: u64,
    /// The paths of up to ten files with lost or unreachable blocks. The node's log names all of them.
    #[serde(default)]
    pub unreadable_files: Vec<String>,
    /// The largest number of bytes that any member is missing. A member that has not reported counts as missing all blocks.
    pub under_replicated_bytes: u64,
    /// The number of missing bytes of each member that does not have all blocks.
    pub missing_bytes_by_member: BTreeMap<String, u64>,
}

impl BlockStatus {
    /// The largest number of paths in `unreadable_files`.
    pub const FILES_MAX: usize = 10;

    /// Says which files cannot be read and what to do, if any block is lost or unreachable.
    pub fn unreadable(&self) -> Option<SafetyProblem> {
        let file_list = match self.unreadable_files.len() {
            0 => " (the log names the files)".to_owned(),
            Self::FILES_MAX.. => {
                format!(": {} (the log names all)", self.unreadable_files.join(", "))
            }
            _ => format!(": {}", self.unreadable_files.join(", ")),
        };
        let problem = |bytes, why| {
            let text = format!("{} in large files {why}{file_list}", size(bytes));
            SafetyProblem::new(ProblemKind::FilesUnreadable, "", text)
        };
        match (self.lost_bytes, self.unreachable_bytes) {
            (0, 0) => None,
            (0, bytes) => {
                Some(problem(bytes, "are neither on a node that answers nor in a backup that does"))
            }
            (bytes, _) => Some(problem(bytes, "are lost").with_level(SafetyLevel::Failing).with_next_step(
                "replace or remove those files, or let a former member that has them join again",
            )),
        }
    }
}

/// A setting that differs between the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigDifference {
    pub key: String,
    /// The nodes whose value differs from the most common one.
    pub nodes: Vec<String>,
}

impl ConfigDifference {
    /// Describes the difference for the operator, with advice that depends on the setting.
    pub fn problem(&self) -> SafetyProblem {
        let problem = |kind| SafetyProblem::new(kind, &self.key, self.to_string());
        match self.key.as_str() {
            // `config set` cannot change this setting on a running node, so the default advice does not apply.
            "mount.files" => problem(ProblemKind::SettingsDiffer)
                .with_next_step("correct the configuration there, and restart the node"),
            key if key.starts_with("backup") => problem(ProblemKind::BackupSettingsDiffer),
            _ => problem(ProblemKind::SettingsDiffer),
        }
    }
}

impl std::fmt::Display for ConfigDifference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} differs on {}", self.key, self.nodes.join(" and "))
    }
}

/// Why a node cannot catch up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CatchUpFailure {
    pub node: String,
    pub why: String,
}

/// A webhook, as the leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WebhookStatus {
    pub url: String,
    /// How long the leader has been trying to deliver the next events, or 0 if none are waiting.
    pub behind_ms: u64,
    /// Why the last attempt failed, or null if it succeeded.
    pub failure: Option<String>,
}

/// A database that is being sent from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SnapshotProgress {
    pub database: DatabaseName,
    /// The other node's name.
    pub node: String,
    pub stage: SnapshotStage,
    /// The size of the database in bytes.
    pub bytes: u64,
    /// How many of these bytes the receiver has.
    pub done: u64,
    /// How many bytes the receiver had before the transfer, and which were therefore not sent.
    pub there_before: u64,
    /// Milliseconds since the transfer began.
    pub running_ms: u64,
}

/// The stage of the transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotStage {
    /// The receiver checks which pages it has already.
    Comparing,
    Sending,
    Receiving,
    /// All pages have arrived, and are being installed.
    Installing,
}

/// The conversion of a file into a database, an import, or a large transaction that this node applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WorkProgress {
    pub database: DatabaseName,
    pub stage: WorkStage,
    /// The bytes that this stage has to get through.
    pub bytes: u64,
    /// How many of them are done.
    pub done: u64,
    /// Milliseconds since this stage began.
    pub running_ms: u64,
}

/// The first three stages make a database of a file, on one node. Every node goes through the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum WorkStage {
    /// An ordinary file is read.
    Reading,
    /// Its pages are compressed into one transaction.
    Packing,
    /// That is sent to the other nodes.
    Sending,
    /// A committed transaction is decompressed and checked.
    Unpacking,
    /// Its pages are written into the database file.
    Writing,
}

impl WorkStage {
    /// Whether the node lags behind its leader meanwhile.
    pub fn is_applying(self) -> bool {
        matches!(self, Self::Unpacking | Self::Writing)
    }
}

impl std::fmt::Display for WorkProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = match self.stage {
            WorkStage::Reading => "is becoming a database: reading",
            WorkStage::Packing => "is becoming a database: packing",
            WorkStage::Sending => "is becoming a database: sending",
            WorkStage::Unpacking => "gets a large transaction: unpacking",
            WorkStage::Writing => "gets a large transaction: writing",
        };
        let share = u128::from(self.done) * 100 / u128::from(self.bytes.max(1));
        let [done, bytes] = [self.done, self.bytes].map(size);
        write!(f, "{} {what}, {done} of {bytes} ({share} %)", self.database)
    }
}

/// A COMMIT that got an error although the transaction was, or may have been, committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Indeterminate {
    /// The transaction's id in the Raft log, made of node, boot and sequence number.
    pub transaction: String,
    pub database: DatabaseName,
    /// When it got the error: milliseconds since 1970.
    pub answered_ms: i64,
    pub outcome: Outcome,
}

/// The outcome of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The Raft log has not decided the outcome yet.
    Open,
    Committed,
    Refused,
}

/// Whether a quorum of the voters is reachable. A leader knows this from its followers, and a follower from its leader.
/// A leader without a quorum still calls itself leader, so health checks use this instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Quorum {
    pub ok: bool,
    /// Milliseconds since a quorum last answered, or null if none ever has.
    pub age_ms: Option<u64>,
}

/// A member, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MemberStatus {
    pub id: NodeId,
    pub name: String,
    pub address: String,
    pub role: MemberRole,
    /// Whether this node has a connection to it.
    pub reachable: bool,
    /// The last log entry that the member has. Only the leader reports it.
    pub matched: Option<u64>,
    /// How many log entries the member does not have yet. Only the leader reports it.
    pub lag: Option<u64>,
    /// Its promotion, demotion or removal, if one was accepted and is not done yet.
    pub waiting: Option<super::members::WaitingChange>,
    /// The round trip from this node to the member, or null if it is unknown.
    pub round_trip_ms: Option<u64>,
    /// What the member has reported about its disk in the last seconds, or null if it has not.
    pub disk: Option<DiskCondition>,
}

/// The condition of the disk that holds a node's data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DiskCondition {
    /// How long a sync takes, or how long the present one has been waiting.
    pub sync_ms: u64,
    /// Why the node is unfit: its disk is slow, fails or lacks room, or its mount does not answer. It is null if the node
    /// is fit.
    pub fault: Option<String>,
}

impl DiskCondition {
    /// Whether the disk is too slow for an application.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.sync_ms >= 1000
    }

    /// Whether the disk is so slow that the node does no useful work.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.sync_ms >= 3000
    }
}

/// A member's role. `voter` means a voter that is not the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    Leader,
    Voter,
    Learner,
}

impl MemberRole {
    /// The name of the role, as in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            MemberRole::Leader => "leader",
            MemberRole::Voter => "voter",
            MemberRole::Learner => "learner",
        }
    }
}
