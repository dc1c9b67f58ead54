//! The slow work on one database. Jobs run concurrently, and none touches the catalog.

use std::collections::BTreeSet;

use super::blocks::remove_unneeded;
use super::copying::{Copying, sweep};
pub use super::file::Route;
use super::line::Line;
use crate::cluster::{Pause, Version};
use crate::error::BackupError;
use crate::layout::{LineRecord, began_ms_of, remove_moments};
use litefs_py_base::DatabaseName;
use litefs_py_blocks::BlockId;
use litefs_py_logic::cluster::Claim;

pub enum Job {
    Upload(Box<Upload>),
    /// Removes the lines that began before a time, also those that never came into the catalog. The blocks that only
    /// those lines needed go with them.
    Removal {
        database: DatabaseName,
        before_ms: i64,
        claim: Claim,
    },
    MomentRemoval {
        horizon_ms: i64,
    },
    Copying(Box<Copying>),
    Sweep {
        claim: Claim,
    },
}

pub struct Upload {
    pub database: DatabaseName,
    pub wanted: Version,
    /// The line to extend. After the job, it is the line that has the database.
    pub line: Option<Line>,
    /// For a new line: see [`Line::begin`].
    pub before: Option<LineRecord>,
    /// The last leader has handed `before` over, so the job may continue that line.
    pub is_handed_over: bool,
    pub floor_ms: i64,
    pub damaged_blocks: BTreeSet<BlockId>,
    /// The job also tries the blocks that were lost, which answers the request with this number.
    pub block_retry: Option<u64>,
    /// It is dropped as soon as the read transaction has begun.
    pub pause: Option<Pause>,
    /// Afterwards: the line that was begun.
    pub begun: Option<LineRecord>,
}

impl Job {
    /// The jobs for kept states can take hours, and no round waits for them.
    pub fn is_of_round(&self) -> bool {
        !matches!(self, Self::Copying(_) | Self::Sweep { .. })
    }

    pub fn run(&mut self, route: &Route) -> Result<(), BackupError> {
        match self {
            Self::Upload(upload) => upload.run(route),
            Self::Copying(copying) => copying.run(route),
            Self::Sweep { claim } => sweep(route, *claim),
            Self::MomentRemoval { horizon_ms } => remove_moments(&route.target, *horizon_ms),
            Self::Removal { database, before_ms, claim } => {
                let storage = &route.target.storage;
                let lines = storage.list(database.as_str(), "")?;
                // Rule 28: however late this runs, it removes no line of a later leader, because those have later times.
                let mut old =
                    lines.iter().filter(|line| began_ms_of(line).is_some_and(|ms| ms < *before_ms));
                old.try_for_each(|line| storage.remove_directory(&format!("{database}/{line}")))?;
                if database.is_tree() { remove_unneeded(route, *claim) } else { Ok(()) }
            }
        }
    }
}

impl Upload {
    fn run(&mut self, route: &Route) -> Result<(), BackupError> {
        // A new line asks the target before it reads, and writers must not wait for that.
        let pause = self.pause.take().filter(|_| self.line.is_some());
        if let Some(before) = &self.before
            && self.is_handed_over
        {
            self.line = Line::resume(route, &self.database, before, self.floor_ms)?;
        }
        if let Some(line) = &mut self.line
            && line.extend(route, pause)?
        {
            if self.block_retry.is_some() {
                line.retry_skipped(route)?;
            }
            let is_there = line.stored.covers(&self.wanted);
            return if is_there { Ok(()) } else { Err(BackupError::Busy(self.database.clone())) };
        }
        self.line = None;
        let (line, record) = Line::begin(
            route,
            &self.database,
            &self.wanted,
            self.before.as_ref(),
            self.floor_ms,
            &self.damaged_blocks,
        )?;
        self.line = Some(line);
        self.begun = Some(record);
        Ok(())
    }
}
