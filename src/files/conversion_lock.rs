//! The lock that a node holds on an ordinary file while it converts the file into a database ([`crate::to_database`]).
//!
//! It is an `fcntl` lock in the cluster-wide lock table, so it keeps the programs of all nodes from locking the file,
//! and ends with the node's lease if the node dies. [`Tree::is_hidden`] also keeps their writes from being committed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::held_locks::Holder;
use super::leases::{Leases, LockChange};
use super::tables::{FileId, Locker, Tables};
use super::tree::Tree;
use litefs_py_base::ports::LockKind;
use litefs_py_logic::life_cycle::{CONVERSION_LOCK, FileUse};

/// The lock's owner and pid, which no program can have. The kernel's owners are hashes of addresses, and its process
/// ids are far smaller.
const OWNER: i64 = 0;
const NO_PROCESS: u32 = u32::MAX;

/// How long a call waits for another conversion before it fails.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(10);

fn locker_of(file: FileId) -> Locker {
    Locker { file, is_flock: false, owner: OWNER }
}

/// Returns whether the `fcntl` locks of all nodes show the file as unused, used by a program, or being converted.
pub fn use_by_locks(tables: &Tables<'_>, file: FileId) -> Result<FileUse> {
    Ok(FileUse::from_locks(tables.locks().locked_ranges(file)?))
}

/// Returns when this node's tree shows no conversion of the file. `errno` is the answer if that takes too long.
pub async fn await_conversion(tree: &Tree, file: FileId, errno: i32) -> Result<()> {
    let deadline = Instant::now() + CONVERSION_TIMEOUT;
    loop {
        let seen = tree.position();
        if tree.read(|tables| use_by_locks(tables, file))? != FileUse::BeingConverted {
            return Ok(());
        }
        let Some(left) = deadline.checked_duration_since(Instant::now()) else {
            return Err(FileError::refused(errno, "the file is becoming a database; try again"));
        };
        tree.until_changed(seen, left).await;
    }
}

/// Takes and releases this node's conversion locks.
#[derive(Clone)]
pub struct ConversionLocks(Arc<Leases>);

impl ConversionLocks {
    /// Releases the conversion locks of the previous daemon, whose conversions have ended with it.
    pub fn new(leases: &Arc<Leases>) -> Self {
        leases.local_locks().release(|locker, _| *locker == locker_of(locker.file));
        Self(Arc::clone(leases))
    }

    pub fn is_held(&self, file: FileId) -> bool {
        self.0.local_locks().holder(locker_of(file)).is_some()
    }

    /// Takes the lock if `find` finds the file unused in the same transaction. Returns what it has found.
    pub async fn take(
        &self,
        file: FileId,
        find: impl Fn(&Tables<'_>) -> Result<FileUse> + Send + 'static,
    ) -> Result<FileUse> {
        let take = move |tables: &Tables<'_>| {
            let value = find(tables)?;
            if value != FileUse::Unused {
                return Ok(LockChange { value, acquired: None });
            }
            tables.locks().lock(locker_of(file), 0, CONVERSION_LOCK, LockKind::Exclusive)?;
            Ok(LockChange { value, acquired: Some((locker_of(file), Holder::new(0, NO_PROCESS))) })
        };
        self.0.change_locks(take).await
    }

    pub async fn release(&self, file: FileId) {
        self.0.local_locks().release(|locker, _| *locker == locker_of(file));
        // After a failure, the next renewal of the lease releases it.
        let _ = self.0.sync_locks().await;
    }
}
