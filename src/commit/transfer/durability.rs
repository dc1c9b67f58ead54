//! Syncs the databases to disk up to a Raft log entry, so that the log can be purged up to there.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::database::Database;
use litefs_py_base::EntryId;
use litefs_py_store::StoreError;

/// Syncing uses one more thread for this many databases, up to a limit.
const DATABASES_PER_THREAD: usize = 32;
const THREADS_MAX: usize = 15;

/// Like [`make_durable`], for several databases in parallel. Each waits for the disk, and concurrent syncs cost hardly more
/// than one.
///
/// # Errors
/// The error of the first database that failed. The others are made durable nevertheless.
pub(crate) fn all_durable(databases: &[Arc<Database>], up_to: EntryId) -> Result<(), StoreError> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Ok(());
        while let Some(database) = databases.get(next.fetch_add(1, Ordering::Relaxed)) {
            done = done.and(make_durable(database, up_to));
        }
        done
    };
    let helpers = (databases.len() / DATABASES_PER_THREAD).min(THREADS_MAX);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..helpers).map(|_| scope.spawn(work)).collect();
        let own = work();
        threads.into_iter().fold(own, |done, thread| {
            done.and(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    })
}

/// Syncs a database up to an entry, so that a purge of the log drops nothing that its file lacks.
pub(crate) fn make_durable(database: &Database, up_to: EntryId) -> Result<(), StoreError> {
    // A database without a commit has nothing to sync. Nor has a lost one, which the next start finds missing again.
    if database.state().is_only_here() || database.state().is_lost() {
        return Ok(());
    }
    database.storage().last_commit().save(database.store());
    match database.make_durable(up_to) {
        // Deleted meanwhile: there is nothing to keep.
        Err(_) if database.state().is_deleted() => Ok(()),
        done => done,
    }
}
