//! Keeps databases open while the daemon restarts.
//!
//! The mount lives as long as some process holds its descriptors. So when the next daemon starts, applications may have
//! a database open, its wal-index mapped, and locks on it. The next daemon resumes with the same files
//! ([`Database::resume`]), because these applications read the files that Rule 9 discards at other starts.
//!
//! The files are exactly as the previous daemon left them, because only a process has ended, not the machine. The
//! [`RestartFile`] holds what that daemon knew in memory: the database's [`AppliedState`], and the open files and locks
//! of applications. If the files were closed, the progress is in the file `applied`. So the log is not replayed into a
//! database that already has its entries.
//!
//! [`RestartFile`]: super::files::restart_file::RestartFile

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use super::changed_pages::PageWatches;
use super::checksum_file::{self, ChecksumFile};
use super::checksums::{Changes, ChecksumTable};
use super::database::Database;
use super::error::{StoreError, io_at};
use super::files::bytes::read_full;
use super::files::open_files::{Closed, Files, OpenFiles, RESTART_FILE_PREFIX, journal_mode};
use super::files::restart_file::{Inherited, RestartValue};
use super::progress::{AppliedState, forget_applied};
use super::record::Record;
use super::state::State;
use litefs_py_base::Position;
use litefs_py_logic::ltx::lock_page;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, frame_offset};
use litefs_py_logic::sqlite::{
    DatabaseHeader, FrameHeader, IndexHeader, WalTip, header, wal_index,
};

impl Database {
    /// Saves the progress for the next daemon. Call this whenever the progress has changed.
    pub(super) fn save_progress(&self, state: &State) {
        self.write_progress(state, false);
    }

    /// Saves that a committed transaction is about to be written into the database file. If the process is killed
    /// during that write, the file has only some of the pages. The next daemon then writes all of them from the log.
    pub(super) fn save_pending_file_write(&self) {
        self.write_progress(&self.state(), true);
    }

    fn write_progress(&self, state: &State, file_changes: bool) {
        match postcard::to_allocvec(&(AppliedState::of(state), file_changes)) {
            Ok(progress) => self.save(RestartValue::Progress, &progress),
            Err(error) => {
                tracing::error!(database = %self.name(), %error, "could not save the database's progress for the next daemon");
            }
        }
    }

    /// Opens the files and saves the progress, so that the next daemon can resume. Call this before the database is
    /// used or changed.
    ///
    /// # Errors
    /// The files cannot be opened.
    pub fn begin_use(&self) -> Result<(), StoreError> {
        self.files()?;
        self.save_progress(&self.state());
        Ok(())
    }

    /// Saves the open files and locks of applications for the next daemon. Empty bytes mean that no application has the
    /// database open.
    pub fn save_users(&self, users: &[u8]) {
        self.save(RestartValue::Users, users);
    }

    /// Saves the transaction that is about to be proposed, for the next daemon.
    pub fn save_proposal(&self, proposal: &[u8]) {
        self.save(RestartValue::Proposal, proposal);
    }

    /// Returns the header of the wal-index. If the last commit is in the WAL, also returns its end and its first frame.
    ///
    /// # Errors
    /// The wal-index cannot be read.
    pub fn wal_ends(&self) -> Result<(IndexHeader, Option<(WalTip, u32)>), StoreError> {
        let live = self.live_header(&self.view()?)?;
        let state = self.state();
        let committed = state.head.tip.map(|tip| {
            let before = state.visible.tip.filter(|before| before.salts == tip.salts);
            (tip, before.map_or(0, |before| before.frame.min(tip.frame - 1)) + 1)
        });
        Ok((live, committed))
    }

    fn save(&self, value: RestartValue, bytes: &[u8]) {
        // If the files are closed, no application uses them and there is nothing to resume.
        let Ok(files) = self.files_if_open() else { return };
        if let Err(error) = files.restart.write(value, bytes) {
            tracing::warn!(
                database = %self.name(), ?value, %error,
                "could not save the restart state; programs that have the database open will have to open it again after a restart of this node"
            );
        }
    }

    /// Takes the state that the previous daemon left. Returns `None` if the files were closed.
    pub fn take_inherited(&self) -> Option<Inherited> {
        self.inherited.lock().take()
    }

    /// Resumes a database whose files the previous daemon had open. Returns `None` if they were closed, or if nobody
    /// uses the database and it must be recovered from the log.
    ///
    /// # Errors
    /// Applications have the database open, and its files cannot be read or do not match the saved progress.
    pub(super) fn resume(id: u64, folder: &Path) -> Result<Option<Self>, StoreError> {
        let Some(generation) = last_generation(folder)? else { return Ok(None) };
        let files = OpenFiles::reopen(folder, generation)?;
        // If no progress was saved, nothing has changed since the files were opened.
        let Some(progress) = files.restart.read(RestartValue::Progress) else { return Ok(None) };
        let users = files.restart.read(RestartValue::Users).unwrap_or_default();
        let is_used = !users.is_empty();
        match Self::resume_with(id, folder, (files, generation), &progress, users) {
            Err(why) if !is_used => {
                tracing::debug!(%why, "the log is replayed into a database that nobody has open");
                forget_applied(folder)?;
                Ok(None)
            }
            resumed => resumed.map(Some),
        }
    }

    fn resume_with(
        id: u64,
        folder: &Path,
        (files, generation): (OpenFiles, u64),
        progress: &[u8],
        users: Vec<u8>,
    ) -> Result<Self, StoreError> {
        let path = folder.join("record");
        let unusable = |reason: String| StoreError::Record { path: path.clone(), reason };
        let (progress, rest): (AppliedState, _) =
            postcard::take_from_bytes(progress).map_err(|e| unusable(e.to_string()))?;
        // Older versions did not save this flag.
        let file_changes = postcard::from_bytes(rest).unwrap_or(false);
        let record = Record::read(&path)?.ok_or_else(|| unusable("it is missing".into()))?;
        if !progress.is_not_before(&record) {
            return Err(unusable(
                "it names a snapshot that is only partly in the database file".into(),
            ));
        }
        let page_size = progress.page_size;
        let pages = progress.head.pages;
        let loaded = checksum_file::load(folder, page_size, pages);
        let is_right = |table: &ChecksumTable| table.total() == progress.head.position.checksum;
        let loaded =
            loaded.map(|loaded| with_wal(loaded, &files, &progress, folder)).transpose()?;
        let loaded = loaded.filter(is_right);
        let checksums_from_file = loaded.is_some();
        let scan = || {
            let read = ChecksumTable::scan(&files.main, page_size, pages);
            let read =
                read.map_err(io_at("computing the checksums of the inherited files in", folder))?;
            with_wal(read, &files, &progress, folder)
        };
        let table = loaded.map_or_else(scan, Ok)?;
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
        read_full(&files.main, 0, &mut head).map_err(io_at("reading", folder))?;
        if pages != 0
            && let Err(source) = DatabaseHeader::parse(&head)
        {
            // The WAL may have all pages, but programs read the database file's header before they open the WAL.
            return Err(StoreError::Header { name: record.name, source });
        }
        let mode = journal_mode(&files.main).map_err(io_at("reading", folder))?;
        let proposal = files.restart.read(RestartValue::Proposal);
        let files = Files {
            open: Some(Arc::new(files)),
            closed: Closed { mode, len: 0 },
            generation: generation + 1,
            gone: false,
        };
        let state = State {
            table,
            sums: ChecksumFile::Missing,
            checksums_from_file,
            incarnation: progress.incarnation,
            head: progress.head,
            visible: progress.visible,
            record,
            recovering: false,
            watches: PageWatches::default(),
        };
        let database = Self::of(id, folder, files, state);
        let journal = File::options().read(true).write(true).open(folder.join("journal"));
        *database.journal.lock() = journal.ok().map(Arc::new);
        *database.inherited.lock() = Some(Inherited { users, proposal });
        Ok(database)
    }
}

/// The generation of the files that were open last.
fn last_generation(folder: &Path) -> Result<Option<u64>, StoreError> {
    let listing = |e| io_at("listing", folder)(e);
    let mut last = None;
    for entry in fs::read_dir(folder).map_err(listing)? {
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
    folder: &Path,
) -> Result<ChecksumTable, StoreError> {
    let AppliedState { page_size, head, .. } = progress;
    let reading = |e| io_at("computing the checksums of the inherited files in", folder)(e);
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
