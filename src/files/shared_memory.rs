//! Detects programs on two nodes that use one file as shared memory, which two machines cannot provide.
//!
//! Some programs take a shared lock on a file, map it, and take turns by what they store there. LMDB keeps its writers'
//! mutex and the number of its last transaction in `lock.mdb` (`mdb_env_setup_locks` and `mdb_txn_renew0`, mdb.c). A
//! program on a second node sees an old copy of that memory. So the memory belongs to the node that had the lock first.
//!
//! A program on the second node *joins*: it takes a shared lock that the first node has too. That alone is harmless, so
//! the daemon watches what the program does next. It keeps a [`Sharing`] state in the *draft*, which is this node's
//! state of an open file, with its handles and uncommitted writes. The state begins as `NotJoined`:
//!
//! 1. [`note_first_lock`] sets `Sharing::Joined` when a program joins, and could map the file. It takes that back when
//!    the same lock owner later locks the file anew without joining.
//! 2. [`note_store`] sets `Sharing::StaleMemory` when the file is then changed through a mapping. This lasts until the
//!    file is closed, and nothing of it is committed as the file's next version.
//!
//! Two checks read that state:
//!
//! - [`check_reader_registration`] refuses the lock by which a program that has joined and mapped the file would
//!   register as a reader.
//! - [`check_write`] refuses writes to the data files in the same directory. It does so for any local program that has
//!   locked and mapped the file, because all of them share this node's copy of the memory.
//!
//! A [`Locker`] is the owner of file locks on one file, and its [`Holder`] is the process and the FUSE handle behind
//! it. The locks of all nodes are rows of the [`Tree`], the replicated database of files, and [`HeldLocks`] has those
//! of this node. Several versions of a file can be open on a node, each as an [`OpenFile`] with a draft of its own.
//!
//! # Rules
//!
//! - **Shared memory belongs to one node.** A program that joins another node's shared lock on a file, and maps that
//!   file, cannot register in it as a reader, commits nothing that it stores there, and cannot write in place to the
//!   files beside it. Otherwise LMDB on the second node would take an old transaction for the last one, and overwrite
//!   later commits in the newest version of its data.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};

use super::context::Context;
use super::error::{FileError, Result};
use super::held_locks::{HeldLocks, Holder};
use super::instance::inode_of;
use super::kernel::Notifier;
use super::open::{Draft, OpenFile, Sharing};
use super::open_files::OpenFiles;
use super::process::{Lineage, has_mapped};
use super::tables::Locker;
use super::tree::Tree;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_logic::life_cycle::is_sqlite_lock;

/// How long a write waits to learn whether another file is mapped. The kernel may be waiting for that very write.
const MAPPING_TIMEOUT: Duration = Duration::from_secs(10);

/// Notes whether a locker that has just got its first lock on a file has joined a program on another node. `held` lists
/// the locks of this node.
pub fn note_first_lock(
    tree: &Tree,
    open_files: &OpenFiles,
    held: &HeldLocks,
    locker: Locker,
    holder: Holder,
) -> Result<()> {
    let open_versions = open_files.of_file(locker.file);
    let Some(open) = open_versions.iter().find(|version| can_map(holder, version)) else {
        return Ok(());
    };
    if was_locked_here_first(held, locker, open) {
        return Ok(());
    }
    // Joining a local program with stale memory counts too, even if the other node has left. The new program finds the
    // old one's lock, and so takes the memory for valid instead of setting it up anew.
    let has_joined = open_versions.iter().any(|version| has_stale_memory(version))
        || tree.read(|tables| tables.locks().is_shared_with_another_node(locker))?;
    let has_changed = open.draft.lock().state.handle_details.sharing.set_joined(locker, has_joined);
    if has_changed {
        open.draft.lock().save_best_effort();
        open_files.note_sharing(open.instance);
    }
    Ok(())
}

/// Whether the holder's handle belongs to this open file, and allows a shared, writable mapping.
fn can_map(holder: Holder, open: &OpenFile) -> bool {
    let openers = &open.draft.lock().state.handle_details.openers;
    holder.handle.and_then(|handle| openers.get(&handle)).is_some_and(|opener| opener.is_read_write)
}

/// Whether this node had the lock first: another local locker uses the same open file, and nobody here has joined.
fn was_locked_here_first(held: &HeldLocks, locker: Locker, open: &OpenFile) -> bool {
    let other_lockers =
        held.held_matching(|other, _| other.file == locker.file && *other != locker);
    let state = &open.draft.lock().state;
    let uses_this_file =
        |holder: &Holder| holder.handle.is_some_and(|handle| state.handles.contains_key(&handle));
    state.handle_details.sharing == Sharing::NotJoined
        && other_lockers.iter().any(|(_, holder)| uses_this_file(holder))
}

fn has_stale_memory(open: &OpenFile) -> bool {
    open.draft.lock().state.handle_details.sharing == Sharing::StaleMemory
}

/// Fails if a locker that has joined another node's lock is about to register as a reader in its copy of the memory.
///
/// LMDB registers with a non-blocking, exclusive lock on one byte of the mapped file, which shows that the reader is
/// alive (`mdb_reader_pid`, mdb.c). Call this for each non-blocking request of a locker that has a lock already.
pub async fn check_reader_registration(
    open_files: &OpenFiles,
    notifier: &Notifier,
    (locker, range, kind): (Locker, ByteRange, LockKind),
    thread: u32,
) -> Result<()> {
    if kind != LockKind::Exclusive || range.start != range.end || is_sqlite_lock(range) {
        return Ok(());
    }
    for open in open_files.of_file(locker.file) {
        let has_joined = match &open.draft.lock().state.handle_details.sharing {
            Sharing::NotJoined => false,
            Sharing::Joined(lockers) => lockers.contains(&locker),
            Sharing::StaleMemory => true,
        };
        // If the daemon may not read the thread's mappings in `/proc`, it assumes that the file is mapped.
        let is_mapped = move || has_mapped(thread, inode_of(locker.file)).unwrap_or(true);
        // Reading `/proc` can block, so it runs on the threads for calls that wait for the kernel.
        if has_joined && notifier.pool().run(is_mapped).await? {
            return Err(refusal(libc::ENOLCK, &open));
        }
    }
    Ok(())
}

/// Returns the error that tells a program that another node uses the file `memory` as shared memory.
fn refusal(errno: i32, memory: &OpenFile) -> FileError {
    let name = String::from_utf8_lossy(&memory.draft.lock().state.entry.name).into_owned();
    let why = format!(
        "the program uses {name} as shared memory, which a program on another node did first; close both, and use it on one node at a time"
    );
    FileError::refused(errno, why)
}

/// Notes that a program has changed this byte of the draft through a mapping. That makes the file shared memory if a
/// locker that has joined still has its shared lock, and has not protected the byte by an exclusive lock.
pub fn note_store(tree: &Tree, draft: &mut Draft, byte: u64) -> Result<()> {
    let Sharing::Joined(lockers) = draft.state.handle_details.sharing.clone() else {
        return Ok(());
    };
    for locker in lockers {
        if tree.read(|tables| tables.locks().has_shared_but_no_exclusive_on(locker, byte))? {
            draft.state.handle_details.sharing = Sharing::StaleMemory;
            draft.save_best_effort();
        }
    }
    Ok(())
}

/// Fails if the thread writes to the file `written`, and relies for that on another node's shared memory. For LMDB,
/// `written` is `data.mdb`, and the memory is `lock.mdb` in the same directory.
///
/// The caller must not hold `written.writer`, the mutex that each write takes. This function may wait for the kernel to
/// write pages back.
pub async fn check_write(context: &Context, written: &OpenFile, thread: u32) -> Result<()> {
    let held = context.leases.local_locks();
    // These are the open files whose state is `Joined` or `StaleMemory`.
    for memory in context.open_files.sharing_suspects() {
        if !is_data_file_of(written, &memory) {
            continue;
        }
        // The writing process, or one of its ancestors, must have a lock on the memory.
        let lineage = Lineage::for_thread(thread);
        if !held.any_held_or_lost(|locker, holder| {
            locker.file == memory.instance.file && holder.covers(&lineage)
        }) {
            continue;
        }
        // A mapping is enough for the refusal, because the kernel may hold stores that it has not written back yet.
        if has_stale_memory(&memory) || may_have_mapped(context, &memory, thread).await {
            return Err(refusal(libc::EIO, &memory));
        }
    }
    Ok(())
}

/// Whether `written` may hold data that `memory` coordinates: it is open for changes in place (reading and writing),
/// and lies in the same directory. An empty file, such as a plain lock file, is no memory.
fn is_data_file_of(written: &OpenFile, memory: &OpenFile) -> bool {
    let (directory, is_in_place) = {
        let state = &written.draft.lock().state;
        (state.entry.parent, state.has_read_write_handle())
    };
    let entry = &memory.draft.lock().state.entry;
    is_in_place
        && memory.instance.file != written.instance.file
        && entry.parent == directory
        && entry.size > 0
}

/// Whether the thread has mapped `memory`. An error or a timeout counts as yes.
async fn may_have_mapped(context: &Context, memory: &Arc<OpenFile>, thread: u32) -> bool {
    let Context { tree, notifier, .. } = context;
    let inode = inode_of(memory.instance.file);
    let is_mapped = pin!(async {
        let read_proc = move || has_mapped(thread, inode);
        match notifier.pool().run(read_proc).await? {
            Some(is_mapped) => Ok(is_mapped),
            // The daemon may not read the thread's mappings. Make the kernel write its dirty pages back instead, so
            // that `note_store` sees any store.
            None => notifier.drop_cache(memory).await.map(|()| has_stale_memory(memory)),
        }
    });
    let timeout = pin!(tree.sleep(MAPPING_TIMEOUT));
    !matches!(select(is_mapped, timeout).await, Either::Left((Ok(false), _)))
}
