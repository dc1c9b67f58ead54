//! Detects programs on two nodes that use one file as shared memory, which two machines cannot provide.
//!
//! Some programs take a shared lock on a file, map it, and take turns by what they store there. LMDB keeps its writers'
//! mutex and the number of its last transaction in `lock.mdb` (`mdb_env_setup_locks` and `mdb_txn_renew0`, mdb.c). A
//! program on a second node sees an old copy of that memory. So the memory belongs to the node that had the lock first.
//!
//! Each open file has a [`Sharing`] state in its *draft*, the local state of its writes. [`note_lock`] sets it when a
//! lock owner (a [`Locker`]) joins another node's lock, and [`note_store`] when it then stores through a mapping.
//! [`check_lock`] and [`check_write`] refuse what such a program must not do.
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
use litefs_py_logic::life_cycle::is_of_sqlite;

/// How long a write waits to learn whether another file is mapped. The kernel may be waiting for that very write.
const MAPPING_TIMEOUT: Duration = Duration::from_secs(10);

/// Notes whether a locker that has just got its first lock on a file has joined a program on another node. This matters
/// only if its handle can map the file.
pub fn note_lock(
    tree: &Tree,
    open_files: &OpenFiles,
    held: &HeldLocks,
    locker: Locker,
    holder: Holder,
) -> Result<()> {
    let instances = open_files.of_file(locker.file);
    let can_map = |open: &OpenFile| {
        let openers = &open.draft.lock().state.users.openers;
        holder.handle.and_then(|handle| openers.get(&handle)).is_some_and(|it| it.may_map)
    };
    let Some(open) = instances.iter().find(|open| can_map(open)) else { return Ok(()) };
    let has_handle = |holder: &Holder, state: &DraftState| {
        holder.handle.is_some_and(|handle| state.handles.contains_key(&handle))
    };
    let neighbours = held.holders(|other, _| other.file == locker.file && *other != locker);
    let was_here_first = {
        let state = &open.draft.lock().state;
        state.users.sharing == Sharing::Nothing
            && neighbours.iter().any(|(_, holder)| has_handle(holder, state))
    };
    // Another local locker uses the same copy and has joined nobody, so this node had the lock before the others.
    if was_here_first {
        return Ok(());
    }
    // The locker also counts as joining while a local program has an outdated copy of the memory, because it will not
    // set the memory up anew.
    let has_joined =
        instances.iter().any(|it| it.draft.lock().state.users.sharing == Sharing::Memory)
            || tree.read(|tables| tables.locks().is_shared_with_another_node(locker))?;
    let has_changed = open.draft.lock().state.users.sharing.note_lock(locker, has_joined);
    if has_changed {
        open.draft.lock().save_best_effort();
        open_files.note_sharing(open.instance);
    }
    Ok(())
}

/// Fails if a locker that has joined another node's lock is about to register in its copy of the memory. Such a program
/// has the file mapped, and shows that it is alive by a lock on one byte, for which it does not wait (`mdb_reader_pid`,
/// mdb.c).
pub async fn check_lock(
    open_files: &OpenFiles,
    notifier: &Notifier,
    (locker, range, kind): (Locker, ByteRange, LockKind),
    thread: u32,
) -> Result<()> {
    if kind != LockKind::Exclusive || range.start != range.end || is_of_sqlite(range) {
        return Ok(());
    }
    for open in open_files.of_file(locker.file) {
        let has_joined = match &open.draft.lock().state.users.sharing {
            Sharing::Nothing => false,
            Sharing::Lock(lockers) => lockers.contains(&locker),
            Sharing::Memory => true,
        };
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

/// Notes that a program has changed this byte of the draft through a mapping. If a joining locker shares the file
/// without an exclusive lock on that byte, the file counts as shared memory from now on.
pub fn note_store(tree: &Tree, draft: &mut Draft, byte: u64) -> Result<()> {
    let Sharing::Lock(lockers) = draft.state.users.sharing.clone() else { return Ok(()) };
    for locker in lockers {
        if tree.read(|tables| tables.locks().shares_without_owning(locker, byte))? {
            draft.state.users.sharing = Sharing::Memory;
            draft.save_best_effort();
        }
    }
    Ok(())
}

/// Fails if the thread writes in place to the file `written`, and relies for that on a file in the same directory that
/// is another node's shared memory. The caller must not hold the writer's lock of `written`, because the kernel may
/// have to write pages back first.
pub async fn check_write(context: &Context, written: &OpenFile, thread: u32) -> Result<()> {
    let Context { tree, open_files, leases, notifier, .. } = context;
    let held = leases.held();
    for open in open_files.shared_instances() {
        let (directory, is_in_place) = {
            let state = &written.draft.lock().state;
            (state.entry.parent, state.may_be_mapped())
        };
        let file = open.instance.file;
        let is_beside = {
            let entry = &open.draft.lock().state.entry;
            file != written.instance.file && entry.parent == directory && entry.size > 0
        };
        if !is_in_place || !is_beside {
            continue;
        }
        let writer = Lineage::for_thread(thread);
        if !held.has_lock(|locker, holder| locker.file == file && holder.acts_for(&writer)) {
            continue;
        }
        let is_memory = || open.draft.lock().state.users.sharing == Sharing::Memory;
        let is_mapped = pin!(async {
            let look = move || has_mapped(thread, inode_of(file));
            match notifier.pool().run(look).await? {
                Some(is_mapped) => Ok(is_mapped),
                // Only the kernel knows what the program has just stored.
                None => notifier.drop_cache(&open).await.map(|()| is_memory()),
            }
        });
        let timeout = pin!(tree.sleep(MAPPING_TIMEOUT));
        if is_memory() || !matches!(select(is_mapped, timeout).await, Either::Left((Ok(false), _)))
        {
            return Err(refusal(libc::EIO, &open));
        }
    }
    Ok(())
}
