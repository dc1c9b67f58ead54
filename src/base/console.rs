//! What the API offers with either engine: events, and the reports and actions of the web page.

use std::time::Duration;

use super::boxed_future::BoxedFuture;
use super::report::actions::Unavailable;
pub use super::report::doctor::*;
pub use super::report::events::*;
pub use super::report::incident::*;
pub use super::report::nodes::*;
pub use super::report::restore::*;
use super::report::safety::StopCheck;

/// The crate `node` implements it. Every method returns within a few seconds, or its `timeout` (bounded-answer).
pub trait Console: Send + Sync {
    /// Returns a stream with every change that happens after this call has returned.
    fn events(&self, start: EventStart, filter: EventFilter) -> BoxedFuture<'_, EventStream>;

    /// Asks every member for its report.
    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>>;

    /// Asks all members whether the cluster can do without this one. Returns `None` if there is no such member.
    fn can_stop(&self, name: String, wipe: bool) -> BoxedFuture<'_, Option<StopCheck>>;

    /// The cluster's history as this node knows it, oldest first.
    fn incidents(&self) -> Vec<Incident>;

    /// Adds a restore to the history.
    fn note_restore(&self, note: RestoreNote) -> Incident;

    /// Has every member send a test message to each of its receivers.
    fn test_notify(&self) -> BoxedFuture<'_, Vec<TestDelivery>>;

    /// What `litefs-py doctor` finds on this machine.
    fn doctor(&self) -> BoxedFuture<'_, Result<Vec<Check>, Unavailable>>;

    /// Begins a restore, and waits for its end. After `timeout`, the restore continues in the background.
    fn restore(
        &self,
        request: RestoreRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<RestoreStatus, RestoreUnderWay>>;

    /// Lists what a path held at some time. An error has the message of `litefs-py backup list`.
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

    /// Up to `bytes` of a file in such a target, as they are stored. `None`: the backup has no such file.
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
