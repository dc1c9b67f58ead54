//! How a COMMIT learns of the records that it must not overtake. The crate `files` has them.

use std::sync::Arc;

use futures::future::BoxFuture;

use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::Batch;

/// The uncommitted records that a COMMIT must not overtake.
pub enum EarlierRecords {
    None,
    /// They go into the entry of the transaction.
    Attached(Batch),
    /// This commits them, and says whether that has succeeded.
    Separate(BoxFuture<'static, bool>),
}

pub trait RecordSource: Send + Sync {
    /// It is called with the database's mutex, so it must not wait for long.
    fn records_before(self: Arc<Self>, database: &DatabaseName) -> EarlierRecords;

    /// All uncommitted records of this epoch. It is called with a lock that every COMMIT takes.
    fn batch_of(&self, epoch: u64) -> Option<Batch>;

    /// Says whether each record that this epoch has so far is committed or lost.
    fn commit_epoch(self: Arc<Self>, epoch: u64) -> BoxFuture<'static, bool>;
}
