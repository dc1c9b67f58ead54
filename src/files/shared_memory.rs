//! Detects programs on two nodes that use one file as shared memory, which two machines cannot provide.
//!
//! Some programs take a shared lock on a file, map it, and take turns by what they store there. LMDB keeps its writers'
//! mutex and the number of its last transaction in `lock.mdb` (`mdb_env_setup_locks` and `mdb_txn_renew0`, mdb.c). A
//! program on a second node sees an old copy of that memory. So the memory belongs to the node that had the lock first.
//!
//! A program on the second node *joins*: it takes a shared lock that the first node has too. That alone is harmless, so
//! the daemon watches what it does next, with a [`Sharing`] state in the open file's *draft* (its local state):
//!
//! 1. [`note_lock`] sets `Sharing::Lock` when a lock owner (a [`Locker`]) joins, and could map the file.
//! 2. [`note_store`] sets `Sharing::Memory` when the file is then changed through a mapping. Such a draft is never
//!    committed as the file's next version.
//! 3. [`check_lock`] refuses the lock by which the program would register as a reader, and [`check_write`] refuses its
//!    writes to the data files in the same directory.
//!
//! # Rules
//!
//! - **Shared memory belongs to one node.** A program that joins another node's shared lock on a file, and maps that
//!   file, cannot register in it as a reader, commits nothing that it stores there, and cannot write in place to the
//!   files beside it. Without it, LMDB on the second node takes an old transaction for the last one, and overwrites
//!   later commits in the newest version of its data.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};

use super::context::Context;
use super::error::{FileError, Result};
use super::held_locks::{HeldLocks, Holder};
use super::instance::inode_of;
use super::kernel::Notifier;
use super::open::{Draft, DraftState, OpenFile, Sharing};
use super::open_files::OpenFiles;
use super::process::{Lineage, has_mapped};
use super::tables::Locker;
use super::tree::Tree;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_logic::life_cycle::is_sqlite_lock;

/// How long a write waits to learn whether another file is mapped. The kernel may be waiting for that very write.
const MAPPING_TIMEOUT: Duration = Duration::from_secs(10);

/// Notes whether a locker that has just got its first lock on a file has joined a program on another node. This matters
/// only if its handle can map the file. `held` lists the locks of this node, and `holder` is the locker's process.
pub fn note_lock(
    tree: &Tree,
    open_files: &OpenFiles,
    held: &HeldLocks,
    locker: Locker,
    holder: Holder,
) -> Result<()> {
    // Several versions of the file may be open. Find the one that has the locker's handle.
    let instances = open_files.of_file(locker.file);
    let can_map = |open: &OpenFile| {
        let openers = &open.draft.lock().state.users.openers;
        holder.handle.and_then(|handle| openers.get(&handle)).is_some_and(|opener| opener.may_map)
    };
    let Some(open) = instances.iter().find(|open| can_map(open)) else { return Ok(()) };
    let has_handle = |holder: &Holder, state: &DraftState| {
        holder.handle.is_some_and(|handle| state.handles.contains_key(&handle))
    };
    // If another local locker uses the same open version and has joined nobody, this node had the lock first.
    let other_lockers = held.holders(|other, _| other.file == locker.file && *other != locker);
    let was_here_first = {
        let state = &open.draft.lock().state;
        state.users.sharing == Sharing::Nothing
            && other_lockers.iter().any(|(_, holder)| has_handle(holder, state))
    };
    if was_here_first {
        return Ok(());
    }
    // The locker also counts as joining if a local program is in `Sharing::Memory`, even if the other node has left.
    // It finds that program's lock, and so takes the outdated memory for valid instead of setting it up anew.
    let has_joined = instances
        .iter()
        .any(|instance| instance.draft.lock().state.users.sharing == Sharing::Memory)
        || tree.read(|tables| tables.locks().is_shared_with_another_node(locker))?;
    let has_changed = open.draft.lock().state.users.sharing.note_lock(locker, has_joined);
    if has_changed {
        open.draft.lock().save_best_effort();
        open_files.note_sharing(open.instance);
    }
    Ok(())
}

/// Fails if a locker that has joined another node's lock is about to register as a reader in its copy of the memory.
///
/// LMDB registers with a non-blocking, exclusive lock on one byte of the mapped file, which shows that the reader is
/// alive (`mdb_reader_pid`, mdb.c). Call this for each non-blocking request of a locker that has a lock already.
pub async fn check_lock(
    open_files: &OpenFiles,
    notifier: &Notifier,
    (locker, range, kind): (Locker, ByteRange, LockKind),
    thread: u32,
) -> Result<()> {
    if kind != LockKind::Exclusive || range.start != range.end || is_sqlite_lock(range) {
        return Ok(());
    }
    for open in open_files.of_file(locker.file) {
        let has_joined = match &open.draft.lock().state.users.sharing {
            Sharing::Nothing => false,
            Sharing::Lock(lockers) => lockers.contains(&locker),
            Sharing::Memory => true,
        };
        // If the daemon may not read the thread's mappings in `/proc`, it assumes that the file is mapped.
        let is_mapped = move || has_mapped(thread, inode_of(locker.file)).unwrap_or(true);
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
    let Sharing::Lock(lockers) = draft.state.users.sharing.clone() else { return Ok(()) };
    for locker in lockers {
        if tree.read(|tables| tables.locks().has_shared_but_no_exclusive_on(locker, byte))? {
            draft.state.users.sharing = Sharing::Memory;
            draft.save_best_effort();
        }
    }
    Ok(())
}

/// Fails if the thread writes to the file `written`, and relies for that on another node's shared memory. For LMDB,
/// `written` is `data.mdb`, and the memory is `lock.mdb` in the same directory.
///
/// The caller must not hold `written.writer`, the lock that each write takes. This function may wait for the kernel to
/// write pages back.
pub async fn check_write(context: &Context, written: &OpenFile, thread: u32) -> Result<()> {
    let Context { tree, open_files, leases, notifier, .. } = context;
    let held = leases.held();
    for shared in open_files.shared_instances() {
        // The written file must be open for both reading and writing, as for changes in place, and the shared one must
        // lie beside it.
        let (directory, is_in_place) = {
            let state = &written.draft.lock().state;
            (state.entry.parent, state.may_be_mapped())
        };
        let shared_file = shared.instance.file;
        let is_beside = {
            let entry = &shared.draft.lock().state.entry;
            shared_file != written.instance.file && entry.parent == directory && entry.size > 0
        };
        if !is_in_place || !is_beside {
            continue;
        }
        // The writing process, or one of its ancestors, must have a lock on the shared file.
        let writer = Lineage::for_thread(thread);
        if !held.has_lock(|locker, holder| locker.file == shared_file && holder.acts_for(&writer)) {
            continue;
        }
        let is_memory = || shared.draft.lock().state.users.sharing == Sharing::Memory;
        if is_memory() {
            return Err(refusal(libc::EIO, &shared));
        }
        // No store has arrived yet, but the kernel may still hold one. So find out whether the thread maps the file.
        let is_mapped = pin!(async {
            let read_proc = move || has_mapped(thread, inode_of(shared_file));
            match notifier.pool().run(read_proc).await? {
                Some(is_mapped) => Ok(is_mapped),
                // The daemon may not read the thread's mappings. Make the kernel write its dirty pages back instead, so
                // that `note_store` sees any store.
                None => notifier.drop_cache(&shared).await.map(|()| is_memory()),
            }
        });
        let timeout = pin!(tree.sleep(MAPPING_TIMEOUT));
        // An error or a timeout refuses the write too.
        let is_known_unmapped =
            matches!(select(is_mapped, timeout).await, Either::Left((Ok(false), _)));
        if !is_known_unmapped {
            return Err(refusal(libc::EIO, &shared));
        }
    }
    Ok(())
}
