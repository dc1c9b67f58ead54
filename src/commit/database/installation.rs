//! Replaces the content of one database with the copy from a Raft snapshot, while applications may have it open.
//!
//! The caller first takes the daemon's write lock with [`lock_for_install`], and then calls [`install`].

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::lifecycle::Database;
use super::lock_caches::READ_LOCKS;
use litefs_py_base::{EntryId, Incarnation};
use litefs_py_logic::gate::{Event, SnapshotLock};
use litefs_py_raft::{Content, IncomingDatabase};
use litefs_py_store::StoreError;

/// How often the log warns that an application delays a snapshot.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Proof that the daemon holds the write lock to install a snapshot.
pub struct InstallLock {
    /// Applications may have the database open.
    serving: bool,
}

/// Takes the daemon's write lock for a snapshot, as soon as applications release theirs. There is no timeout:
/// readers go on meanwhile, and the node is not ready.
///
/// `page_size` is the snapshot's, if known. `is_needed` is asked before each attempt. Returns `None` if it says no, if
/// the database was deleted, or if queued entries have begun another incarnation (life of the name) than the
/// snapshot's.
pub fn lock_for_install(
    database: &Arc<Database>,
    incarnation: Incarnation,
    page_size: Option<u32>,
    is_needed: &dyn Fn() -> bool,
) -> Option<InstallLock> {
    let mut warned_at = Instant::now();
    while is_needed() {
        let taken = database.with_state(|state, deferred| {
            let resizes = page_size.is_some_and(|size| size != database.store.page_size());
            database.recall_read_locks(state, |_| resizes.then_some(READ_LOCKS), deferred);
            state.gate.lock_for_snapshot(incarnation, database.storage.gate_mode(), resizes)
        });
        let pid = match taken {
            SnapshotLock::Gone => return None,
            SnapshotLock::Taken { serving } => return Some(InstallLock { serving }),
            SnapshotLock::Busy { pid } => pid,
        };
        if warned_at.elapsed() >= WARNING_INTERVAL {
            warned_at = Instant::now();
            tracing::warn!(
                database = %database.name, pid,
                "this node cannot catch up: an application keeps the database's lock; end it"
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    None
}

/// Replaces the content with a snapshot, beneath open applications if there are any.
pub fn install(
    database: &Arc<Database>,
    held: InstallLock,
    incoming: IncomingDatabase,
    entry: EntryId,
) -> Result<(), StoreError> {
    let IncomingDatabase { incarnation, index, content, .. } = incoming;
    if !database.local_copy().holds_entry(incarnation, index) {
        let store = database.store();
        let has_wal = held.serving && database.is_wal();
        let resizes = content.page_size().is_some_and(|size| size != store.page_size());
        let appends = has_wal && !resizes;
        if has_wal && resizes {
            store.exclusive_use().on_unlink()?;
        }
        match content {
            // The sender has found that this node had the position `at`. Later entries have only advanced it from
            // there.
            Content::AlreadyPresent(at) if store.committed_position().txid >= at.txid => {}
            Content::AlreadyPresent(_) => return Err(store.skipped_snapshot_error()),
            Content::Pages(pages) if appends => {
                store.snapshot_installer().install_through_wal(pages.file(), entry, incarnation)?;
            }
            Content::Pages(pages) => {
                store.snapshot_installer().install_into_file(pages.file(), entry, incarnation)?;
            }
        }
        if !appends {
            database.storage.refresh_journal_mode()?;
        }
    }
    installed(database, held, incarnation, entry);
    Ok(())
}

/// Tells the gate that the snapshot is in the files, so that the entries that it covers are not applied again.
fn installed(
    database: &Arc<Database>,
    _held: InstallLock,
    incarnation: Incarnation,
    entry: EntryId,
) {
    database.step(Event::SnapshotInstalled { incarnation, index: entry.index });
}
