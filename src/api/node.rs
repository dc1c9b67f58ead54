//! The traits through which the HTTP API asks the node. The crate `node` implements them, and tests use a fake.
//!
//! - [`Engine`] is the part that replicates the databases, which is either the embedded one or LiteFS.
//! - [`Console`] has what is the same with both engines: events, reports, incidents and restores.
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
/// Methods that do not return [`BoxedFuture`] answer from memory, because health checks call them. The others return
/// within their `timeout`.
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

    /// Like [`Self::barrier`]. An engine that can wait for this database alone does that.
    fn barrier_of(
        &self,
        _database: DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move { self.barrier(timeout).await.map(drop) })
    }

    /// Hands the leadership over, to the named node or to the one with the most entries. `asked` names the interface
    /// through which that was requested, for the history.
    fn switchover(
        &self,
        to: Option<String>,
        asked: &'static str,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Switchover, SwitchoverError>>;

    /// Passes a request about the members, the tokens, the witness or the CA to the leader.
    fn administer(
        &self,
        request: MemberRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Told, MemberRefusal>>;

    /// Waits until every backup target has everything that was committed before the call.
    fn back_up(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Vec<BackupStatus>, BackupRefusal>>;

    /// Like [`Self::change_config`], and changes the shared settings on all nodes. By default, there is only this node.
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

    /// Asks every member for its report.
    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>>;

    /// Asks all members whether the cluster can do without the member `name`, which with `wipe` also loses its data.
    /// Returns `None` if there is no such member.
    fn can_stop(&self, name: String, wipe: bool) -> BoxedFuture<'_, Option<StopCheck>>;

    /// The cluster's history of problems, failovers, releases and restores as this node knows it, oldest first.
    fn incidents(&self) -> Vec<Incident>;

    /// Adds a restore to the history.
    fn note_restore(&self, note: RestoreNote) -> Incident;

    /// Asks every member to send a test message to each of its receivers of notifications.
    fn test_notify(&self) -> BoxedFuture<'_, Vec<TestDelivery>>;

    /// What `litefs-py doctor` finds on this machine.
    fn doctor(&self) -> BoxedFuture<'_, Result<Vec<Check>, Unavailable>>;

    /// Begins a restore, and waits for its end. After `timeout`, the restore continues in the background.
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

    /// The names in a directory of a backup target that is itself a directory.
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

/// Names the instance and the port to which a guard wants to forward a client.
#[derive(Debug, Clone, Copy)]
pub struct TunnelRequest {
    pub epoch: u64,
    /// The position among the application's ports, from 0.
    pub port: usize,
    /// The address of that client.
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
/// A *guard* is the process that supervises an application on one machine. It runs an *instance* while its node has the
/// right to, and the *epoch* is the serial number of that right. An *operation*, such as an update or a restore, takes
/// several steps and makes a *release*. An *approval* is root's permission for all machines to run an application. A
/// *ticket* is the secret name of a file in the data directory, and proves that the client is root.
///
/// Each method returns within a few seconds, or within its `time`.
pub trait Applications: Send + Sync {
    /// Returns the status as soon as the log index of its last change is above `after`, and at the latest after `time`.
    fn watch<'a>(
        &'a self,
        name: &'a str,
        after: u64,
        time: Duration,
    ) -> Outcome<'a, ApplicationStatus>;

    /// Performs the action, and waits until the application has settled. Returns `None` if it was forgotten.
    fn act<'a>(
        &'a self,
        name: &'a str,
        action: ApplicationAction,
        time: Duration,
    ) -> Outcome<'a, Option<ApplicationStatus>>;

    /// Returns the application's releases. There are none if it has had no operation, or does not exist.
    fn history(&self, name: &str) -> ReleaseHistory;

    /// Returns the operations that are under way, by the names of their applications.
    fn operations(&self) -> BTreeMap<String, OperationStatus>;

    /// Records a step of an operation. The step that pauses the application also waits until it has stopped.
    fn operate<'a>(
        &'a self,
        name: &'a str,
        request: OperationRequest,
        time: Duration,
    ) -> Outcome<'a, ReleaseHistory>;

    /// Moves all applications and the leadership off a member.
    fn drain<'a>(&'a self, member: &'a str, time: Duration) -> Outcome<'a, Vec<ApplicationStatus>>;

    /// Lets a drained member run applications again.
    fn undrain<'a>(
        &'a self,
        member: &'a str,
        time: Duration,
    ) -> Outcome<'a, Vec<ApplicationStatus>>;

    /// Takes a guard's regular report, and returns whether it may run the application.
    fn report<'a>(&'a self, name: &'a str, report: GuardReport) -> Outcome<'a, GuardAnswer>;

    /// Waits until this node shows all that is committed in the application's directory.
    fn barrier<'a>(&'a self, name: &'a str) -> Outcome<'a, ()>;

    /// Waits until a quorum has the changes that an application made without waiting. Its guard holds the answers to
    /// clients back until then.
    fn settle(&self, request: SettleRequest) -> Outcome<'_, Settled>;

    /// Reads the application's log on the machine of a member. By default, that is this machine.
    fn log<'a>(
        &'a self,
        name: &'a str,
        member: Option<&'a str>,
        request: LogRequest,
    ) -> Outcome<'a, ApplicationLog>;

    /// Returns the current approvals, which needs a quorum.
    fn approvals(&self) -> Outcome<'_, Approvals>;

    /// Ends the approval with this revision, if the ticket is valid. All machines then remove the application.
    fn withdraw(&self, name: String, revision: u64, ticket: String) -> Outcome<'_, Approvals>;

    /// Opens a tunnel to the instance, which runs on another machine.
    fn connect<'a>(&'a self, name: &'a str, request: TunnelRequest) -> Outcome<'a, Tunnel>;

    /// Stops each instance in turn and starts it again on its machine, and waits until it is ready.
    fn restart<'a>(&'a self, name: &'a str, time: Duration) -> Outcome<'a, ApplicationStatus>;

    /// Connects to the process that runs a command inside the instance of an epoch, if the ticket is valid.
    fn exec<'a>(
        &'a self,
        name: &'a str,
        epoch: u64,
        ticket: &'a str,
    ) -> Outcome<'a, Box<dyn ByteStream>>;
}
