//! The interface of a replication engine, towards the API and the command line.
//!
//! There are two engines: the embedded one and LiteFS. Both answer with the plain data in
//! [`report`](super::report).

use std::time::Duration;

pub use super::JournalMode;
pub use super::boxed_future::BoxedFuture;
use super::config::{ChangeError, ConfigView};
pub use super::report::actions::*;
pub use super::report::backup::*;
pub use super::report::check::*;
pub use super::report::database::*;
use super::report::history::LeaderChange;
use super::report::members::{MemberRefusal, MemberRequest, Told};
pub use super::report::metrics::*;
pub use super::report::problem::*;
pub use super::report::safety::*;
pub use super::report::status::*;
use super::report::transfer::Transfers;
use crate::DatabaseName;
use crate::local_user::{LocalUser, Rights};

/// The replication engine of this node.
///
/// Methods that do not return [`BoxedFuture`] answer from memory, because health checks call them. The
/// others return within their `timeout` (bounded-answer).
pub trait Engine: Transfers {
    fn status(&self) -> Status;

    /// All databases, sorted by name. This fails while the disk hangs.
    fn databases(&self) -> Result<Vec<DatabaseStatus>, Unavailable>;

    /// What a user may do with the file or the directory at a path of the mount. The empty path is the top directory. Blocks.
    fn rights(&self, user: &LocalUser, path: &str) -> Rights;

    /// The last leaders, the newest one last.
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

    /// Waits until this node has applied, visibly to a new reader (Rule 18), all that was committed
    /// before the call. So no read after it is stale.
    fn barrier(&self, timeout: Duration) -> BoxedFuture<'_, Result<BarrierPassed, Unavailable>>;

    /// Like [`Self::barrier`]. An engine that can wait for this database alone does that.
    fn barrier_of(
        &self,
        _database: crate::DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move { self.barrier(timeout).await.map(drop) })
    }

    /// Hands the leadership over, to the named node or to the one with the most entries. `asked`:
    /// through which interface the switchover was requested, for the history.
    fn switchover(
        &self,
        to: Option<String>,
        asked: &'static str,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Switchover, SwitchoverError>>;

    /// Changes the members of the cluster. Any node can do this.
    fn administer(
        &self,
        wish: MemberRequest,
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
