//! Begins a new *line* for a database: a directory in the backup *target* (a bucket or a directory) with a full copy,
//! to which later uploads add LTX files with the changes.
//!
//! [`LineWriter::begin`] makes the line, and the [`LineWriter`] that holds the state for those later uploads:
//!
//! 1. It reads the database with a checksum of each page, and chooses a [`FullCopy`]. If fewer than half of the pages
//!    differ from the previous line's full copy, that copy is reused. Otherwise, the whole database is uploaded.
//! 2. It writes the line's first file to the local disk: all pages, or only those that differ from the reused copy.
//! 3. For the *tree*, the database with the cluster's ordinary files, it uploads the *blocks*, the pieces of large files.
//!    Blocks that no node can provide are *skipped*.
//! 4. It uploads the first file. For a new full copy it adds the checksums, with which the next line will compare. A
//!    reused copy is duplicated within the target instead. If that fails, it begins again with a full upload.
//!
//! For example, the previous full copy is at transaction 100, and the database at 140. With reuse, the new line has that
//! copy (`full_copy_txid` is 100) and one file for 101 to 140. It begins with the state at 140 (`first_txid`).

use std::collections::BTreeSet;

use super::block_uploads::{BlockUploads, all_blocks};
use super::{LineWriter, read_with_sums};
use crate::cluster::{DatabaseVersion, ReadTransaction};
use crate::error::BackupError;
use crate::layout::{FileName, LEVELS, LineInfo, put_sums, unique_name};
use crate::upload::blocks::{self, Skipped};
use crate::upload::full_copy::{StoredFullCopy, sums_path};
use crate::upload::job::UploadContext;
use crate::upload::levels::Level;
use crate::upload::local_file::LocalFile;
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::since_boot;
use litefs_py_blocks::BlockId;
use litefs_py_store::PageSet;

impl LineWriter {
    /// Uploads the first files of a new line. Returns its writer, and its entry for the *catalog*, the target's index.
    ///
    /// Fails with `Busy` if this node's database has not reached the state `wanted` yet. The line's time is later than
    /// `after_ms`, even if the clock is behind. `blocks_to_resend` are sent even if the target has them.
    pub fn begin(
        context: &UploadContext,
        database: &DatabaseName,
        wanted: &DatabaseVersion,
        previous_line: Option<&LineInfo>,
        after_ms: i64,
        blocks_to_resend: &BTreeSet<BlockId>,
    ) -> Result<(Self, LineInfo), BackupError> {
        let target = &context.target;
        let earlier_copy = match previous_line {
            Some(line) => StoredFullCopy::read(target, database, line)?,
            None => None,
        };

        // Write the first file to the local disk, and end the read transaction before anything is uploaded.
        let tracker = context.cluster.watch(database)?;
        let read_at = since_boot();
        let (transaction, sums) = read_with_sums(&*tracker, database, wanted)?;
        let present = transaction.version();
        let block_list = all_blocks(context, database, read_at)?;
        let time_ms = context.cluster.now_ms().max(after_ms + 1);
        let full_copy = FullCopy::choose(earlier_copy, &present, &sums);
        let line = full_copy.describe_line(&present, time_ms, block_list.is_some());
        let directory = line.directory(database);
        let file = full_copy.make_first_file(context, &*transaction, &directory, time_ms)?;
        drop(transaction);

        // Upload the blocks and the file, and complete the full copy. After a failure, the directory is discarded.
        let discard = |_: &BackupError| {
            // Best effort: retention removes what is left.
            let _ = target.storage.remove_directory(&directory);
        };
        let skipped = match &block_list {
            Some(list) => {
                blocks::begin_line(context, &line, list, blocks_to_resend).inspect_err(discard)?
            }
            None => Skipped::new(),
        };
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
                    // Begin again without a previous line. The blocks have just been sent, except for the skipped ones.
                    return Self::begin(context, database, wanted, None, time_ms, &skipped);
                }
                changed
            }
        };

        let writer = Self {
            database: database.clone(),
            directory,
            block_uploads: BlockUploads::new(block_list.as_ref(), skipped),
            has_unconfirmed_file: false,
            tracker,
            levels: initial_levels(&line, changed_since_copy),
            // A bridge is a file that supersedes late uploads of an earlier leader. A new directory gets none of those.
            bridge: None,
            stored: present,
            time_ms,
        };
        Ok((writer, line))
    }
}

/// Returns what the next file of each *level* of a new line has to contain. Level 0 gets a file at each upload, and
/// higher levels repeat the same changes in fewer files.
///
/// Level 0 is up to date. The higher levels have no file yet, so they continue from the full copy.
fn initial_levels(line: &LineInfo, changed_since_copy: PageSet) -> Vec<Level> {
    let mut higher_level = Level::new(line.full_copy_txid, line.began_ms);
    higher_level.changed = changed_since_copy;
    let mut levels = vec![higher_level; usize::from(LEVELS)];
    levels[0] = Level::new(line.position.txid, line.began_ms);
    levels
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

    /// The catalog's entry for a line that begins with the state `present`.
    fn describe_line(
        &self,
        present: &DatabaseVersion,
        time_ms: i64,
        uses_blocks: bool,
    ) -> LineInfo {
        let txid = present.position.txid;
        let (full_copy_txid, full_copy_ms) = match self {
            Self::Upload => (txid, time_ms),
            Self::Reuse { earlier, .. } => (earlier.header.max_txid, earlier.header.timestamp_ms),
        };
        LineInfo {
            name: unique_name(time_ms),
            incarnation: present.incarnation,
            began_ms: time_ms,
            first_txid: txid,
            full_copy_txid,
            full_copy_ms,
            position: present.position,
            is_open: true,
            is_stale: false,
            is_damaged: false,
            ended_ms: None,
            uses_blocks,
            lacks_blocks: false,
            needs_bridge: false,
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
