//! The slow parts of the backup, which the Raft leader runs concurrently on threads of their own.
//!
//! The *target*, a bucket or a directory, stores each database in *lines*. A line is a directory with one full copy,
//! and LTX files with the pages that have changed since. The *catalog* is the index of the whole backup.
//!
//! The leader's loop for one target, the [session](super::session), creates a [`Job`], and a thread calls [`Job::run`].
//! The job then goes back to the session with its results in its fields, and only the session enters those into the
//! catalog. The main job is the [`Upload`] of one database. The others remove or copy old data.
//!
//! An upload needs a [`LineWriter`], which tracks the pages that have changed since the line's last file.
//! [`Upload::run`] has three cases:
//!
//! 1. This leader has a writer from its last upload, and adds the changes to that line. This is the usual case.
//! 2. The leader is new. It tries to make a writer for the line that the last leader has left, and then extends that.
//! 3. Neither is possible, so it begins a new line.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::blocks::remove_unneeded;
use super::copying::{Copying, sweep};
use super::line::{ExtendOutcome, LineWriter};
use crate::cluster::{Cluster, DatabaseVersion, PauseGuard};
use crate::error::BackupError;
use crate::layout::{LineInfo, began_ms_of, remove_moments};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_blocks::BlockId;
use litefs_py_logic::cluster::BackupClaim;

/// One piece of work for one thread.
///
/// A `claim` is the token that the job's leader has written into the catalog. Some removals take place only if the
/// catalog still has that token, because a later leader may need the data: those of *blocks*, which hold the content of
/// large files, and those of `SweepKeptFiles`.
pub enum Job {
    Upload(Box<Upload>),
    /// Removes the lines that began before a time, including those that never came into the catalog. The blocks of large
    /// files that only those lines needed go with them.
    RemoveLines {
        database: DatabaseName,
        before_ms: i64,
        claim: BackupClaim,
    },
    /// Removes the restore points, called *moments*, from before a time.
    RemoveMoments {
        horizon_ms: i64,
    },
    /// Writes and merges the files of the *kept states*. Those are the daily, weekly, monthly and named restore points,
    /// which are copied so that they outlive the lines.
    CopyKeptStates(Box<Copying>),
    /// Removes the files that `CopyKeptStates` has dropped from the catalog.
    SweepKeptFiles {
        claim: BackupClaim,
    },
}

/// The upload of one database, with its input and its result.
pub struct Upload {
    pub database: DatabaseName,
    /// The state that the target has to reach at least.
    pub wanted: DatabaseVersion,
    /// The writer of the database's current line, if this leader has one. After the job, it is the writer of the line
    /// that has received the upload.
    pub writer: Option<LineWriter>,
    /// The database's newest line in the catalog, if a new line may reuse its full copy.
    pub previous_line: Option<LineInfo>,
    /// Whether `previous_line` was left by the last leader, and this one has yet to make a writer for it. The job clears
    /// this when it has tried.
    pub must_resume: bool,
    /// The latest time in the catalog. New files get a later one.
    pub latest_catalog_ms: i64,
    /// The blocks (pieces of large files) that are damaged in the target, and have to be sent again.
    pub damaged_blocks: BTreeSet<BlockId>,
    /// If this is set, the job also retries the blocks that were skipped because no node could provide them. The number
    /// only tells the session which of its requests for a retry has been served.
    pub block_retry: Option<u64>,
    /// Holds back the cluster's commits, so that all uploads read their databases as of one log entry. It is dropped as
    /// soon as the read transaction has begun.
    pub pause: Option<PauseGuard>,
    /// A result: the catalog's entry for the line that the job has begun, if any.
    pub new_line: Option<LineInfo>,
}

impl Job {
    /// Whether the leader waits for this job before it completes a *round*, the uploads that it starts about every
    /// second. It does not wait for the jobs on kept states, which can take hours.
    pub fn belongs_to_round(&self) -> bool {
        !matches!(self, Self::CopyKeptStates(_) | Self::SweepKeptFiles { .. })
    }

    pub fn run(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        match self {
            Self::Upload(upload) => upload.run(context),
            Self::CopyKeptStates(copying) => copying.run(context),
            Self::SweepKeptFiles { claim } => sweep(context, *claim),
            Self::RemoveMoments { horizon_ms } => remove_moments(&context.target, *horizon_ms),
            Self::RemoveLines { database, before_ms, claim } => {
                let storage = &context.target.storage;
                let lines = storage.list(database.as_str(), "")?;
                // However late this runs, it removes no line of a later leader, because those have later times.
                let mut old =
                    lines.iter().filter(|line| began_ms_of(line).is_some_and(|ms| ms < *before_ms));
                old.try_for_each(|line| storage.remove_directory(&format!("{database}/{line}")))?;
                // Blocks belong to the tree, the database that stores the ordinary files.
                if database.is_tree() { remove_unneeded(context, *claim) } else { Ok(()) }
            }
        }
    }
}

impl Upload {
    /// Continues the database's line if that is possible, and otherwise begins a new one.
    fn run(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        // Uploads of a lost leader may still arrive in its line. So the next leader's first file there is a *bridge*,
        // which a restore takes in place of those. If the upload of a bridge has failed, it may still arrive too, and a
        // second bridge would overlap it. Such a line is given up.
        if self.writer.as_ref().is_some_and(LineWriter::has_unconfirmed_bridge) {
            self.writer = None;
        }
        let mut pause = self.pause.take();
        if self.writer.is_none() {
            // Without a writer, the job makes slow requests to the target before it reads the database. The cluster's
            // commits must not wait for those, so the pause ends here.
            pause = None;
        }
        self.resume_inherited_line(context)?;
        if let Some(writer) = &mut self.writer
            && writer.extend(context, pause)? == ExtendOutcome::Done
        {
            if self.block_retry.is_some() {
                writer.retry_skipped_blocks(context)?;
            }
            if !writer.stored.covers(&self.wanted) {
                // This node's files do not have the wanted state yet, so the session tries again.
                return Err(BackupError::Busy(self.database.clone()));
            }
            return Ok(());
        }
        // There is no line to extend, or the database no longer fits its line.
        self.begin_line(context)
    }

    /// Makes the writer for a line of the last leader, if the database has such a line and can continue it.
    fn resume_inherited_line(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        if let Some(previous_line) = &self.previous_line
            && self.must_resume
        {
            self.writer = LineWriter::resume(
                context,
                &self.database,
                &self.wanted,
                previous_line,
                self.latest_catalog_ms,
            )?;
        }
        self.must_resume = false;
        Ok(())
    }

    fn begin_line(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        self.writer = None;
        let (writer, info) = LineWriter::begin(
            context,
            &self.database,
            &self.wanted,
            self.previous_line.as_ref(),
            self.latest_catalog_ms,
            &self.damaged_blocks,
        )?;
        self.writer = Some(writer);
        self.new_line = Some(info);
        Ok(())
    }
}

/// What every job needs: the cluster to read from, a local directory for temporary files, and the target to write to.
#[derive(Clone)]
pub struct UploadContext {
    pub cluster: Arc<dyn Cluster>,
    pub scratch: PathBuf,
    pub target: Target,
}
