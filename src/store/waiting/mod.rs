//! Waiting for a disk that may be slow or hang, without stopping the rest of the node.

mod off_worker;
mod sync_timer;

pub use off_worker::{DiskMutex, DiskRwLock, off_worker};
pub use sync_timer::SyncTimer;
