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
}
