//! Opens the databases that a node finds in its data directory when it starts.
//!
//! Each database has a numbered directory, its *slot*, and is opened in one of two ways:
//!
//! - To *recover* it is to discard its WAL and go back to what is durable. The slot's *metadata file*, `record`, names
//!   the Raft log entry from which the caller replays. It may also name a *pinned file*, with durable pages that the
//!   database file lacks, because a reader held back a checkpoint or a snapshot was being installed.
//! - To *resume* it is to take it over with its WAL and wal-index as they are (`resume.rs`). That is possible only if
//!   the machine has kept running.
//!
//! | [`Start`] | Resumes | Recovers |
//! |---|---|---|
//! | `Afresh` | none | all |
//! | `MountEnded` | those with *pending commits*, which are in the WAL but not yet in the Raft log | the others |
//! | `MountKept` | those that the previous daemon had open | the others |
//!
//! With `MountKept`, recovery has a shortcut. When the previous daemon closed an idle database, it saved its *state at
//! close* ([`AppliedState`]). The database file is still in that state, so the replay begins there.
//!
//! # Rules
//!
//! - **A start discards the WAL.** Unless a database is resumed, its WAL, wal-index and journal are discarded, even hot
//!   ones. The database file and the Raft log have everything that is committed. Without that, after a power loss
//!   SQLite could take old frames for valid, because their checksums still are, and read them in place of newer pages.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::copy_aside::copy_aside_pending_commits;
use super::names::{INTACT_MARKER, OVERDUE_MARKER, REASON_FILE, number_after};
use super::resume::{has_pending_commits, resume};
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::files::bytes::remove_if_there;
use crate::files::open_files::RESTART_FILE_PREFIX;
use crate::files::shm;
use crate::lock_cache::LOCK_CACHE_PREFIX;
use crate::metadata::{DatabaseMetadata, METADATA_FILE};
use crate::restart::{AppliedState, remove_state_at_close};
use litefs_py_base::durable;

/// The largest number of threads that read databases.
const THREADS_MAX: usize = 16;

/// Each thread gets at least this many databases.
const DATABASES_PER_THREAD: usize = 32;

/// What has survived of the previous daemon when a node starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// Only what was synced can be trusted, and no application has a database open.
    Afresh,
    /// The mount has ended, but the machine has kept running, so the files are as that daemon left them.
    MountEnded,
    /// The mount has outlived that daemon, so applications may have databases open.
    MountKept,
}

/// The directory of one database, and its number.
pub struct Slot {
    pub id: u64,
    pub directory: PathBuf,
}

/// Opens all slots, and returns the results in the same order. `Ok(None)` means that nothing was ever committed to the
/// database. Several threads share the work, because each of them mostly waits for the disk.
pub fn open_all(slots: &[Slot], start: Start) -> Vec<Result<Option<Database>, StoreError>> {
    let open_each =
        |slots: &[Slot]| -> Vec<_> { slots.iter().map(|slot| open_slot(slot, start)).collect() };
    let slots_per_thread = slots.len().div_ceil(THREADS_MAX).max(DATABASES_PER_THREAD);
    if slots.len() <= slots_per_thread {
        return open_each(slots);
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = slots
            .chunks(slots_per_thread)
            .map(|slots| scope.spawn(move || open_each(slots)))
            .collect();
        let results = threads.into_iter().flat_map(|thread| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        results.collect()
    })
}

/// Resumes or recovers the database of a slot, as the table above says.
fn open_slot(slot: &Slot, start: Start) -> Result<Option<Database>, StoreError> {
    let resumed = match start {
        Start::Afresh => None,
        Start::MountEnded => resume_if_commits_are_pending(slot),
        Start::MountKept => resume(slot.id, &slot.directory)?,
    };
    if resumed.is_some() {
        return Ok(resumed);
    }
    set_aside_overdue_commits(slot);
    let state_at_close = match start {
        Start::MountKept => AppliedState::load_state_at_close(&slot.directory),
        Start::Afresh | Start::MountEnded => None,
    };
    recover_from(slot.id, &slot.directory, state_at_close)
}

/// Resumes a database with pending commits, whose COMMIT may have returned already and which a recovery would lose.
fn resume_if_commits_are_pending(slot: &Slot) -> Option<Database> {
    if !has_pending_commits(&slot.directory) {
        return None;
    }
    resume(slot.id, &slot.directory).unwrap_or_else(|why| {
        tracing::warn!(%why, "the pending commits of a database cannot be resumed");
        None
    })
}

/// Copies the database and its WAL to the directory `aside`, from which the operator can export it, if the previous
/// daemon has marked its pending commits as having waited too long for a quorum.
fn set_aside_overdue_commits(slot: &Slot) {
    if slot.directory.join(OVERDUE_MARKER).exists() {
        match copy_aside_pending_commits(&slot.directory, SystemTime::now()) {
            Ok(kept) => tracing::warn!(kept = %kept.display(), "pending commits are set aside"),
            Err(error) => tracing::warn!(%error, "pending commits are dropped without a copy"),
        }
    }
}

/// Recovers the database of a slot. Returns `None` if nothing was ever committed to it.
pub fn recover(id: u64, directory: &Path) -> Result<Option<Database>, StoreError> {
    recover_from(id, directory, None)
}

/// Like [`recover`], with the shortcut if there is a `state_at_close`.
fn recover_from(
    id: u64,
    directory: &Path,
    state_at_close: Option<AppliedState>,
) -> Result<Option<Database>, StoreError> {
    // If this start has no state at close to use, one that is still on disk must not mislead a later start.
    if state_at_close.is_none() {
        remove_state_at_close(directory)?;
    }
    // This turns off btrfs's copy-on-write for the files that will be created here, so that reserved space is usable.
    durable::disable_copy_on_write(directory);
    let last_generation = discard_transient_files(directory)?;
    // The next wal-index gets a new number, because applications may still map an old one.
    let generation = last_generation.saturating_add(1);
    let path = directory.join(METADATA_FILE);
    let Some(metadata) = DatabaseMetadata::read(&path)? else {
        return check_is_empty(directory, path).map(|()| None);
    };
    // The state at close is useless if the metadata names a later entry, as it does while a snapshot is installed.
    let shortcut = state_at_close.filter(|state| state.covers(&metadata));
    // A database gets its incarnation, the id of this life of its name, with its first commit.
    let incarnation = shortcut.as_ref().map_or(metadata.incarnation, |state| state.incarnation);
    if incarnation.is_none() {
        return Ok(None);
    }
    remove_stray_pinned_files(directory, metadata.pinned)?;
    // A database file in its state at close has the pinned pages already, or later versions of them.
    let lacks_pinned_pages = shortcut.is_none();
    let database = Database::open_from(id, directory, generation, metadata, shortcut)?;
    if lacks_pinned_pages {
        database.file_writer().apply_pinned()?;
    }
    Ok(Some(database))
}

/// Fails if a slot whose metadata file is missing from `path` has data.
fn check_is_empty(directory: &Path, path: PathBuf) -> Result<(), StoreError> {
    let is_empty = fs::metadata(directory.join("database")).map_or(true, |meta| meta.len() == 0);
    let reason = "it is missing, and the database is not empty".to_owned();
    if is_empty { Ok(()) } else { Err(StoreError::Record { path, reason }) }
}

/// Removes the pinned files other than the one with the log index `named`, which has either of two formats. A crash
/// leaves such a file if it comes before the metadata file is written.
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
            shm::invalidate(&path).map_err(io_at("closing", &path))?;
        }
        // `overlay` has the uncommitted pages of a rollback-journal writer, and `record.new` is unfinished metadata.
        let is_work_file = matches!(name, "wal" | "journal" | "overlay" | "record.new");
        // These exist if the database was on its way to the directory `aside`, or has come back from there.
        let is_for_aside =
            ["database-wal", REASON_FILE, INTACT_MARKER, OVERDUE_MARKER].contains(&name);
        // These hold the open files and locks of the previous daemon's applications.
        let is_for_resuming =
            name.starts_with(RESTART_FILE_PREFIX) || name.starts_with(LOCK_CACHE_PREFIX);
        if is_wal_index || is_work_file || is_for_aside || is_for_resuming {
            remove_if_there(&path).map_err(io_at("discarding", &path))?;
        }
    }
    durable::sync_directory(directory).map_err(io_at("syncing the directory", directory))?;
    Ok(generation)
}
