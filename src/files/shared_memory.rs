//! Rule 141: two machines cannot share memory.
//!
//! Some programs take a shared lock on a file, map it, and take turns by what they store there. LMDB keeps its writers' mutex
//! and the number of its last transaction in `lock.mdb` (`mdb_env_setup_locks` and `mdb_txn_renew0`, mdb.c). A program on a
//! second node sees an old copy of that memory. It would read an old state, and overwrite commits, even in the newest version
//! of `data.mdb`. So the memory belongs to the node that had the lock first.
//!
//! A program that joins from another node cannot register as a reader, nothing that it stores there is published, and it
//! cannot change the files beside it in place.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};

use super::error::{FileError, Result};
use super::held_locks::HeldLocks;
use super::holdings::Holder;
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

/// A locker has got its first lock on a file. Notes whether it shares that with a program that another node had before.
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
    let is_at_home = {
        let state = &open.draft.lock().state;
        state.users.sharing == Sharing::Nothing
            && neighbours.iter().any(|(_, holder)| has_handle(holder, state))
    };
    // This node has had the lock since before the others.
    if is_at_home {
        return Ok(());
    }
    // While a program with a copy of the memory is there, the next one does not set the memory up anew.
    let is_guest =
        instances.iter().any(|it| it.draft.lock().state.users.sharing == Sharing::Memory)
            || tree.read(|tables| tables.locks().is_shared_with_another_node(locker))?;
    let has_changed = open.draft.lock().state.users.sharing.note_lock(locker, is_guest);
    if has_changed {
        open.draft.lock().note();
        open_files.note_sharing(open.instance);
    }
    Ok(())
}

/// Fails if a locker that has joined another node's lock is about to register in its copy of the memory. Such a program has
/// the file mapped, and shows that it is alive by a lock on one byte, for which it does not wait (`mdb_reader_pid`, mdb.c).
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

fn refusal(errno: i32, memory: &OpenFile) -> FileError {
    let name = String::from_utf8_lossy(&memory.draft.lock().state.entry.name).into_owned();
    let why = format!(
        "the program uses {name} as shared memory, which a program on another node did first; close both, and use it on one node at a time"
    );
    FileError::refused(errno, why)
}

/// A program has changed this byte of the draft through a mapping.
pub fn note_store(tree: &Tree, draft: &mut Draft, byte: u64) -> Result<()> {
    let Sharing::Lock(lockers) = draft.state.users.sharing.clone() else { return Ok(()) };
    for locker in lockers {
        if tree.read(|tables| tables.locks().shares_without_owning(locker, byte))? {
            draft.state.users.sharing = Sharing::Memory;
            draft.note();
        }
    }
    Ok(())
}

/// Fails if the thread takes turns at `written` by memory that belongs to another node. The caller has no writer's lock.
pub async fn check_write(
    (tree, open_files, held, notifier): (&Tree, &OpenFiles, &HeldLocks, &Notifier),
    written: &OpenFile,
    thread: u32,
) -> Result<()> {
    for open in open_files.guests() {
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
        let writer = Lineage::of(thread);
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
