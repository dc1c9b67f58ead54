//! Uploads the changes of one database to its *line*: a directory in the backup *target* (a bucket or a directory)
//! with a full copy, and LTX files with the later changes. Litestream can restore a line too.
//!
//! A leader gets a [`LineWriter`] by [beginning](LineWriter::begin) a line, or by [resuming](LineWriter::resume) the
//! last leader's. It then calls [`LineWriter::extend`] whenever the database has changed.
//!
//! The changes are stored in *levels*. Level 0 gets a file at each upload. Higher levels repeat the same changes in
//! fewer files, when [`due_levels`] says so. For each level, a [`Level`] collects the pages for its next file.
//!
//! One database is special: the *tree* stores the cluster's ordinary files, and refers to *blocks*, the pieces of large
//! files. Blocks are uploaded before the state of the tree that refers to them.
//!
//! # Rules
//!
//! - **A line has one history.** It has one writer at a time, one full copy, and one *incarnation* of the database,
//!   which ends when that is deleted. Only a later leader of the same running cluster continues it. Without
//!   this, two histories would meet in one directory, and be restored as a state that never existed.
//! - **Late files are bridged.** If uploads of the last leader may still arrive, the next leader's first file is a
//!   *bridge*. It is in the highest level ([`BRIDGE_LEVEL`]), so a restore takes it in place of all of them. Suppose
//!   that transaction 11 changes a page, and 13 changes it back. A late file 11-12 has that page, and the next leader's
//!   file 11-15 does not. Without a bridge, Litestream would apply both, and keep the page as of 11.
//! - **Files are made from the pages that differ.** They are read from the database as it is, never from the Raft log
//!   or from other files, so after hours without the target one file has all that was missed. Without this, an outage
//!   or a new leader would cost a full copy of every database.

mod begin;
mod block_uploads;
mod end;
mod resume;

use self::block_uploads::BlockUploads;
use super::job::UploadContext;
use super::levels::{Level, due_levels};
use super::local_file::LocalFile;
use crate::cluster::{ChangeTracker, DatabaseVersion, PauseGuard, ReadTransaction};
use crate::error::BackupError;
use crate::layout::{BRIDGE_LEVEL, FileName};
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::since_boot;
use litefs_py_store::PageSet;

/// The result of [`LineWriter::extend`].
#[derive(PartialEq, Eq)]
pub enum ExtendOutcome {
    Done,
    /// The database was replaced, or has changed its format.
    NeedsNewLine,
}

/// The files of one upload, ready on the local disk.
enum UploadFiles {
    /// One file for each level that is due, with the level's number, from 0 up.
    Regular(Vec<(u8, LocalFile)>),
    /// A bridge. Level 0 gets its file too, so that it has no gap, which a restore would take for a lost file.
    Bridged { bridge: LocalFile, level_0: LocalFile },
}

/// What this leader has to know in order to extend the line of one database.
pub struct LineWriter {
    database: DatabaseName,
    directory: String,
    block_uploads: BlockUploads,
    /// Whether the upload of a file has failed. That file may still arrive at any time, so the next leader must not be
    /// told that the line is safe to continue.
    pub has_unconfirmed_file: bool,
    /// Reports the pages that change.
    tracker: Box<dyn ChangeTracker>,
    /// The regular levels, from 0 up.
    levels: Vec<Level>,
    /// What goes into the bridge, if the next upload has to begin with one.
    bridge: Option<Level>,
    /// The newest state that the target has.
    pub stored: DatabaseVersion,
    /// The time of the last file, whether it arrived or not.
    pub time_ms: i64,
}

impl LineWriter {
    pub fn needs_bridge(&self) -> bool {
        self.bridge.is_some()
    }

    /// Whether an attempt to upload the bridge has failed. It may still arrive.
    pub fn has_unconfirmed_bridge(&self) -> bool {
        self.needs_bridge() && self.has_unconfirmed_file
    }

    /// Whether blocks were skipped because no node could provide them.
    pub fn lacks_blocks(&self) -> bool {
        self.block_uploads.has_skipped()
    }

    pub fn retry_skipped_blocks(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        self.block_uploads.retry_skipped(context)
    }

    /// Uploads what has changed. `pause` holds back new commits until the read transaction has begun.
    pub fn extend(
        &mut self,
        context: &UploadContext,
        pause: Option<PauseGuard>,
    ) -> Result<ExtendOutcome, BackupError> {
        // Begin a read transaction. The tracker reports each changed page only once, even if the read fails, so the
        // levels get the pages before the result is looked at.
        let mut changed = PageSet::default();
        let read_at = since_boot();
        let transaction = self.tracker.read(&mut changed, None);
        drop(pause);
        for level in self.levels.iter_mut().chain(&mut self.bridge) {
            level.changed.add(&changed);
        }
        let Some(transaction) = transaction? else { return Ok(ExtendOutcome::NeedsNewLine) };
        let present = transaction.version();
        if !present.covers(&self.stored) || present.page_size != self.stored.page_size {
            cov_mark::hit!(line_ends_with_its_database);
            return Ok(ExtendOutcome::NeedsNewLine);
        }
        let new_blocks = if self.database.is_tree() {
            self.block_uploads.list_new(context, read_at)?
        } else {
            None
        };
        // A tree that has been upgraded to the format with blocks cannot continue a line without them.
        if new_blocks.is_some() != self.block_uploads.line_uses_blocks() {
            return Ok(ExtendOutcome::NeedsNewLine);
        }

        // Write the files to the local disk. The read transaction ends before anything is uploaded.
        self.time_ms = context.cluster.now_ms().max(self.time_ms + 1);
        let new_bytes = self.levels[0].bytes(present.page_size);
        if present.position != self.stored.position {
            // Count this upload, so that each higher level knows how much its next file would spare a restore.
            for level in &mut self.levels {
                level.replaced_files += 1;
                level.replaced_bytes += new_bytes;
            }
        }
        let files = self.make_files(context, &*transaction, &present)?;
        drop(transaction);

        // Upload the blocks, and then the files.
        if let Some(list) = new_blocks {
            cov_mark::hit!(blocks_are_sent_before_the_tree);
            self.block_uploads.send(context, &list)?;
        }
        self.send_files(context, files, &present)?;
        Ok(ExtendOutcome::Done)
    }

    /// Writes the files of one upload to the local disk. `present` is the state that `transaction` reads.
    fn make_files(
        &self,
        context: &UploadContext,
        transaction: &dyn ReadTransaction,
        present: &DatabaseVersion,
    ) -> Result<UploadFiles, BackupError> {
        let make_file = |number: u8, level: &Level| {
            let name = FileName::changes(number, level.after, present.position.txid);
            let changed = Some(&level.changed);
            LocalFile::make(context, transaction, &self.directory, name, changed, self.time_ms)
        };
        if let Some(bridge) = &self.bridge {
            let bridge = make_file(BRIDGE_LEVEL, bridge)?;
            return Ok(UploadFiles::Bridged { bridge, level_0: make_file(0, &self.levels[0])? });
        }
        let mut files = Vec::new();
        for (number, level) in due_levels(&self.levels, present, self.time_ms) {
            files.push((number, make_file(number, level)?));
        }
        Ok(UploadFiles::Regular(files))
    }

    /// Uploads the files, and records what has arrived.
    fn send_files(
        &mut self,
        context: &UploadContext,
        files: UploadFiles,
        present: &DatabaseVersion,
    ) -> Result<(), BackupError> {
        match files {
            UploadFiles::Regular(files) => {
                for (number, file) in files {
                    self.send_file(context, file)?;
                    self.levels[usize::from(number)] =
                        Level::new(present.position.txid, self.time_ms);
                    self.stored = *present;
                }
            }
            UploadFiles::Bridged { bridge, level_0 } => {
                self.send_file(context, bridge)?;
                self.send_file(context, level_0)?;
                cov_mark::hit!(late_files_are_bridged);
                self.bridge = None;
                // A restore takes no lower file that begins before the end of the bridge, so all levels start there.
                self.levels.fill(Level::new(present.position.txid, self.time_ms));
                self.stored = *present;
            }
        }
        Ok(())
    }

    fn send_file(&mut self, context: &UploadContext, file: LocalFile) -> Result<(), BackupError> {
        file.send(&context.target).inspect_err(|_| self.has_unconfirmed_file = true)
    }
}

/// For a new writer: begins a read transaction, and returns it with the checksum of each page. Fails with `Busy` if this
/// node does not have the state `wanted` yet, as on a new leader that has not applied all that the last one uploaded.
fn read_with_sums<'a>(
    tracker: &'a dyn ChangeTracker,
    database: &DatabaseName,
    wanted: &DatabaseVersion,
) -> Result<(Box<dyn ReadTransaction + 'a>, Vec<u64>), BackupError> {
    let mut sums = Vec::new();
    // The checksums show which pages differ, so the tracker's own report is not needed.
    let mut ignored_changes = PageSet::default();
    match tracker.read(&mut ignored_changes, Some(&mut sums))? {
        Some(transaction) if transaction.version().covers(wanted) => Ok((transaction, sums)),
        _ => Err(BackupError::Busy(database.clone())),
    }
}
