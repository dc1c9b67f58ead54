//! Deletes the rows that nothing uses any more.
//!
//! Rule 74: a row expires when one node has seen it unused and unchanged for long enough, by its own monotonic clock.
//! The time in the row comes from the writer's clock, and serves only as a *stamp* that shows a renewal. It is still a
//! time, because a leader of version 0.2.0 reads it as one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::entries::REMOVED;
use super::layout::is_patch;
use super::pieces::{AHEAD, is_sent_ahead};
use super::schema::Tables;
use crate::error::Result;

/// How many rows of each table a node watches. The others begin to wait when these are gone.
const WATCHED_MAX: i64 = 200_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Table {
    Entries,
    Pieces,
    Blocks,
}

impl Table {
    /// Selects the id and the stamp of each unused row.
    fn unused(self) -> String {
        match self {
            Self::Entries => format!("SELECT id, ctime_ns FROM entries WHERE parent = {REMOVED}"),
            Self::Pieces => "SELECT id, expires_ns FROM pieces WHERE uses = 0".to_owned(),
            Self::Blocks => "SELECT id, expires_ns FROM blocks WHERE uses = 0".to_owned(),
        }
    }
}

/// A removed entry, or a piece or block that no file uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnusedRow {
    table: Table,
    id: i64,
    stamp: i64,
}

impl UnusedRow {
    fn lifetime(&self, expiry: Duration) -> Duration {
        match self.table {
            // For programs that have just looked it up.
            Table::Entries => expiry / 12,
            Table::Pieces if is_sent_ahead(self.stamp) => AHEAD,
            Table::Pieces | Table::Blocks => expiry,
        }
    }
}

/// When this node first saw each unused row.
#[derive(Default)]
pub struct ExpiryTimers(BTreeMap<UnusedRow, Instant>);

impl ExpiryTimers {
    /// Takes all unused rows, which were read before `now`, and returns those that have expired.
    pub fn update(&mut self, rows: &[UnusedRow], now: Instant, expiry: Duration) -> Vec<UnusedRow> {
        self.0 = rows.iter().map(|row| (*row, self.0.get(row).copied().unwrap_or(now))).collect();
        let expired = self.0.iter().filter(|(row, since)| now >= **since + row.lifetime(expiry));
        expired.map(|(row, _)| *row).collect()
    }
}

impl Tables<'_> {
    pub fn unused_rows(&self) -> Result<Vec<UnusedRow>> {
        let mut all = Vec::new();
        let blocks = self.has_blocks().then_some(Table::Blocks);
        for table in [Table::Entries, Table::Pieces].into_iter().chain(blocks) {
            all.extend(self.rows(
                &format!("{} LIMIT ?", table.unused()),
                [WATCHED_MAX],
                |row| Ok(UnusedRow { table, id: row.get(0)?, stamp: row.get(1)? }),
            )?);
        }
        Ok(all)
    }

    /// Deletes a row, unless it was used or renewed since it was read.
    pub fn expire(&self, UnusedRow { table, id, stamp }: UnusedRow) -> Result<()> {
        let query = format!("{} AND id = ?", table.unused());
        if self.rows(&query, [id], |row| row.get::<_, i64>(1))? != [stamp] {
            return Ok(());
        }
        match table {
            Table::Entries => {
                if self.entries("id = ?", [id])?.pop().is_some_and(|entry| entry.is_file()) {
                    self.set_pieces(id, &[])?;
                }
                self.run("DELETE FROM entries WHERE id = ?", [id])?;
                self.run("DELETE FROM appends WHERE file = ?", [id])?;
                self.run("DELETE FROM lock_waiters WHERE file = ?", [id])?;
                if self.has_blocks() {
                    self.run("DELETE FROM xattrs WHERE file = ?", [id])?;
                }
            }
            Table::Pieces => {
                self.run("DELETE FROM pieces WHERE id = ?", [id])?;
                let bytes = if is_patch(id) { "patches" } else { "piece_bytes" };
                self.run(&format!("DELETE FROM {bytes} WHERE id = ?"), [id])?;
            }
            Table::Blocks => self.delete_block(id)?,
        }
        Ok(())
    }
}
