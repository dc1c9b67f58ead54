//! What the API offers on top of either engine: events, and what the page of the cluster shows and does.

use std::time::Duration;

use super::boxed_future::BoxedFuture;
use super::report::actions::Unavailable;
pub use super::report::doctor::*;
pub use super::report::events::*;
pub use super::report::nodes::*;
pub use super::report::restore::*;

/// The room `node` implements it. Every method returns within a few seconds, or its `timeout` (bounded-answer).
pub trait Console: Send + Sync {
    /// The stream has every change that comes after this has returned.
    fn events(&self, start: EventStart, filter: EventFilter) -> BoxedFuture<'_, EventStream>;

    /// Asks every member for its report.
    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>>;

    /// What `litefs-py doctor` finds on this machine.
    fn doctor(&self) -> BoxedFuture<'_, Result<Vec<Check>, Unavailable>>;

    /// Begins a restore, and waits for its end. After `timeout` it goes on by itself.
    fn restore(
        &self,
        request: RestoreRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<RestoreStatus, RestoreUnderWay>>;

    /// What a path held at some time. An error is what `litefs-py backup list` says.
    fn backup_contents(
        &self,
        request: ContentsRequest,
    ) -> BoxedFuture<'_, Result<BackupContents, Unavailable>>;

    /// The last restore that this process began.
    fn last_restore(&self) -> Option<RestoreStatus>;
}
