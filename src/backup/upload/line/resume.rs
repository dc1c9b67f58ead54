//! Lets a new leader continue a *line* of the last leader: a directory in the backup with a full copy of a database,
//! and LTX files with the later changes.
//!
//! If uploads of the last leader may still arrive, the next file has to be a *bridge*, which a restore takes in place of
//! them.

use std::collections::BTreeSet;

use super::block_uploads::{BlockUploads, all_blocks};
use super::end::LineEnd;
use super::{LineWriter, read_with_sums};
use crate::cluster::DatabaseVersion;
use crate::error::BackupError;
use crate::layout::{LineInfo, differing_pages};
use crate::upload::blocks::{self, Skipped};
use crate::upload::job::UploadContext;
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::since_boot;

impl LineWriter {
    /// Makes the writer for a line of the last leader, without adding a file to it. Its next files have at least the
    /// state `wanted`, and times after `after_ms`. Returns `None` if the database needs a new line.
    pub fn resume(
        context: &UploadContext,
        database: &DatabaseName,
        wanted: &DatabaseVersion,
        line: &LineInfo,
        after_ms: i64,
    ) -> Result<Option<Self>, BackupError> {
        let end = match LineEnd::read(&context.target, database, line) {
            Err(error) if error.is_damage() => None,
            end => end?,
        };
        let Some(LineEnd { version: stored, sums: stored_sums, mut levels, time_ms }) = end else {
            return Ok(None);
        };
        // Check that the database, as this node has it, continues from the end of the line.
        let tracker = context.cluster.watch(database)?;
        let read_at = since_boot();
        let (transaction, sums) = read_with_sums(&*tracker, database, wanted)?;
        let present = transaction.version();
        drop(transaction);
        let block_list = all_blocks(context, database, read_at)?;
        let is_continuation = present.incarnation == stored.incarnation
            && present.page_size == stored.page_size
            && (present.position.txid > stored.position.txid
                || present.position == stored.position)
            && block_list.is_some() == line.uses_blocks;
        if !is_continuation {
            return Ok(None);
        }
        // The pages that differ from the end of the line go into the next file of each level.
        let changed = differing_pages(&stored_sums, &sums);
        for level in &mut levels {
            level.changed.add(&changed);
        }
        // The last of the levels is that of bridges. The writer keeps it apart from the regular ones.
        let bridge_level = levels.pop();
        // No late file can go beyond a line that already ends at the present state.
        let needs_bridge = line.needs_bridge && present.position != stored.position;
        let skipped = match &block_list {
            Some(list) => blocks::send_missing(context, list, &BTreeSet::new())?,
            None => Skipped::new(),
        };
        Ok(Some(Self {
            database: database.clone(),
            directory: line.directory(database),
            block_uploads: BlockUploads::new(block_list.as_ref(), skipped),
            has_unconfirmed_file: false,
            tracker,
            levels,
            bridge: if needs_bridge { bridge_level } else { None },
            stored,
            time_ms: after_ms.max(time_ms),
        }))
    }
}
