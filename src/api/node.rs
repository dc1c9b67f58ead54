//! The traits through which the HTTP API asks the node. The crate `node` implements them, and tests use a fake.
//!
//! - [`Engine`] is the part that replicates the databases. A node either uses its own embedded Raft engine, or manages
//!   an external LiteFS process instead.
//! - [`Console`] provides events, diagnostics and restores, mainly for the web page. It is the same with both engines.
//! - [`Applications`] runs applications, and fails them over between machines.
//!
//! No method waits without a limit, so that every request gets an answer.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::OwnedSemaphorePermit;

use litefs_py_base::DatabaseName;
use litefs_py_base::applications::{
    ApplicationAction, ApplicationError, ApplicationLog, ApplicationStatus, GuardAnswer,
    GuardReport, LogRequest, SettleRequest, Settled,
};
use litefs_py_base::approvals::Approvals;
use litefs_py_base::console::{
    BackupContents, Check, ContentsRequest, EventFilter, EventStart, EventStream, Incident,
    ReportedNode, RestoreNote, RestoreRequest, RestoreStatus, RestoreUnderWay, TestDelivery,
};
use litefs_py_base::engine::{
    BackupRefusal, BackupRequest, BackupStatus, BarrierPassed, BoxedFuture, CheckedDatabase,
    DatabaseStatus, Metrics, Status, StopCheck, Switchover, SwitchoverError, Unavailable,
};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::local_user::{LocalUser, Rights};
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_base::releases::{OperationRequest, OperationStatus, ReleaseHistory};
use litefs_py_base::transfer::Transfers;
use litefs_py_config::{ChangeError, ConfigView};

/// The replication engine of this node.
///
/// Methods that do not return [`BoxedFuture`] answer from memory unless they mention the disk, because health checks call
/// them. Those that take a `timeout` return within it.
///
/// The supertrait [`Transfers`] has the imports and exports of databases.
pub trait Engine: Transfers {
    /// This node's state, and the cluster as it sees it.
    fn status(&self) -> Status;

    /// All databases, sorted by name. This fails while the disk hangs.
    fn databases(&self) -> Result<Vec<DatabaseStatus>, Unavailable>;

    /// What a user may do with the file or the directory at a path of the mount. The empty path is the top directory.
    /// Unlike the others, this call may wait for the disk.
    fn rights(&self, user: &LocalUser, path: &str) -> Rights;

    /// The last changes of the leader, oldest first.
    fn history(&self) -> Vec<LeaderChange>;

    fn metrics(&self) -> Metrics;

    /// The configuration that is in effect.
    fn config(&self) -> ConfigView;

    /// Changes settings while the node runs, by a JSON merge patch. Changes nothing if any part of
    /// it is invalid.
    fn change_config(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>>;

    /// Waits until a new reader on this node sees all that was committed before the call, so that no later read is
    /// stale.
    fn barrier(&self, timeout: Duration) -> BoxedFuture<'_, Result<BarrierPassed, Unavailable>>;

    /// Like [`Self::barrier`], but only `_database` has to be up to date. The default waits for all databases.
    fn barrier_of(
        &self,
        _database: DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move { self.barrier(timeout).await.map(drop) })
    }

    /// Hands the leadership over to the node `to`, or without one to the node with the most log entries. `interface`
    /// says how the request arrived, such as "the Unix socket", and is recorded in the history.
    fn switchover(
        &self,
        to: Option<String>,
        interface: &'static str,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Switchover, SwitchoverError>>;

    /// Passes a request about the members, the join tokens, the witness (a voter without data) or the CA to the leader.
    /// [`Told`] is the leader's answer.
    fn administer(
        &self,
        request: MemberRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Told, MemberRefusal>>;

    /// Waits until every backup target (a bucket or a directory) has everything that was committed before the call.
    fn back_up(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Vec<BackupStatus>, BackupRefusal>>;

    /// Like [`Self::change_config`], but changes `backup.*`, `webhooks`, `notify` and `heartbeat` on all nodes. By default,
    /// there is only this node.
    fn change_config_everywhere(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>> {
        self.change_config(patch)
    }

    /// Reads a database byte by byte on every node, and compares the copies. Writers can go on.
    fn check(&self, database: DatabaseName, timeout: Duration) -> BoxedFuture<'_, CheckedDatabase>;
}

/// What the API offers with either engine: events, and the reports and actions of the web page.
///
/// Every method returns within a few seconds, or within its `timeout`.
pub trait Console: Send + Sync {
    /// Returns a stream with every change that happens after this call has returned.
    fn events(&self, start: EventStart, filter: EventFilter) -> BoxedFuture<'_, EventStream>;

    /// Asks every member for its report about itself.
    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>>;

    /// Asks all members whether the cluster can do without the member `name`. With `wipe`, the member is assumed to lose
    /// its data too. Returns `None` if there is no such member.
    fn can_stop(&self, name: String, wipe: bool) -> BoxedFuture<'_, Option<StopCheck>>;

    /// The cluster's history of problems, failovers, releases and restores as this node knows it, oldest first.
    fn incidents(&self) -> Vec<Incident>;

    /// Adds a restore to the history.
    fn note_restore(&self, note: RestoreNote) -> Incident;

    /// Asks every member to send a test message to each of its receivers of notifications.
    fn test_notify(&self) -> BoxedFuture<'_, Vec<TestDelivery>>;

    /// What `litefs-py doctor` finds on this machine.
    fn doctor(&self) -> BoxedFuture<'_, Result<Vec<Check>, Unavailable>>;

    /// Begins a restore, and waits for its end. After `timeout`, the restore continues in the background. The error means
    /// that another restore is running.
    fn restore(
        &self,
        request: RestoreRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<RestoreStatus, RestoreUnderWay>>;

    /// Lists what a path held at some time, according to the backup. An error has the message of
    /// `litefs-py backup list`.
    fn backup_contents(
        &self,
        request: ContentsRequest,
    ) -> BoxedFuture<'_, Result<BackupContents, Unavailable>>;

    /// Lists the directory `name` in a backup target that is on this machine's file system. `target` is its `file://`
    /// URL. With this and [`Self::backup_file`], a command can restore from a backup that only the node may read.
    fn backup_directory(
        &self,
        target: String,
        name: String,
    ) -> BoxedFuture<'_, Result<Vec<String>, Unavailable>>;

    /// Reads up to `bytes` of a file in such a target, as they are stored. Returns `None` if the backup has no such
    /// file.
    fn backup_file(
        &self,
        target: String,
        name: String,
        offset: u64,
        bytes: u64,
    ) -> BoxedFuture<'_, Result<Option<Vec<u8>>, Unavailable>>;

    /// The last restore that this process began.
    fn last_restore(&self) -> Option<RestoreStatus>;
}

/// Any kind of connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Says where a tunnel should lead. An application's supervisor opens one to forward a client to the machine where the
/// application runs.
#[derive(Debug, Clone, Copy)]
pub struct TunnelRequest {
    /// The serial number of that machine's right to run the application, which identifies the running instance.
    pub epoch: u64,
    /// The position among the application's ports, from 0.
    pub port: usize,
    /// The address of the forwarded client.
    pub client: Option<std::net::IpAddr>,
}

/// A connection to an instance on another machine.
pub struct Tunnel {
    pub stream: Box<dyn ByteStream>,
    /// The tunnel counts toward the node's limit until this is dropped.
    pub permit: OwnedSemaphorePermit,
}

type Outcome<'a, T> = BoxedFuture<'a, Result<T, ApplicationError>>;

/// What a node does for applications.
///
/// A *guard* is the process that supervises an application on one machine, and an *instance* is the application's
/// processes there. The leader gives a machine the right to run an instance, and the *epoch* is the serial number of
/// that right.
///
/// In all methods, `name` is the application's. Each returns within a few seconds, or within its `timeout`.
pub trait Applications: Send + Sync {
    // The commands of operators.

    /// Returns the status as soon as the log index of its last change is above `after`, and at the latest after `timeout`.
    fn watch<'a>(
        &'a self,
        name: &'a str,
        after: u64,
        timeout: Duration,
    ) -> Outcome<'a, ApplicationStatus>;

    /// Moves, stops, starts or forgets the application, and waits until it is no longer starting or stopping. Returns
    /// `None` if it was forgotten, which removes it from the cluster's state.
    fn apply_action<'a>(
        &'a self,
        name: &'a str,
        action: ApplicationAction,
        timeout: Duration,
    ) -> Outcome<'a, Option<ApplicationStatus>>;

    /// Stops each instance in turn and starts it again on its machine, and waits until it is ready.
    fn restart<'a>(&'a self, name: &'a str, timeout: Duration) -> Outcome<'a, ApplicationStatus>;

    /// Moves all applications and the leadership off a member.
    fn drain<'a>(
        &'a self,
        member: &'a str,
        timeout: Duration,
    ) -> Outcome<'a, Vec<ApplicationStatus>>;

    /// Lets a drained member run applications again.
    fn undrain<'a>(
        &'a self,
        member: &'a str,
        timeout: Duration,
    ) -> Outcome<'a, Vec<ApplicationStatus>>;

    /// Reads the application's log on the machine of a member. By default, that is this machine.
    fn log<'a>(
        &'a self,
        name: &'a str,
        member: Option<&'a str>,
        request: LogRequest,
    ) -> Outcome<'a, ApplicationLog>;

    /// Connects to the process that runs a command inside the instance of `epoch`, for `litefs-py app exec`. `ticket`
    /// proves that the client is root, as in [`Self::withdraw_approval`].
    fn exec<'a>(
        &'a self,
        name: &'a str,
        epoch: u64,
        ticket: &'a str,
    ) -> Outcome<'a, Box<dyn ByteStream>>;

    // Releases and approvals.

    /// Returns the application's *releases*, one for each addition, update, rollback or restore that it has had. There
    /// are none if it does not exist.
    fn history(&self, name: &str) -> ReleaseHistory;

    /// Returns the *operations*, which are the additions, updates, rollbacks and restores in progress, by application.
    fn operations(&self) -> BTreeMap<String, OperationStatus>;

    /// Records a step of an operation. The step that pauses the application also waits until it has stopped.
    fn record_operation_step<'a>(
        &'a self,
        name: &'a str,
        request: OperationRequest,
        timeout: Duration,
    ) -> Outcome<'a, ReleaseHistory>;

    /// Returns the *approvals*: for each application, the stored description that root allows all machines to run. This
    /// needs a quorum.
    fn approvals(&self) -> Outcome<'_, Approvals>;

    /// Ends the approval with this revision. All machines then remove the application.
    ///
    /// Only root may do this. `ticket` is the proof: the secret name of a file that the client has created in the node's
    /// data directory.
    fn withdraw_approval(
        &self,
        name: String,
        revision: u64,
        ticket: String,
    ) -> Outcome<'_, Approvals>;

    // The requests of guards.

    /// Takes a guard's regular report, and returns whether it may run the application.
    fn take_guard_report<'a>(
        &'a self,
        name: &'a str,
        report: GuardReport,
    ) -> Outcome<'a, GuardAnswer>;

    /// Waits until this node's mount has all that is committed in the application's directory.
    fn barrier<'a>(&'a self, name: &'a str) -> Outcome<'a, ()>;

    /// Waits until a quorum has an application's changes up to the one that `request` names. An application may commit
    /// without waiting for a quorum, because its guard holds its responses back from the clients until this returns.
    fn await_quorum(&self, request: SettleRequest) -> Outcome<'_, Settled>;

    /// Opens a tunnel to the instance, which runs on another machine.
    fn connect<'a>(&'a self, name: &'a str, request: TunnelRequest) -> Outcome<'a, Tunnel>;
}
