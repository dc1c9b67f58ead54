//! Resumes a database with the files that the previous daemon had open (`crate::restart`).

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use litefs_py_base::binary::DecodeError;

use crate::changed_pages::PageWatches;
use crate::checksum_file::{self, ChecksumFile};
use crate::checksums::{Changes, ChecksumTable};
use crate::database::Database;
use crate::error::{StoreError, io_at};
use crate::file_handles::FileHandles;
use crate::files::bytes::read_full;
use crate::files::open_files::{self, OpenFiles, RESTART_FILE_PREFIX};
use crate::files::restart_file::{Inherited, RestartFile, RestartValue};
use crate::location::Location;
use crate::progress::{AppliedState, forget_applied};
use crate::record::Record;
use crate::state::{State, WalTail};
use litefs_py_base::Position;
use litefs_py_logic::group::WithdrawnGroup;
use litefs_py_logic::ltx::lock_page;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, frame_offset};
use litefs_py_logic::sqlite::{DatabaseHeader, FrameHeader, WalTip, header, wal_index};

/// Resumes a database whose files the previous daemon had open. Returns `None` if they were closed, or if nobody
/// uses the database and it must be recovered from the log.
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
    match resume_with(id, directory, (files, generation), &progress, inherited) {
        Err(why) if !is_used => {
            tracing::debug!(%why, "the log is replayed into a database that nobody has open");
            forget_applied(directory)?;
            Ok(None)
        }
        resumed => resumed.map(Some),
    }
}

/// Whether the previous daemon has left pending commits in this slot.
pub fn has_tail(directory: &Path) -> bool {
    let tail = || {
        let path = open_files::restart_file_path(directory, last_generation(directory).ok()??);
        decode(&RestartFile::reopen(&path).ok()?.read(RestartValue::Progress)?).ok()?.tail
    };
    tail().is_some()
}

/// What the previous daemon has saved of a database's history.
struct SavedProgress {
    applied: AppliedState,
    /// The database file was being written.
    file_changes: bool,
    tail: Option<WalTail>,
    withdrawn_group: Option<WithdrawnGroup>,
}

/// Release 0.4.0 saves no tail, and 0.5.0 no withdrawn group.
fn decode(progress: &[u8]) -> Result<SavedProgress, DecodeError> {
    let ((applied, file_changes), rest) = postcard::take_from_bytes(progress)?;
    let (tail, rest) =
        if rest.is_empty() { (None, rest) } else { postcard::take_from_bytes(rest)? };
    let withdrawn_group = if rest.is_empty() { None } else { postcard::from_bytes(rest)? };
    Ok(SavedProgress { applied, file_changes, tail, withdrawn_group })
}

fn resume_with(
    id: u64,
    directory: &Path,
    (files, generation): (OpenFiles, u64),
    progress: &[u8],
    inherited: Inherited,
) -> Result<Database, StoreError> {
    let path = directory.join("record");
    let unusable = |reason: String| StoreError::Record { path: path.clone(), reason };
    let SavedProgress { applied: progress, file_changes, tail, withdrawn_group } =
        decode(progress).map_err(|e| unusable(e.to_string()))?;
    let record = Record::read(&path)?.ok_or_else(|| unusable("it is missing".into()))?;
    if !progress.is_not_before(&record) {
        return Err(unusable(
            "it names a snapshot that is only partly in the database file".into(),
        ));
    }
    let page_size = progress.page_size;
    let pages = progress.head.pages;
    let is_right = |table: &ChecksumTable| table.total() == progress.head.position.checksum;
    let loaded = match checksum_file::load(directory, page_size, pages) {
        Some(table) => Some(with_wal(table, &files, &progress, directory)?).filter(is_right),
        None => None,
    };
    let checksums_from_file = loaded.is_some();
    let table = if let Some(table) = loaded {
        table
    } else {
        let read = ChecksumTable::scan(&files.main, page_size, pages)
            .map_err(io_at("computing the checksums of the inherited files in", directory))?;
        with_wal(read, &files, &progress, directory)?
    };
    let found = Position { checksum: table.total(), ..progress.head.position };
    if found != progress.head.position && !file_changes {
        return Err(StoreError::Diverged {
            name: record.name,
            what: "the checksum of its inherited files",
            expected: progress.head.position,
            found,
        });
    }
    let mut head = [0; header::SIZE];
    read_full(&files.main, 0, &mut head).map_err(io_at("reading", directory))?;
    if pages != 0
        && let Err(source) = DatabaseHeader::parse(&head)
    {
        // The WAL may have all pages, but programs read the database file's header before they open the WAL.
        return Err(StoreError::Header { name: record.name, source });
    }
    let mode = open_files::journal_mode(&files.main).map_err(io_at("reading", directory))?;
    let location = Location::new(record.name.clone(), directory);
    let handles = FileHandles::inherited(location, files, mode, generation);
    let state = State {
        table,
        sums: ChecksumFile::Missing,
        checksums_from_file,
        incarnation: progress.incarnation,
        head: progress.head,
        visible: progress.visible,
        tail,
        withdrawn_group,
        record,
        recovering: false,
        watches: PageWatches::default(),
    };
    let database = Database::new(id, handles, state);
    database.rollback_journal().reopen();
    database.restart_state().inherit(inherited);
    Ok(database)
}

/// The generation of the files that were open last.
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
fn with_wal(
    mut table: ChecksumTable,
    files: &OpenFiles,
    progress: &AppliedState,
    directory: &Path,
) -> Result<ChecksumTable, StoreError> {
    let AppliedState { page_size, head, .. } = progress;
    let reading = |e| io_at("computing the checksums of the inherited files in", directory)(e);
    let live = files.shm.view().ok().and_then(|view| wal_index::read_header(&view).ok());
    // If the WAL was restarted since that commit, the database file has all of its pages.
    let tip = head.tip.filter(|tip| live.is_none_or(|live| live.salts == tip.salts));
    let Some(tip) = tip else { return Ok(table) };
    let mut changes = Changes::new(*page_size, head.pages);
    for (page, frame) in last_frames(&files.wal, &tip).map_err(reading)? {
        if page <= head.pages && page != lock_page(*page_size) {
            let mut bytes = vec![0; *page_size as usize];
            let at = frame_offset(*page_size, frame) + FRAME_HEADER_SIZE as u64;
            files.wal.read_exact_at(&mut bytes, at).map_err(reading)?;
            changes.page(page, &bytes).map_err(|e| reading(std::io::Error::other(e)))?;
        }
    }
    let preview = table.preview(&changes, head.position, head.position.txid);
    table.adopt(&preview);
    Ok(table)
}

/// The last frame of each page, up to the end of the WAL.
fn last_frames(wal: &File, tip: &WalTip) -> std::io::Result<BTreeMap<u32, u32>> {
    let mut frames = BTreeMap::new();
    for frame in 1..=tip.frame {
        let mut header = [0; FRAME_HEADER_SIZE];
        wal.read_exact_at(&mut header, frame_offset(tip.page_size, frame))?;
        frames.insert(FrameHeader::parse(&header).page, frame);
    }
    Ok(frames)
}
