//! The slow parts of the backup, which the leader runs concurrently on threads of their own. No job changes the
//! *catalog*, the index of the backup. The [session](super::session) does that when a job returns.
//!
//! Most jobs upload a database's changes to its *line*, the directory in the *target* (a bucket or a directory) that
//! has its full copy and the later LTX files. The others remove what has expired, or copy the states that are kept for
//! longer. A job's `claim` is the token of its leader, by which it checks that this one still owns the backup.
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
use super::line::Line;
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

/// One piece of work for one thread.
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
    /// Removes the files of such copies that the catalog has dropped.
    Sweep {
        claim: BackupClaim,
    },
}

/// The upload of one database, with its input and its result.
pub struct Upload {
    pub database: DatabaseName,
    /// The state that the target has to reach at least.
    pub wanted: DatabaseVersion,
    /// The line to extend. After the job, it is the line that has the database.
    pub line: Option<Line>,
    /// The database's last line in the catalog, if a new line may reuse its full copy.
    pub before: Option<LineInfo>,
    /// Whether the last leader has handed `before` over, so that the job may continue that line.
    pub is_handed_over: bool,
    /// The latest time in the catalog. New files get a later one.
    pub floor_ms: i64,
    /// The blocks of large files that have to be sent again, although the target has them.
    pub damaged_blocks: BTreeSet<BlockId>,
    /// If this is set, the job also tries the blocks that the cluster had lost, and so answers the request with this
    /// number.
    pub block_retry: Option<u64>,
    /// Holds back new commits. It is dropped as soon as the read transaction has begun.
    pub pause: Option<Pause>,
    /// After the job, the catalog's entry for the line that it has begun, if any.
    pub begun: Option<LineInfo>,
}

impl Job {
    /// Whether the job belongs to a round of uploads. Those for kept states can take hours, and no round waits for them.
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
                if database.is_tree() { remove_unneeded(context, *claim) } else { Ok(()) }
            }
        }
    }
}

impl Upload {
    /// Continues the database's line if that is possible, and otherwise begins a new one.
    fn run(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        let mut pause = self.pause.take();
        if self.line.is_none() {
            // A new line asks the target before it reads, and writers must not wait for that.
            pause = None;
        }
        if let Some(before) = &self.before
            && self.is_handed_over
        {
            self.line = Line::resume(context, &self.database, before, self.floor_ms)?;
        }
        if let Some(line) = &mut self.line
            && line.extend(context, pause)?
        {
            if self.block_retry.is_some() {
                line.retry_skipped(context)?;
            }
            let is_there = line.stored.covers(&self.wanted);
            return if is_there { Ok(()) } else { Err(BackupError::Busy(self.database.clone())) };
        }
        self.line = None;
        let (line, info) = Line::begin(
            context,
            &self.database,
            &self.wanted,
            self.before.as_ref(),
            self.floor_ms,
            &self.damaged_blocks,
        )?;
        self.line = Some(line);
        self.begun = Some(info);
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
        image: &dyn ReadTransaction,
        directory: &str,
        name: FileName,
        changed: Option<&PageSet>,
        time_ms: i64,
    ) -> Result<Self, BackupError> {
        let DatabaseVersion { position, page_size, pages, .. } = image.version();
        let header = Header {
            page_size,
            commit: pages,
            min_txid: name.first,
            max_txid: name.last,
            timestamp_ms: time_ms,
            pre_apply: Checksum(0),
            node_id: position.checksum.0,
            wal: WalSpan::default(),
        };
        let count = changed.map_or(u64::from(pages), |changed| changed.iter().count() as u64);
        let all: Box<dyn Iterator<Item = u32>> = match changed {
            Some(changed) => Box::new(changed.iter()),
            None => Box::new(1..=pages),
        };
        let mut numbers = all.filter(|pgno| *pgno <= pages && *pgno != lock_page(page_size));
        let mut next_page = |page: &mut Vec<u8>| {
            numbers.next().map(|pgno| image.page(pgno, page).map(|()| pgno)).transpose()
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
