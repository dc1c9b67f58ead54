//! Uploads one database to its *line*: a directory in the backup *target* (a bucket or a directory) with a full copy,
//! and LTX files with the later changes. The target's index, the *catalog*, has a [`LineInfo`] for each line.
//!
//! A leader gets a [`LineWriter`] by [beginning](LineWriter::begin) a line, or by [resuming](LineWriter::resume) the
//! last leader's. It then calls [`LineWriter::extend`] whenever the database has changed.
//!
//! The changes are stored in *levels*. Level 0 gets a file at each upload. Higher levels repeat the same changes in
//! fewer files, when [`due_levels`] says so.
//!
//! One database is special: the *tree* stores the cluster's ordinary files, and refers to *blocks*, the pieces of large
//! files. A block gets a rising number when a file first uses it. Blocks are uploaded before the state of the tree that
//! refers to them.
//!
//! # Rules
//!
//! - **A line has one history.** It has one writer at a time, one full copy, and one *incarnation* of the database,
//!   which ends when that is deleted. Only a later leader of the same running cluster continues it. Without
//!   this, two histories would meet in one directory, and be restored as a state that never existed.
//! - **Late files are bridged.** If uploads of the last leader may still arrive, the next leader's first file is a
//!   *bridge*, which a restore takes in place of all of them ([`BRIDGE_LEVEL`]). Without this, Litestream would apply a
//!   late file and then an overlapping one, and keep a wrong page that was changed in the first and changed back later.
//! - **Files are made from the pages that differ.** They are read from the database as it is, never from the Raft log
//!   or from other files, so after hours without the target one file has all that was missed. Without this, an outage
//!   or a new leader would cost a full copy of every database.

use std::collections::BTreeSet;
use std::time::Duration;

use super::blocks::{self, Skipped};
use super::full_copy::{LineEnd, StoredFullCopy, sums_path};
use super::job::UploadContext;
use super::levels::{Level, due_levels};
use super::local_file::LocalFile;
use crate::cluster::{BlockList, ChangeTracker, DatabaseVersion, Pause, ReadTransaction};
use crate::error::BackupError;
use crate::layout::{
    BRIDGE_LEVEL, FileName, LEVELS, LineInfo, differing_pages, new_line_name, put_sums,
};
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::since_boot;
use litefs_py_blocks::BlockId;
use litefs_py_store::PageSet;

/// The result of [`LineWriter::extend`].
#[derive(PartialEq, Eq)]
pub enum Extension {
    Done,
    /// The database was replaced, or has changed its format.
    NeedsNewLine,
}

/// Where a new line gets its full copy from.
enum FullCopy {
    Upload,
    /// The storage duplicates that of an earlier line, and only the `changed` pages are uploaded.
    Reuse {
        earlier: Box<StoredFullCopy>,
        changed: PageSet,
    },
}

impl FullCopy {
    /// Reuses `earlier` if that is close to the state `present`, whose pages have the checksums `sums`.
    fn choose(earlier: Option<StoredFullCopy>, present: &DatabaseVersion, sums: &[u64]) -> Self {
        if let Some(earlier) = earlier
            && let Some(changed) = earlier.changes(present, sums)
        {
            Self::Reuse { earlier: Box::new(earlier), changed }
        } else {
            Self::Upload
        }
    }

    /// Writes the first file of the line in `directory` to the local disk. Returns `None` if the reused copy already has
    /// the state that `transaction` reads.
    fn make_first_file(
        &self,
        context: &UploadContext,
        transaction: &dyn ReadTransaction,
        directory: &str,
        time_ms: i64,
    ) -> Result<Option<LocalFile>, BackupError> {
        let txid = transaction.version().position.txid;
        let (name, changed) = match self {
            Self::Upload => (FileName::full_copy(txid), None),
            Self::Reuse { earlier, .. } if earlier.header.max_txid == txid => return Ok(None),
            Self::Reuse { earlier, changed } => {
                (FileName::changes(0, earlier.header.max_txid, txid), Some(changed))
            }
        };
        LocalFile::make(context, transaction, directory, name, changed, time_ms).map(Some)
    }
}

/// How far the upload of the tree's blocks has come.
struct BlockUploads {
    /// The target has the blocks up to this number. It is `None` if the database has no blocks.
    last_sent: Option<i64>,
    /// The exceptions to that: the blocks that were skipped because no node could provide them.
    skipped: Skipped,
    /// Whether the last attempt to send blocks has failed, perhaps after many of them.
    has_failed: bool,
}

impl BlockUploads {
    /// The state after all blocks of `list` have been sent, except for the `skipped` ones.
    fn new(list: Option<&BlockList>, skipped: Skipped) -> Self {
        Self { last_sent: list.map(|list| list.last_number), skipped, has_failed: false }
    }

    /// Uploads the blocks that are new since `last_sent`.
    fn send(&mut self, context: &UploadContext, list: &BlockList) -> Result<(), BackupError> {
        // The flag stays set if `?` returns below. The next attempt then asks the target which blocks have arrived.
        let is_retry = std::mem::replace(&mut self.has_failed, true);
        self.skipped.extend(if is_retry && !list.blocks.is_empty() {
            blocks::send_missing(context, list, &BTreeSet::new())?
        } else {
            let all: Vec<_> = list.blocks.iter().map(|(_, block)| block).collect();
            blocks::send_blocks(context, &all)?
        });
        self.last_sent = Some(list.last_number);
        self.has_failed = false;
        Ok(())
    }
}

/// What this leader has to know in order to extend the line of one database.
pub struct LineWriter {
    database: DatabaseName,
    directory: String,
    block_uploads: BlockUploads,
    /// Whether the upload of a file has failed. That file may still arrive at any time, so the line is not handed over.
    pub has_unconfirmed_file: bool,
    /// Reports the pages that change.
    tracker: Box<dyn ChangeTracker>,
    levels: Vec<Level>,
    /// What goes into the bridge, if the next upload has to begin with one.
    bridge: Option<Level>,
    /// The newest state that the target has.
    pub stored: DatabaseVersion,
    /// The time of the last file, whether it arrived or not.
    pub time_ms: i64,
}

impl LineWriter {
    /// Uploads the first files of a new line, and returns its writer with its entry for the catalog. The line has at
    /// least the state `wanted`, and a time after `after_ms`. The `damaged` blocks are sent even if the target has
    /// them.
    ///
    /// If the full copy of `previous_line` is still close to the database, the storage duplicates it, and only the
    /// pages that differ are uploaded.
    pub fn begin(
        context: &UploadContext,
        database: &DatabaseName,
        wanted: &DatabaseVersion,
        previous_line: Option<&LineInfo>,
        after_ms: i64,
        damaged: &BTreeSet<BlockId>,
    ) -> Result<(Self, LineInfo), BackupError> {
        let target = &context.target;
        let earlier_copy = match previous_line {
            Some(line) => StoredFullCopy::read(target, database, line)?,
            None => None,
        };

        // Begin a read transaction, and get the checksums of all pages, and the tree's blocks.
        let tracker = context.cluster.watch(database)?;
        let mut sums = Vec::new();
        let read_at = since_boot();
        let transaction = tracker.read(&mut PageSet::default(), Some(&mut sums))?;
        // A new leader may not have applied yet all that the last leader has uploaded. A state *covers* itself and the
        // earlier states of its incarnation.
        let transaction = transaction.filter(|transaction| transaction.version().covers(wanted));
        let transaction = transaction.ok_or_else(|| BackupError::Busy(database.clone()))?;
        let stored = transaction.version();
        let block_list = all_blocks(context, database, read_at)?;
        let time_ms = context.cluster.now_ms().max(after_ms + 1);
        let txid = stored.position.txid;

        let full_copy = FullCopy::choose(earlier_copy, &stored, &sums);
        let (full_txid, full_ms) = match &full_copy {
            FullCopy::Upload => (txid, time_ms),
            FullCopy::Reuse { earlier, .. } => {
                (earlier.header.max_txid, earlier.header.timestamp_ms)
            }
        };
        let info = LineInfo {
            name: new_line_name(time_ms),
            incarnation: stored.incarnation,
            began_ms: time_ms,
            first: txid,
            full_copy_txid: full_txid,
            full_copy_ms: full_ms,
            position: stored.position,
            is_open: true,
            is_stale: false,
            is_damaged: false,
            ended_ms: None,
            uses_blocks: block_list.is_some(),
            lacks_blocks: false,
            needs_bridge: false,
        };
        let directory = info.directory(database);

        // Write the first file to the local disk, and end the read transaction before anything is uploaded.
        let file = full_copy.make_first_file(context, &*transaction, &directory, time_ms)?;
        drop(transaction);

        // Upload the blocks and the file, and complete the full copy. After a failure, the directory is discarded.
        let discard = |_: &BackupError| {
            // Best effort: retention removes what is left.
            let _ = target.storage.remove_directory(&directory);
        };
        let mut skipped = Skipped::new();
        if let Some(list) = &block_list {
            skipped = blocks::begin_line(context, &info, list, damaged).inspect_err(discard)?;
        }
        if let Some(file) = file {
            file.send(target).inspect_err(discard)?;
        }
        let changed_since_copy = match full_copy {
            FullCopy::Upload => {
                put_sums(target, &sums_path(&directory), &sums, time_ms).inspect_err(discard)?;
                PageSet::default()
            }
            FullCopy::Reuse { earlier, changed } => {
                if let Err(error) = earlier.copy_to(target, &directory).inspect_err(discard) {
                    tracing::warn!(%database, %error, "the target does not copy files; uploading the whole database");
                    // Begin again without a previous line. Of the damaged blocks, only skipped ones are left to send.
                    return Self::begin(context, database, wanted, None, time_ms, &skipped);
                }
                changed
            }
        };

        // Level 0 is up to date. The higher levels continue from the full copy.
        let mut higher_level = Level::new(full_txid, time_ms);
        higher_level.changed = changed_since_copy;
        let mut levels = vec![higher_level; usize::from(LEVELS)];
        levels[0] = Level::new(txid, time_ms);
        let writer = Self {
            database: database.clone(),
            directory,
            block_uploads: BlockUploads::new(block_list.as_ref(), skipped),
            has_unconfirmed_file: false,
            tracker,
            levels,
            bridge: None,
            stored,
            time_ms,
        };
        Ok((writer, info))
    }

    /// Takes over a line of the last leader, without adding a file to it. Its next files have at least the state
    /// `wanted`, and times after `after_ms`. Returns `None` if the database needs a new line.
    pub fn resume(
        context: &UploadContext,
        database: &DatabaseName,
        wanted: &DatabaseVersion,
        info: &LineInfo,
        after_ms: i64,
    ) -> Result<Option<Self>, BackupError> {
        let end = match LineEnd::read(&context.target, database, info) {
            Err(error) if error.is_damage() => None,
            end => end?,
        };
        let Some(LineEnd { version: stored, sums: stored_sums, mut levels, time_ms }) = end else {
            return Ok(None);
        };
        // Check that the database, as this node has it, continues from the end of the line.
        let tracker = context.cluster.watch(database)?;
        let mut sums = Vec::new();
        let read_at = since_boot();
        let present = tracker
            .read(&mut PageSet::default(), Some(&mut sums))?
            .map(|transaction| transaction.version());
        let present = present.ok_or_else(|| BackupError::Busy(database.clone()))?;
        if !present.covers(wanted) {
            // A new leader's files may not show yet all that the last leader has read.
            return Err(BackupError::Busy(database.clone()));
        }
        let block_list = all_blocks(context, database, read_at)?;
        let is_continuation = present.incarnation == stored.incarnation
            && present.page_size == stored.page_size
            && (present.position.txid > stored.position.txid
                || present.position == stored.position)
            && block_list.is_some() == info.uses_blocks;
        if !is_continuation {
            return Ok(None);
        }
        // The pages that differ from the end of the line go into the next file of each level.
        let changed = differing_pages(&stored_sums, &sums);
        for level in &mut levels {
            level.changed.add(&changed);
        }
        let bridge_level = levels.pop();
        // No late file can go beyond a line that already ends at the present state.
        let needs_bridge = info.needs_bridge && present.position != stored.position;
        let skipped = match &block_list {
            Some(list) => blocks::send_missing(context, list, &BTreeSet::new())?,
            None => Skipped::new(),
        };
        Ok(Some(Self {
            database: database.clone(),
            directory: info.directory(database),
            block_uploads: BlockUploads::new(block_list.as_ref(), skipped),
            has_unconfirmed_file: false,
            tracker,
            levels,
            bridge: if needs_bridge { bridge_level } else { None },
            stored,
            time_ms: after_ms.max(time_ms),
        }))
    }

    pub fn needs_bridge(&self) -> bool {
        self.bridge.is_some()
    }

    pub fn lacks_blocks(&self) -> bool {
        !self.block_uploads.skipped.is_empty()
    }

    /// Tries the skipped blocks again. One that the tree no longer has is forgotten.
    pub fn retry_skipped(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        let list = context.cluster.list_blocks(None, since_boot())?;
        let all = list.iter().flat_map(|list| &list.blocks).map(|(_, block)| block);
        let skipped = &mut self.block_uploads.skipped;
        let to_retry: Vec<_> = all.filter(|block| skipped.contains(&block.id)).collect();
        *skipped = blocks::send_blocks(context, &to_retry)?;
        Ok(())
    }

    /// Uploads what has changed. `pause` holds back new commits until the read transaction has begun.
    pub fn extend(
        &mut self,
        context: &UploadContext,
        pause: Option<Pause>,
    ) -> Result<Extension, BackupError> {
        // Begin a read transaction. The tracker reports each changed page only once, even if the read fails, so the
        // levels get the pages before the result is looked at.
        let mut changed = PageSet::default();
        let read_at = since_boot();
        let transaction = self.tracker.read(&mut changed, None);
        drop(pause);
        for level in self.levels.iter_mut().chain(&mut self.bridge) {
            level.changed.add(&changed);
        }
        let Some(transaction) = transaction? else { return Ok(Extension::NeedsNewLine) };
        let present = transaction.version();
        if !present.covers(&self.stored) || present.page_size != self.stored.page_size {
            cov_mark::hit!(line_ends_with_its_database);
            return Ok(Extension::NeedsNewLine);
        }
        let last_sent = self.block_uploads.last_sent;
        let new_blocks = if self.database.is_tree() {
            // For a line without blocks, `i64::MAX` lists none, and the call only tells the tree's format.
            context.cluster.list_blocks(Some(last_sent.unwrap_or(i64::MAX)), read_at)?
        } else {
            None
        };
        // The tree has been upgraded to the format with blocks.
        if new_blocks.is_some() != last_sent.is_some() {
            return Ok(Extension::NeedsNewLine);
        }

        // Write the files to the local disk. The read transaction ends before anything is uploaded.
        self.time_ms = context.cluster.now_ms().max(self.time_ms + 1);
        let new_bytes = self.levels[0].bytes(present.page_size);
        if present.position != self.stored.position {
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
        Ok(Extension::Done)
    }

    /// Uploads the result of [`Self::make_files`], and records each file that has arrived in its level.
    fn send_files(
        &mut self,
        context: &UploadContext,
        files: Vec<(u8, LocalFile)>,
        present: &DatabaseVersion,
    ) -> Result<(), BackupError> {
        for (number, file) in files {
            file.send(&context.target).inspect_err(|_| self.has_unconfirmed_file = true)?;
            if number == BRIDGE_LEVEL {
                // The state counts as stored with the file of level 0, which comes next.
                continue;
            }
            let up_to_date = Level::new(present.position.txid, self.time_ms);
            if self.bridge.take().is_some() {
                cov_mark::hit!(late_files_are_bridged);
                // A restore takes no lower file that begins before the end of the bridge, so all levels start there.
                self.levels.fill(up_to_date);
            } else {
                self.levels[usize::from(number)] = up_to_date;
            }
            self.stored = *present;
        }
        Ok(())
    }

    /// Writes the files of one upload to the local disk, and returns them with their levels, in the order in which they
    /// have to be sent. `present` is the state that `transaction` reads.
    fn make_files(
        &self,
        context: &UploadContext,
        transaction: &dyn ReadTransaction,
        present: &DatabaseVersion,
    ) -> Result<Vec<(u8, LocalFile)>, BackupError> {
        let levels = match &self.bridge {
            // Level 0 gets its file too, so that it has no gap, which a restore would take for a lost file.
            Some(bridge) => vec![(BRIDGE_LEVEL, bridge), (0, &self.levels[0])],
            None => due_levels(&self.levels, present, self.time_ms),
        };
        let mut files = Vec::new();
        for (number, level) in levels {
            let name = FileName::changes(number, level.after, present.position.txid);
            let changed = Some(&level.changed);
            let file = LocalFile::make(
                context,
                transaction,
                &self.directory,
                name,
                changed,
                self.time_ms,
            )?;
            files.push((number, file));
        }
        Ok(files)
    }
}

/// Lists all blocks of the tree, for a read transaction that began at `read_at`. The cluster retains the blocks of that
/// state only for a limited time. Returns `None` for any other database, and for a tree in the format without blocks.
fn all_blocks(
    context: &UploadContext,
    database: &DatabaseName,
    read_at: Duration,
) -> Result<Option<BlockList>, BackupError> {
    if database.is_tree() { context.cluster.list_blocks(None, read_at) } else { Ok(None) }
}
