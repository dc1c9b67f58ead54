//! Finds the databases that have to be uploaded, makes a job for each, and enters its result into the *catalog*, the
//! index of the backup *target* (a bucket or a directory).
//!
//! An [`UploadSession`] is the state of one Raft leader's backup to one target. It works in *rounds*, about one a
//! second, and hands the transfers out as [`Job`]s. The target stores a database in *lines*, each a full copy with the
//! later changes. The newest is the *live* line, and a [`LineWriter`] has the state that is needed to extend it. A
//! database goes through these steps:
//!
//! 1. [`UploadSession::find_pending`] reads the cluster's committed states into `wanted`. A database whose live line
//!    lacks that state goes into `pending`.
//! 2. [`UploadSession::start_upload`] makes a job for it, and moves the line's writer from `writers` into the job. If
//!    the database is in `inherited`, the last leader has left its line, and the job has to make the writer first.
//! 3. [`UploadSession::finish_upload`] takes the writer back, and records in `catalog` how far the line reaches. That
//!    is the copy in memory. Two flags ask the end of the round to write it to the target (`must_write_catalog`), and
//!    to check that no other leader has taken the target over (`must_check_claim`).
//!
//! One database, the *tree*, stores the ordinary files, and refers to *blocks*, the pieces of large files. Two fields
//! are only for its uploads:
//!
//! - `damaged_blocks` are on the target, but a test restore could not read them. The tree's next line sends them again.
//! - `block_retries` is for blocks that the line lacks, because no node could provide them. From time to time it issues
//!   a numbered request for a retry, and the tree counts as not backed up until an upload has answered that request.

use std::collections::BTreeSet;
use std::time::Instant;

use super::pending::{Backlog, RunningUpload, is_busy};
use super::{FULL_COPY_PERIOD_MS, UploadSession};
use crate::cluster::{DatabaseVersion, PauseGuard};
use crate::error::BackupError;
use crate::upload::job::{Job, Upload};
use crate::upload::line::LineWriter;
use litefs_py_base::DatabaseName;
use litefs_py_config::BackupSettings;

impl UploadSession {
    /// Reads the committed states into `wanted`, and brings `pending` up to date with them.
    pub(super) fn find_pending(&mut self, settings: &BackupSettings, now_ms: i64) {
        self.round_began = Instant::now();
        self.wanted = self.context.cluster.committed();
        self.wanted.databases.retain(|name, _| !settings.excludes(name));
        self.pending.remove_unwanted(|name| self.wanted.databases.contains_key(name));
        // This closes the lines that are a day old or damaged, and those of deleted or excluded databases.
        self.close_lines(now_ms);
        // A database that becomes pending in this round was still up to date at the last *moment*, a restore point for
        // all databases. `last_moment_index` is that moment's entry in the Raft log.
        let backlog = Backlog { index: self.last_moment_index, since: self.round_began };
        for (name, version) in &self.wanted.databases {
            if self.is_backed_up(name, version) {
                self.pending.remove_unless_uploading(name);
            } else {
                self.pending.add(name, backlog);
            }
        }
        // A database with a writer sends only its changes, and such uploads go to the front of the queue.
        self.pending.rebuild_queue(now_ms, |name| self.writers.contains_key(name));
    }

    /// Whether the target has this state of the database, or a later one, in a line that can be trusted.
    fn is_backed_up(&self, name: &DatabaseName, version: &DatabaseVersion) -> bool {
        if self.due_block_retry(name).is_some() {
            return false;
        }
        let Some(line) = self.catalog.live_line(name) else { return false };
        // An upload reads the database as it is by then, so it may have sent a later state than was asked for.
        let has_sent_this_or_later =
            self.writers.get(name).is_some_and(|writer| writer.stored.covers(version));
        // A stale line may hold the history of another cluster, and a damaged one has failed a test restore.
        !line.is_stale
            && !line.is_damaged
            && (line.position == version.position || has_sent_this_or_later)
    }

    /// The number of the outstanding request for a retry, if this database's line lacks blocks.
    pub(super) fn due_block_retry(&self, name: &DatabaseName) -> Option<u64> {
        let request = self.block_retries.outstanding()?;
        self.catalog.live_line(name)?.lacks_blocks.then_some(request)
    }

    /// Marks a pending database as being uploaded, and returns the job for that. `pause` holds back the cluster's
    /// commits until the job has begun to read.
    pub(super) fn start_upload(
        &mut self,
        database: DatabaseName,
        pause: Option<&PauseGuard>,
        now_ms: i64,
    ) -> Option<Job> {
        let wanted = *self.wanted.databases.get(&database)?;
        let upload = RunningUpload { round_began: self.round_began, index: self.wanted.index };
        if !self.pending.note_start(&database, upload) {
            return None;
        }
        // The job may build on the live line only if its full copy is intact, and less than a day old.
        let previous_line = self
            .catalog
            .live_line(&database)
            .filter(|line| !line.is_damaged && now_ms - line.full_copy_ms < FULL_COPY_PERIOD_MS)
            .cloned();
        let writer = self.writers.remove(&database);
        let latest_catalog_ms = self.catalog.summary.time_ms;
        let damaged_blocks =
            if database.is_tree() { self.damaged_blocks.clone() } else { BTreeSet::new() };
        Some(Job::Upload(Box::new(Upload {
            damaged_blocks,
            must_resume: self.inherited.contains(&database),
            block_retry: self.due_block_retry(&database),
            database,
            wanted,
            writer,
            previous_line,
            latest_catalog_ms,
            pause: pause.cloned(),
            new_line: None,
        })))
    }

    /// Records how far an upload has come, which may be part of the way even if it has failed.
    pub(super) fn finish_upload(
        &mut self,
        upload: Upload,
        outcome: Result<(), BackupError>,
        now_ms: i64,
    ) {
        let Upload { database, writer, must_resume, new_line, damaged_blocks, block_retry, .. } =
            upload;
        // The job clears `must_resume` once it has tried to make the writer for an inherited line.
        if !must_resume {
            self.inherited.remove(&database);
        }
        if let Some(request) = block_retry
            && outcome.is_ok()
        {
            self.block_retries.note_answered(request, now_ms);
        }
        // Only now does the target have all of a new line's first state, so that the catalog may list it.
        if let Some(info) = new_line {
            self.catalog.change(&database).lines.push(info);
            self.damaged_blocks.retain(|id| !damaged_blocks.contains(id));
            self.must_write_catalog = true;
        }
        if let Some(writer) = writer {
            self.take_writer_back(&database, writer, outcome.is_ok());
        }
        // Whatever the job has sent counts only if this leader still owns the target, which has to be checked.
        self.must_check_claim |= !outcome.as_ref().is_err_and(is_busy);
        // A later round may want a newer state by now.
        let wanted = self.wanted.databases.get(&database);
        let is_up_to_date = wanted.is_some_and(|version| self.is_backed_up(&database, version));
        self.pending.note_end(&database, outcome, is_up_to_date, now_ms);
    }

    /// Copies the writer's progress into the catalog and into the restore points that wait for it (`moments`).
    fn take_writer_back(
        &mut self,
        database: &DatabaseName,
        writer: LineWriter,
        has_succeeded: bool,
    ) {
        self.catalog.change_line(database, |line| {
            self.must_write_catalog |= line.lacks_blocks != writer.lacks_blocks();
            // After a leader was lost, its uploads may still arrive. The line then needs a *bridge*, one file that a
            // restore takes in place of those late uploads.
            self.must_write_catalog |= line.needs_bridge != writer.needs_bridge();
            line.needs_bridge = writer.needs_bridge();
            line.position = writer.stored.position;
            line.lacks_blocks = writer.lacks_blocks();
        });
        // `time_ms` covers every file that may have arrived, and `stored_ms` only those that certainly have.
        self.catalog.summary.time_ms = self.catalog.summary.time_ms.max(writer.time_ms);
        let arrived_ms = has_succeeded.then_some(writer.time_ms);
        self.catalog.summary.stored_ms = self.catalog.summary.stored_ms.max(arrived_ms);
        self.moments.note_stored(database, Some(writer.stored.position));
        self.writers.insert(database.clone(), writer);
    }
}
