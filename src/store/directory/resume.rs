//! Takes over a database with the files that the previous daemon had open, after a restart of the daemon alone.
//!
//! The FUSE mount can outlive the daemon, so applications may still have the database open and its wal-index mapped.
//! The new daemon then cannot discard the WAL and replay the Raft log, as an ordinary start does. It *resumes* instead:
//!
//! 1. It reopens the WAL and the wal-index of the last *generation*, which is the number in the wal-index's file name.
//! 2. It reads the [`RestartFile`] of that generation, in which the previous daemon has saved the *progress*
//!    ([`SavedProgress`]) and the *users*, which are the open files and locks of the applications.
//! 3. It rebuilds the page checksums from the database file and the WAL. Their XOR is the checksum of the whole
//!    database, and has to equal the one that was saved for the *head*, the last committed transaction.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_py_base::binary::DecodeError;

use crate::changed_pages::PageWatches;
use crate::checksum_file::{self, ChecksumFile};
use crate::checksums::{ChecksumTable, PageChanges};
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::file_handles::FileHandles;
use crate::files::bytes::read_full;
use crate::files::open_files::{self, OpenFiles, RESTART_FILE_PREFIX};
use crate::files::restart_file::{InheritedRestartState, RestartFile, RestartValue};
use crate::location::Location;
use crate::metadata::{DatabaseMetadata, METADATA_FILE};
use crate::restart::{AppliedState, remove_state_at_close};
use crate::state::{HistoryState, WalTail};
use litefs_py_base::Position;
use litefs_py_logic::group::WithdrawnGroup;
use litefs_py_logic::ltx::lock_page;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, frame_offset};
use litefs_py_logic::sqlite::{DatabaseHeader, FrameHeader, WalTip, header, wal_index};

/// Resumes the database in `directory`, whose number is `id`. Returns `None` if the caller has to recover it from the
/// Raft log instead: its files were closed, or resuming has failed and no application has it open.
///
/// # Errors
/// Applications have the database open, and its files cannot be read or do not match the saved progress.
pub fn resume(id: u64, directory: &Path) -> Result<Option<Database>, StoreError> {
    let Some(generation) = last_generation(directory)? else { return Ok(None) };
    let files = OpenFiles::reopen(directory, generation)?;
    // If no progress was saved, nothing has changed since the files were opened.
    let Some(progress) = files.restart.read(RestartValue::Progress) else { return Ok(None) };
    let inherited = files.restart.inherited();
    let is_used = !inherited.users.is_empty();
    match resume_with(id, directory, files, generation, &progress, inherited) {
        Err(why) if !is_used => {
            tracing::debug!(%why, "the log is replayed into a database that nobody has open");
            // A state that was saved when the files were last closed is older than the files now, so the replay must not
            // begin there.
            remove_state_at_close(directory)?;
            Ok(None)
        }
        resumed => resumed.map(Some),
    }
}

/// Whether the previous daemon has left pending commits in this database's WAL, which no quorum had accepted yet.
pub fn has_pending_commits(directory: &Path) -> bool {
    saved_progress(directory).is_some_and(|saved| saved.tail.is_some())
}

/// Reads the progress from the newest restart file. Returns `None` if there is none, or if it cannot be read.
fn saved_progress(directory: &Path) -> Option<SavedProgress> {
    let generation = last_generation(directory).ok().flatten()?;
    let file = RestartFile::reopen(&open_files::restart_file_path(directory, generation)).ok()?;
    decode(&file.read(RestartValue::Progress)?).ok()
}

/// What the previous daemon has saved of a database's history.
struct SavedProgress {
    /// The last committed transaction (the *head*) and the last one that readers see, each with the database's checksum
    /// after it. It also has the page size, and the incarnation, which tells the database from earlier ones of its name.
    applied: AppliedState,
    /// Whether the database file was being written. Its checksum is then unknown, and the Raft log completes the write.
    was_writing_file: bool,
    /// The *pending commits* at the end of the WAL, which no quorum has accepted yet.
    tail: Option<WalTail>,
    /// The last group of commits that shared one log entry, was refused or timed out, and was undone by appending
    /// frames.
    withdrawn_group: Option<WithdrawnGroup>,
}

/// Decodes the saved progress. The last fields are optional: release 0.4.0 saves no tail, and 0.5.0 no withdrawn group.
fn decode(progress: &[u8]) -> Result<SavedProgress, DecodeError> {
    let ((applied, was_writing_file), rest) = postcard::take_from_bytes(progress)?;
    let (tail, rest) =
        if rest.is_empty() { (None, rest) } else { postcard::take_from_bytes(rest)? };
    let withdrawn_group = if rest.is_empty() { None } else { postcard::from_bytes(rest)? };
    Ok(SavedProgress { applied, was_writing_file, tail, withdrawn_group })
}

/// Builds the database from its reopened files, and fails if they do not match the encoded `progress`.
fn resume_with(
    id: u64,
    directory: &Path,
    files: OpenFiles,
    generation: u64,
    progress: &[u8],
    inherited: InheritedRestartState,
) -> Result<Database, StoreError> {
    // Progress that cannot be used is reported like a bad metadata file, as a `Record` error with that path.
    let path = directory.join(METADATA_FILE);
    let unusable = |reason: String| StoreError::Record { path: path.clone(), reason };
    let SavedProgress { applied, was_writing_file, tail, withdrawn_group } =
        decode(progress).map_err(|e| unusable(e.to_string()))?;
    let metadata =
        DatabaseMetadata::read(&path)?.ok_or_else(|| unusable("it is missing".into()))?;
    // Beside the restart file, the database has a metadata file, which says up to which entry of the log it is durable.
    // That entry is ahead of the progress only if the previous daemon ended while it installed a snapshot.
    if !applied.covers(&metadata) {
        return Err(unusable(
            "it names a snapshot that is only partly in the database file".into(),
        ));
    }

    let RebuiltChecksums { table, checksums_from_file } =
        rebuild_checksums(&files, &applied, directory)?;

    // Verify the files: their checksum, and the header of the database file.
    let found = Position { checksum: table.total(), ..applied.head.position };
    if found != applied.head.position && !was_writing_file {
        return Err(StoreError::Diverged {
            name: metadata.name,
            what: "the checksum of its inherited files",
            expected: applied.head.position,
            found,
        });
    }
    let mut header_bytes = [0; header::SIZE];
    read_full(&files.main, 0, &mut header_bytes).map_err(io_at("reading", directory))?;
    if applied.head.pages != 0
        && let Err(source) = DatabaseHeader::parse(&header_bytes)
    {
        // The WAL may have all pages, but programs read the database file's header before they open the WAL.
        return Err(StoreError::Header { name: metadata.name, source });
    }

    // Build the database. `recovering` is false, because it needs no replay of the Raft log before it is served.
    let mode = open_files::journal_mode(&files.main).map_err(io_at("reading", directory))?;
    let location = Location::new(metadata.name.clone(), directory);
    let handles = FileHandles::inherited(location, files, mode, generation);
    let state = HistoryState {
        page_checksums: table,
        // This makes the next transaction write the checksum file anew from the table.
        checksum_file: ChecksumFile::Missing,
        checksums_from_file,
        incarnation: applied.incarnation,
        head: applied.head,
        visible: applied.visible,
        tail,
        withdrawn_group,
        metadata,
        recovering: false,
        watches: PageWatches::default(),
    };
    let database = Database::new(id, handles, state);
    database.rollback_journal().reopen();
    database.restart_state().inherit(inherited);
    Ok(database)
}

/// The checksum of each page as of the head.
struct RebuiltChecksums {
    table: ChecksumTable,
    /// Whether they come from the checksum file, so that the pages were not read.
    checksums_from_file: bool,
}

/// Takes the checksums from the checksum file if their XOR is right, and otherwise reads all pages.
fn rebuild_checksums(
    files: &OpenFiles,
    applied: &AppliedState,
    directory: &Path,
) -> Result<RebuiltChecksums, StoreError> {
    let AppliedState { page_size, head, .. } = *applied;
    if let Some(loaded) = checksum_file::load(directory, page_size, head.pages) {
        let table = add_wal_pages(loaded, files, applied, directory)?;
        if table.total() == head.position.checksum {
            return Ok(RebuiltChecksums { table, checksums_from_file: true });
        }
    }
    let scanned = ChecksumTable::scan(&files.main, page_size, head.pages)
        .map_err(io_at("computing the checksums of the inherited files in", directory))?;
    let table = add_wal_pages(scanned, files, applied, directory)?;
    Ok(RebuiltChecksums { table, checksums_from_file: false })
}

/// Returns the highest generation that has a restart file, which is that of the files that were open last.
fn last_generation(directory: &Path) -> Result<Option<u64>, StoreError> {
    let listing = |e| io_at("listing", directory)(e);
    let mut last = None;
    for entry in fs::read_dir(directory).map_err(listing)? {
        let name = entry.map_err(listing)?.file_name();
        let number =
            name.to_str().and_then(|name| name.strip_prefix(RESTART_FILE_PREFIX)?.parse().ok());
        last = last.max(number);
    }
    Ok(last)
}

/// Computes the checksums as of the last committed transaction, by applying the pages in the WAL to `table`, which
/// describes the database file.
fn add_wal_pages(
    mut table: ChecksumTable,
    files: &OpenFiles,
    applied: &AppliedState,
    directory: &Path,
) -> Result<ChecksumTable, StoreError> {
    let AppliedState { page_size, head, .. } = applied;
    let reading = |e| io_at("computing the checksums of the inherited files in", directory)(e);
    let index_header = files.shm.view().ok().and_then(|view| wal_index::read_header(&view).ok());
    // `tip` is the last frame of that transaction. Without one, it was written straight into the database file.
    let Some(tip) = head.tip else { return Ok(table) };
    // If the WAL was restarted since that commit, the database file has all of its pages.
    if index_header.is_some_and(|current| current.salts != tip.salts) {
        return Ok(table);
    }
    let mut changes = PageChanges::new(*page_size, head.pages);
    for (page, frame) in last_frames(&files.wal, &tip).map_err(reading)? {
        if page <= head.pages && page != lock_page(*page_size) {
            let mut bytes = vec![0; *page_size as usize];
            let offset = frame_offset(*page_size, frame) + FRAME_HEADER_SIZE as u64;
            files.wal.read_exact_at(&mut bytes, offset).map_err(reading)?;
            changes.add_page(page, &bytes).map_err(|e| reading(std::io::Error::other(e)))?;
        }
    }
    // `preview` computes the checksums after the changes, and `adopt` stores them. The transaction number does not matter.
    let preview = table.preview(&changes, head.position, head.position.txid);
    table.adopt(&preview);
    Ok(table)
}

/// Maps each page in the WAL to its last frame up to `tip`.
fn last_frames(wal: &File, tip: &WalTip) -> std::io::Result<BTreeMap<u32, u32>> {
    let mut frames = BTreeMap::new();
    for frame in 1..=tip.frame {
        let mut header = [0; FRAME_HEADER_SIZE];
        wal.read_exact_at(&mut header, frame_offset(tip.page_size, frame))?;
        frames.insert(FrameHeader::parse(&header).page, frame);
    }
    Ok(frames)
}
