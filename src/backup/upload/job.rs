//! The slow parts of the backup, which the leader runs concurrently on threads of their own.
//!
//! The *target*, a bucket or a directory, stores each database in *lines*. A line is a directory with one full copy,
//! and LTX files with the later changes. Most jobs upload a database's changes to its newest line. The others remove
//! what has expired, or copy the restore points that are kept for longer.
//!
//! The [session](super::session) creates a [`Job`], a thread calls [`Job::run`], and the job goes back to the session
//! with its results in its fields. Only the session enters those into the *catalog*, the index of the backup.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use super::blocks::remove_unneeded;
use super::copying::{Copying, sweep};
use super::line::{Extension, LineWriter};
use crate::cluster::{Cluster, DatabaseVersion, Pause};
use crate::error::BackupError;
use crate::layout::{LineInfo, began_ms_of, remove_moments};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_blocks::BlockId;
use litefs_py_logic::cluster::BackupClaim;

/// One piece of work for one thread. A `claim` is the token of the job's leader. The job compares it with the catalog's
/// before it removes files that a later leader might need.
pub enum Job {
    Upload(Box<Upload>),
    /// Removes the lines that began before a time, including those that never came into the catalog. The blocks of large
    /// files that only those lines needed go with them.
    Removal {
        database: DatabaseName,
        before_ms: i64,
        claim: BackupClaim,
    },
    /// Removes the restore points (*moments*) from before a time.
    MomentRemoval {
        horizon_ms: i64,
    },
    /// Writes and merges the copies of the daily, weekly, monthly and named states.
    Copying(Box<Copying>),
    /// Removes the files of the copies that `Copying` has dropped from the catalog.
    Sweep {
        claim: BackupClaim,
    },
}

/// The upload of one database, with its input and its result.
pub struct Upload {
    pub database: DatabaseName,
    /// The state that the target has to reach at least.
    pub wanted: DatabaseVersion,
    /// The state for extending the database's open line, if this leader has that. After the job, it is the writer of
    /// the line that has received the upload.
    pub writer: Option<LineWriter>,
    /// The database's newest line in the catalog, if a new line may reuse its full copy.
    pub previous_line: Option<LineInfo>,
    /// Whether this leader has taken `previous_line` over from the last one, and has not tried to continue it yet. The
    /// job clears this when it has tried.
    pub is_inherited: bool,
    /// The latest time in the catalog. New files get a later one.
    pub latest_catalog_ms: i64,
    /// The blocks (pieces of large files) that are damaged in the target, and have to be sent again.
    pub damaged_blocks: BTreeSet<BlockId>,
    /// If this is set, the job also retries the blocks that were skipped because no node could provide them. The number
    /// only tells the session which of its requests for a retry has been served.
    pub block_retry: Option<u64>,
    /// Holds back the cluster's commits, so that all uploads read their databases as of one log entry. It is dropped as
    /// soon as the read transaction has begun.
    pub pause: Option<Pause>,
    /// A result: the catalog's entry for the line that the job has begun, if any.
    pub new_line: Option<LineInfo>,
}

impl Job {
    /// Whether the leader waits for this job before it completes a round of uploads. It does not wait for the jobs on
    /// long-term restore points, which can take hours.
    pub fn belongs_to_round(&self) -> bool {
        !matches!(self, Self::Copying(_) | Self::Sweep { .. })
    }

    pub fn run(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        match self {
            Self::Upload(upload) => upload.run(context),
            Self::Copying(copying) => copying.run(context),
            Self::Sweep { claim } => sweep(context, *claim),
            Self::MomentRemoval { horizon_ms } => remove_moments(&context.target, *horizon_ms),
            Self::Removal { database, before_ms, claim } => {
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
        let mut pause = self.pause.take();
        if self.writer.is_none() {
            // Without a writer, the job makes requests to the target before it reads the database. Commits must not
            // wait for those.
            pause = None;
        }
        if let Some(previous_line) = &self.previous_line
            && self.is_inherited
        {
            self.writer = LineWriter::resume(
                context,
                &self.database,
                &self.wanted,
                previous_line,
                self.latest_catalog_ms,
            )?;
        }
        self.is_inherited = false;
        // A *bridge* is a new leader's first file in an inherited line. One whose upload has failed may still arrive, and
        // a second one would overlap it. So that line is given up.
        self.writer.take_if(|writer| writer.needs_bridge() && writer.has_unconfirmed_file);
        if let Some(writer) = &mut self.writer
            && writer.extend(context, pause)? == Extension::Done
        {
            if self.block_retry.is_some() {
                writer.retry_skipped(context)?;
            }
            if !writer.stored.covers(&self.wanted) {
                // This node's files do not have the wanted state yet, so the session tries again.
                return Err(BackupError::Busy(self.database.clone()));
            }
            return Ok(());
        }
        // There is no line to extend, or the database no longer fits its line.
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
