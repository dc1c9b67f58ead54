//! Makes finished uploads visible to restores, by writing the objects that refer to them to the backup *target*, a
//! bucket or a directory. In the order of writing, these are:
//!
//! 1. The *catalog*, the target's index. It lists each database's *lines*, the directories with its backup files. It also
//!    has the *claim*, the token of the one leader that may write to the target.
//! 2. The *moments*, the restore points with the positions of all databases.
//! 3. The *head*, which names the newest moment, so that a restore notices if that moment is missing.
//!
//! The names of restore points and the results of test restores go into the catalog here too.

use std::time::Instant;

use super::UploadSession;
use crate::drill::DrillFindings;
use crate::error::BackupError;
use crate::layout::{DrillResult, mark_damaged};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Naming;

/// How often the catalog is written while uploads only extend lines. Restores find such files without the catalog.
const CATALOG_WRITE_PERIOD_MS: i64 = 60_000;

impl UploadSession {
    /// Writes the catalog and the moments as needed, so that restores find what the jobs have sent. Returns two things:
    ///
    /// 1. The entry of the Raft log up to which a restore now finds everything.
    /// 2. Since when the target has lacked something, or `None` if it lacks nothing.
    pub fn write_catalog_and_moments(&mut self) -> Result<(u64, Option<Instant>), BackupError> {
        let now_ms = self.context.cluster.now_ms();
        // The catalog comes first, because the moments refer to its lines.
        let is_claim_checked = self.write_or_check_catalog(now_ms)?;
        self.write_moments(now_ms, is_claim_checked)?;
        if self.moments.has_written() {
            // After midnight, this adds the daily restore point to the catalog, which the next call then writes.
            self.must_write_catalog =
                self.retention.note_midnight(&self.context, &mut self.catalog)?;
        }
        let oldest_backlog = self.oldest_backlog();
        let mut complete_index = oldest_backlog.map_or(self.moment_index, |backlog| backlog.index);
        // Somebody who waits for the backup waits until this index reaches the end of the log. A retry of blocks (pieces
        // of large files) adds no entry to the log, so one entry less is reported until the retry is done.
        if self.must_retry_blocks(&DatabaseName::tree()) {
            complete_index = complete_index.saturating_sub(1);
        }
        Ok((complete_index, oldest_backlog.map(|backlog| backlog.since)))
    }

    /// Writes the catalog if that is necessary or periodically due, or else checks the claim if that is necessary.
    /// Returns whether it has done either. Both prove that this leader still owns the backup.
    fn write_or_check_catalog(&mut self, now_ms: i64) -> Result<bool, BackupError> {
        let addresses = self.context.cluster.addresses();
        self.must_write_catalog |= addresses != self.catalog.summary.addresses;
        self.catalog.summary.addresses = addresses;
        if !self.must_write_catalog && !self.must_check_claim {
            return Ok(false);
        }
        if self.must_write_catalog || now_ms - self.catalog_written_ms >= CATALOG_WRITE_PERIOD_MS {
            self.catalog.summary.index = self.wanted.index.max(self.catalog.summary.index);
            self.catalog.write(&self.context.target)?;
            self.catalog_written_ms = now_ms;
            self.removals.note_written_catalog(&self.catalog);
        } else {
            self.catalog.check_claim(&self.context.target)?;
        }
        self.must_write_catalog = false;
        self.must_check_claim = false;
        Ok(true)
    }

    /// Writes the moments that are ready, and then the head if that is due.
    fn write_moments(&mut self, now_ms: i64, is_claim_checked: bool) -> Result<(), BackupError> {
        self.moments.give_up_on_ended_uploads(|name| self.pending.contains_key(name));
        let has_written_moment = self.moments.write(&self.context.target, now_ms)?;
        // While changes keep coming, the head is written only periodically, or for somebody who waits.
        let are_changes_coming = has_written_moment || !self.pending.is_empty();
        let is_head_wanted =
            self.is_awaited || (self.moments.is_head_behind() && !are_changes_coming);
        if is_head_wanted || self.moments.is_head_old(now_ms) {
            // All leaders write the same object, so a deposed one must not overwrite its successor's.
            if !is_claim_checked {
                self.catalog.check_claim(&self.context.target)?;
            }
            self.moments.write_head(&self.context.target, self.catalog.summary.claim)?;
        }
        // The wait is over once the target has a complete moment of the present state.
        if self.has_current_moment() {
            self.is_awaited = false;
        }
        Ok(())
    }

    /// Whether the target has a complete moment of what the cluster had at the last round.
    pub fn has_current_moment(&self) -> bool {
        self.moments.last_if_restorable().is_some()
    }

    /// Keeps the current moment under a name, or forgets a name, and writes the catalog.
    pub fn keep_or_forget(&mut self, naming: &Naming) -> Result<(), BackupError> {
        match naming {
            Naming::Keep(name) => {
                let moment = self
                    .moments
                    .last_if_restorable()
                    .ok_or(BackupError::Busy(DatabaseName::tree()))?;
                self.retention.keep_named(
                    &self.context,
                    &mut self.catalog,
                    moment,
                    name.as_str(),
                )?;
            }
            Naming::Forget(name) => self.retention.forget(&mut self.catalog, name.as_str())?,
        }
        self.must_write_catalog = true;
        self.write_catalog_and_moments().map(drop)
    }

    /// Records a test restore (a *drill*) that `node` began when the target had the log entry `index`. The databases and
    /// blocks that it could not restore are uploaded again.
    pub fn note_drill(&mut self, node: String, index: u64, findings: DrillFindings) {
        let ended_ms = self.context.cluster.now_ms();
        // Mark what is damaged. A database with a damaged line becomes pending in the next round. The "copies" are the
        // files of long-term restore points, which cannot be uploaded again.
        for name in &findings.damaged {
            self.catalog.change_line(name, |line| line.is_damaged = true);
        }
        for (name, file) in &findings.damaged_copies {
            mark_damaged(&mut self.catalog.change(name).copies, file);
        }
        for file in &findings.incomplete_copies {
            let copies = self.catalog.change(&DatabaseName::tree()).copies.iter_mut();
            for content in copies.filter_map(|copy| copy.content.as_mut()) {
                content.lacks_blocks |= content.file == *file;
            }
        }
        if findings.failure.is_some() {
            // The damage may be in a moment or in the head.
            self.moments.rewrite_in_next_round();
        }
        self.damaged_blocks.extend(findings.damaged_blocks);
        // Record where the next drill continues to read blocks, and the result for the backup's status.
        if let Some(cursor) = findings.cursor {
            self.catalog.summary.drill_cursor = cursor;
        }
        if findings.failure.is_none() && findings.covers_all_databases {
            self.catalog.summary.last_good_drill_ms = Some(ended_ms);
        }
        self.catalog.summary.drill =
            Some(DrillResult { ended_ms, index, node, failure: findings.failure });
        self.must_write_catalog = true;
    }
}
