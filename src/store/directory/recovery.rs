//! Opens the databases that a node finds in its data directory when it starts.
//!
//! Each database has a numbered directory, its *slot*. The *metadata file* `record` in it names the last Raft log entry
//! that is durable in the database file, and possibly a *pinned file* with durable pages that the database file lacks.
//! To *recover* a database, this module discards its WAL and copies the pinned file in. The caller then replays the
//! Raft log from that entry.
//!
//! If only the daemon has restarted and the machine has kept running, the files are intact. A database can then be
//! *resumed* instead: taken over with its WAL and wal-index as they are (`resume.rs`). [`Start`] decides when. One reason
//! to resume is a *tail* of *pending commits*: transactions at the end of the WAL that no quorum has accepted yet, and
//! that the Raft log therefore cannot replay.
//!
//! # Rules
//!
//! - **A start discards the WAL.** A start discards the local WALs, wal-indexes and journals, even hot ones, except
//!   those of databases that applications still have open. The database files and the Raft log have everything that is
//!   committed. Without that, old frames of a WAL still chain after a power loss, and hide newer pages.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::names::{GAVE_WAY, OVERDUE, WHY, number_after};
use super::resume::{has_tail, resume};
use super::set_aside::copy_aside;
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::files::bytes::remove_if_there;
use crate::files::open_files::RESTART_FILE_PREFIX;
use crate::files::shm;
use crate::metadata::DatabaseMetadata;
use crate::restart::{AppliedState, forget_applied};
use litefs_py_base::durable;

/// The largest number of threads that read databases.
const THREADS_MAX: usize = 16;

/// Each thread gets at least this many databases.
const DATABASES_PER_THREAD: usize = 32;

/// How a node starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// No application has a database open.
    Afresh,
    /// The previous daemon's mount has ended, but the machine has kept running. So the files are as that daemon left
    /// them, and a database with pending commits is resumed. Otherwise commits that have returned could be lost.
    Remount,
    /// The daemon restarts under a mount that has outlived the previous daemon, so applications may have databases
    /// open.
    Resume,
}

/// The directory of one database, and its number.
pub struct Slot {
    pub id: u64,
    pub directory: PathBuf,
}

/// Opens all slots, and returns the results in the same order. `Ok(None)` means that nothing was ever committed to the
/// database. Several threads share the work, because each of them mostly waits for the disk.
pub fn recover_all(slots: &[Slot], start: Start) -> Vec<Result<Option<Database>, StoreError>> {
    let recover =
        |slots: &[Slot]| -> Vec<_> { slots.iter().map(|slot| open_slot(slot, start)).collect() };
    let slots_per_thread = slots.len().div_ceil(THREADS_MAX).max(DATABASES_PER_THREAD);
    if slots.len() <= slots_per_thread {
        return recover(slots);
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = slots
            .chunks(slots_per_thread)
            .map(|slots| scope.spawn(move || recover(slots)))
            .collect();
        let results = threads.into_iter().flat_map(|thread| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        results.collect()
    })
}

/// Resumes the database of a slot if `start` allows that, and otherwise recovers it.
fn open_slot(slot: &Slot, start: Start) -> Result<Option<Database>, StoreError> {
    if start == Start::Resume
        && let Some(resumed) = resume(slot.id, &slot.directory)?
    {
        return Ok(Some(resumed));
    }
    if start == Start::Remount && has_tail(&slot.directory) {
        match resume(slot.id, &slot.directory) {
            Ok(Some(resumed)) => return Ok(Some(resumed)),
            Ok(None) => {}
            Err(why) => tracing::warn!(%why, "the pending commits of a database cannot be resumed"),
        }
    }
    // The previous daemon has left this marker if pending commits waited too long for a quorum. The WAL is discarded
    // below, so first copy the database to the directory `aside`, from which the operator can export it.
    if slot.directory.join(OVERDUE).exists() {
        match copy_aside(&slot.directory, SystemTime::now()) {
            Ok(kept) => tracing::warn!(kept = %kept.display(), "pending commits are set aside"),
            Err(error) => tracing::warn!(%error, "pending commits are dropped without a copy"),
        }
    }
    // A database that was idle had its files closed, and nothing to resume. Its file may be ahead of its metadata.
    let applied = match start {
        Start::Resume => AppliedState::load_closed(&slot.directory),
        Start::Afresh | Start::Remount => None,
    };
    recover_at(slot.id, &slot.directory, applied)
}

/// Recovers the database of a slot. Returns `None` if nothing was ever committed to it.
pub fn recover(id: u64, directory: &Path) -> Result<Option<Database>, StoreError> {
    recover_at(id, directory, None)
}

/// Like [`recover`]. `applied` is the state in which the previous daemon closed the database, if the machine has kept
/// running since. The Raft log then need not be replayed up to there.
fn recover_at(
    id: u64,
    directory: &Path,
    applied: Option<AppliedState>,
) -> Result<Option<Database>, StoreError> {
    // A saved state that this start does not use must not mislead a later one.
    if applied.is_none() {
        forget_applied(directory)?;
    }
    // The next wal-index gets a new number, because applications may still map an old one.
    let generation = discard_transient_files(directory)?.saturating_add(1);
    let path = directory.join("record");
    let Some(metadata) = DatabaseMetadata::read(&path)? else {
        let empty = fs::metadata(directory.join("database")).map_or(true, |meta| meta.len() == 0);
        let reason = "it is missing, and the database is not empty".to_owned();
        return if empty { Ok(None) } else { Err(StoreError::Record { path, reason }) };
    };
    // The saved state is useless if the metadata names a later entry, as it does while a snapshot is installed.
    let applied = applied.filter(|applied| applied.covers(&metadata));
    // A database gets its incarnation, the id of this life of its name, with its first commit.
    let incarnation = applied.as_ref().map_or(metadata.incarnation, |applied| applied.incarnation);
    if incarnation.is_none() {
        return Ok(None);
    }
    remove_stray_pinned_files(directory, metadata.pinned)?;
    let is_ahead = applied.is_some();
    let database = Database::open_at(id, directory, generation, metadata, applied)?;
    // A file that is ahead of the metadata has later versions of the pinned pages.
    if !is_ahead {
        database.file_writer().apply_pinned()?;
    }
    Ok(Some(database))
}

/// Removes the pinned files other than the one with the log index `named`. A crash leaves such a file if it comes before
/// the metadata file is written.
fn remove_stray_pinned_files(directory: &Path, named: Option<u64>) -> Result<(), StoreError> {
    let listing = |e| io_at("listing", directory)(e);
    let named = named.map(|index| [format!("pinned-{index}.ltx"), format!("pinned-{index}.pages")]);
    let is_named = |name: &str| named.iter().flatten().any(|named| named == name);
    for entry in fs::read_dir(directory).map_err(listing)? {
        let entry = entry.map_err(listing)?;
        let name = entry.file_name();
        let name = name.to_str().unwrap_or_default();
        if name.starts_with("pinned-") && !is_named(name) {
            remove_if_there(&entry.path()).map_err(io_at("removing", &entry.path()))?;
        }
    }
    Ok(())
}

/// Removes the files that must not survive a fresh start, because they could hide newer pages. Returns the highest
/// number in the names of the wal-indexes (`shm-<generation>`) that were there, or 0.
fn discard_transient_files(directory: &Path) -> Result<u64, StoreError> {
    // This turns off btrfs's copy-on-write for the files that will be created here, so that reserved space is usable.
    durable::overwrite_in_place(directory);
    let mut generation = 0;
    let listing = |e| io_at("listing", directory)(e);
    for entry in fs::read_dir(directory).map_err(listing)? {
        let path = entry.map_err(listing)?.path();
        let shm_generation = number_after(path.file_name(), "shm-");
        generation = generation.max(shm_generation.unwrap_or(0));
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        let is_wal_index = shm_generation.is_some();
        if is_wal_index {
            // Invalidate its content, so that an application that still maps it gets an error.
            shm::close(&path).map_err(io_at("closing", &path))?;
        }
        let is_work_file = matches!(name, "wal" | "journal" | "overlay" | "record.new");
        // These exist if the database was on its way to the directory `aside`, or has come back from there.
        let is_for_aside = ["database-wal", WHY, GAVE_WAY, OVERDUE].contains(&name);
        // These hold the open files and locks of the previous daemon's applications.
        let is_for_resuming =
            name.starts_with(RESTART_FILE_PREFIX) || name.starts_with(shm::LOCK_CACHE);
        if is_wal_index || is_work_file || is_for_aside || is_for_resuming {
            remove_if_there(&path).map_err(io_at("discarding", &path))?;
        }
    }
    durable::sync_directory(directory).map_err(io_at("syncing the directory", directory))?;
    Ok(generation)
}
