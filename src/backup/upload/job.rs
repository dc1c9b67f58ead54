//! The slow parts of the backup, which the leader runs concurrently on threads of their own.
//!
//! The *target*, a bucket or a directory, stores each database in *lines*. A line is a directory with one full copy,
//! and LTX files with the later changes. Most jobs upload a database's changes to its newest line. The others remove
//! what has expired, or copy the restore points that are kept for longer.
//!
//! The [session](super::session) creates a [`Job`], a thread calls [`Job::run`], and the job goes back to the session
//! with its results in its fields. Only the session enters those into the *catalog*, the index of the backup.
//!
//! # Rules
//!
//! - **Files go to the local disk first.** A backup file is written locally, and uploaded after the read transaction
//!   has ended. Without this, a slow target would hold back checkpoints, and the WAL would grow for as long.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Seek};
use std::path::PathBuf;
use std::sync::Arc;

use super::blocks::remove_unneeded;
use super::copying::{Copying, sweep};
use super::line::LineWriter;
use crate::cluster::{Cluster, DatabaseVersion, Pause, ReadTransaction};
use crate::error::{BackupError, io_at};
use crate::layout::{FileName, LineInfo, began_ms_of, remove_moments};
use crate::scratch::unnamed_file;
use crate::storage::Target;
use litefs_py_base::{Checksum, DatabaseName};
use litefs_py_blocks::BlockId;
use litefs_py_logic::cluster::BackupClaim;
use litefs_py_logic::ltx::{Header, LitestreamEncoder, WalSpan, lock_page};
use litefs_py_store::PageSet;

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
    /// Removes the restore points from before a time.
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
        // A bridge whose upload has failed may still arrive, and a second one would overlap it. So that line is given up.
        self.writer.take_if(|writer| writer.needs_bridge() && writer.has_unconfirmed_file);
        if let Some(writer) = &mut self.writer {
            let has_extended = writer.extend(context, pause)?;
            if has_extended {
                if self.block_retry.is_some() {
                    writer.retry_skipped(context)?;
                }
                if !writer.stored.covers(&self.wanted) {
                    // This node's files do not have the wanted state yet, so the session tries again.
                    return Err(BackupError::Busy(self.database.clone()));
                }
                return Ok(());
            }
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

/// An LTX file on the local disk that is ready to be uploaded, and is encrypted already if the target has a key.
pub struct LocalFile {
    /// Its path in the target.
    path: String,
    file: File,
    time_ms: i64,
}

impl LocalFile {
    /// Makes a file for the line in `directory`, with the `changed` pages of a read transaction, or with all for `None`.
    pub fn make(
        context: &UploadContext,
        transaction: &dyn ReadTransaction,
        directory: &str,
        name: FileName,
        changed: Option<&PageSet>,
        time_ms: i64,
    ) -> Result<Self, BackupError> {
        let DatabaseVersion { position, page_size, pages, .. } = transaction.version();
        let header = Header {
            page_size,
            commit: pages,
            min_txid: name.first,
            max_txid: name.last,
            timestamp_ms: time_ms,
            // Litestream restores only files without checksums of the database. So those fields stay 0, and the
            // checksum goes into the node id, which Litestream ignores.
            pre_apply: Checksum(0),
            node_id: position.checksum.0,
            wal: WalSpan::default(),
        };
        let count = changed.map_or(u64::from(pages), |changed| changed.iter().count() as u64);
        let candidates: Box<dyn Iterator<Item = u32>> = match changed {
            Some(changed) => Box::new(changed.iter()),
            None => Box::new(1..=pages),
        };
        // A changed page may have been truncated since, and LTX files never have SQLite's lock page.
        let mut numbers = candidates.filter(|pgno| *pgno <= pages && *pgno != lock_page(page_size));
        let mut next_page = |page: &mut Vec<u8>| {
            numbers.next().map(|pgno| transaction.page(pgno, page).map(|()| pgno)).transpose()
        };
        Self::encode(context, name.path(&context.target, directory), header, count, &mut next_page)
    }

    /// Makes a file with at most `count` pages. `next_page` fills in one page after the other and returns its number,
    /// or `None` at the end.
    pub fn encode(
        context: &UploadContext,
        path: String,
        header: Header,
        count: u64,
        mut next_page: impl FnMut(&mut Vec<u8>) -> Result<Option<u32>, BackupError>,
    ) -> Result<Self, BackupError> {
        let file = unnamed_file(&context.scratch, count * u64::from(header.page_size))?;
        let writing = io_at("writing a file in", &context.scratch);
        let encoding = |error| writing(io::Error::other(error));
        // The pages go through the LTX encoder, and then through the sealer, which encrypts if the target has a key.
        let sealer = context.target.sealer(&path, file).map_err(&writing)?;
        let mut encoder = LitestreamEncoder::new(sealer, header).map_err(encoding)?;
        let mut page = Vec::new();
        while let Some(pgno) = next_page(&mut page)? {
            encoder.page(pgno, &page).map_err(encoding)?;
        }
        let mut file = encoder.finish().map_err(encoding)?.finish().map_err(&writing)?;
        file.rewind().map_err(&writing)?;
        Ok(Self { path, file, time_ms: header.timestamp_ms })
    }

    pub fn send(mut self, target: &Target) -> Result<(), BackupError> {
        target.storage.put(&self.path, &mut self.file, self.time_ms)
    }
}
