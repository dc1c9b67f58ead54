//! Finds and deletes the rows of the tree that nothing uses any more. [`crate::expiry`] drives this periodically.
//!
//! The *tree* is the replicated SQLite database of all ordinary files. Three kinds of its rows can be unused: removed
//! entries, *pieces* (64 KiB of content), and *blocks* (up to 4 MiB of content, in a file outside the tree). They stay
//! for a while, because a program may still read them, or an upload may be about to use them. In each round:
//!
//! 1. [`UnusedRows::all`] lists the unused rows.
//! 2. [`ExpiryTimers::update`] measures for how long this node has seen each of them, and returns those that have
//!    *expired*.
//! 3. On the leader, [`UnusedRows::delete_if_still_unused`] deletes those.
//!
//! Despite its name, the column `expires_ns` is never compared with a clock. It serves as a *stamp*: a writer *renews*
//! a row by storing another value, which restarts the timer. The value also says why the content is unused:
//!
//! | Stamp | The content |
//! |---|---|
//! | Odd | Is *replaced*: files have stopped using it, and nobody has asked for it since |
//! | Even | Is wanted: it was uploaded or renewed for a file. For a piece, that is always an [upload's](is_upload_stamp). |
//!
//! A removed entry has no such column, and its `ctime_ns` serves as its stamp.
//!
//! Replaced content need not wait for its expiry. It is deleted as soon as all members of the cluster have *released*
//! it, by reporting that none of their programs needs it ([`ExpiryTimers::replaced_before`] finds the candidates).
//!
//! # Rules
//!
//! - **Expiry uses one monotonic clock.** A removed entry, a piece or a block expires only when the leader has seen it
//!   unused and unrenewed for the whole time, by its own monotonic clock, or when all members have released it. Without
//!   it, a leader whose clock is ahead deletes the blocks of a running upload, and one whose clock is behind frees no
//!   space.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::blocks::BlockTable;
use super::contents::Contents;
use super::entries::Entries;
use super::entry::REMOVED;
use super::layout::{PieceId, is_patch, row_id_of_block};
use super::transaction::Transaction;
use super::upload_stamp::{UPLOAD_LIFETIME, is_upload_stamp};
use crate::error::Result;

/// For how many unused rows of each table a node runs timers. The timers of any further rows start when these are
/// deleted.
const WATCHED_MAX: usize = 200_000;

/// A removed entry stays only for programs that have just looked it up, so it expires this many times sooner than
/// content. By default, that is after 10 s instead of 2 min.
const ENTRY_EXPIRY_DIVISOR: u32 = 12;

/// A table that can have unused rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Table {
    Entries,
    Pieces,
    Blocks,
}

impl Table {
    /// Returns the query for the id and the stamp of each unused row.
    fn unused_query(self) -> String {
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
    /// Returns the id by which the nodes name a row of content, or `None` for an entry.
    pub fn content_row_id(&self) -> Option<PieceId> {
        match self.table {
            Table::Entries => None,
            Table::Pieces => Some(self.id),
            Table::Blocks => Some(row_id_of_block(self.id)),
        }
    }

    /// Returns the key under which a node releases content. It includes the stamp, so that a release does not count for
    /// a row that was used or renewed since.
    pub fn release_key(&self) -> Option<(PieceId, i64)> {
        Some((self.content_row_id()?, self.stamp))
    }

    fn is_replaced(&self) -> bool {
        let is_odd = self.stamp & 1 == 1;
        self.table != Table::Entries && is_odd
    }

    /// Returns how long the row must stay unused before it expires, given the node's `expiry` time for content.
    fn lifetime(&self, expiry: Duration) -> Duration {
        match self.table {
            Table::Entries => expiry / ENTRY_EXPIRY_DIVISOR,
            // The piece was uploaded ahead of the version that will use it, and the upload may take long.
            Table::Pieces if is_upload_stamp(self.stamp) => UPLOAD_LIFETIME,
            Table::Pieces | Table::Blocks => expiry,
        }
    }
}

/// The time at which this node first saw each unused row. A renewed row has another stamp, and so starts anew.
#[derive(Default)]
pub struct ExpiryTimers(BTreeMap<UnusedRow, Instant>);

impl ExpiryTimers {
    /// Replaces the timed rows by `rows`, which must have been read before `now`. Returns those that have expired.
    pub fn update(&mut self, rows: &[UnusedRow], now: Instant, expiry: Duration) -> Vec<UnusedRow> {
        let first_seen = |row: &UnusedRow| self.0.get(row).copied().unwrap_or(now);
        self.0 = rows.iter().map(|row| (*row, first_seen(row))).collect();
        let expired = self.0.iter().filter(|(row, since)| now >= **since + row.lifetime(expiry));
        expired.map(|(row, _)| *row).collect()
    }

    /// Returns the replaced content that this node first saw before the time `limit`.
    ///
    /// It returns nothing if there are too many unused pieces to list them all. A piece can be stored as a *patch* on
    /// another row, and the caller keeps the rows beneath the patches that programs read. It would miss an unlisted one.
    pub fn replaced_before(&self, limit: Instant) -> Vec<UnusedRow> {
        if self.0.keys().filter(|row| row.table == Table::Pieces).count() >= WATCHED_MAX {
            return Vec::new();
        }
        let replaced = self.0.iter().filter(|(row, since)| row.is_replaced() && **since < limit);
        replaced.map(|(row, _)| *row).collect()
    }
}

/// Finds and deletes the unused rows of all tables.
pub struct UnusedRows<'a> {
    transaction: &'a Transaction<'a>,
    entries: Entries<'a>,
    blocks: BlockTable<'a>,
    contents: Contents<'a>,
}

impl<'a> UnusedRows<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self {
            transaction,
            entries: Entries::new(transaction),
            blocks: BlockTable::new(transaction),
            contents: Contents::new(transaction),
        }
    }

    /// Returns the unused rows, up to [`WATCHED_MAX`] of each table.
    pub fn all(&self) -> Result<Vec<UnusedRow>> {
        let mut all = Vec::new();
        for table in [Table::Entries, Table::Pieces, Table::Blocks] {
            all.extend(self.transaction.rows(
                &format!("{} LIMIT ?", table.unused_query()),
                [WATCHED_MAX.cast_signed()],
                |row| Ok(UnusedRow { table, id: row.get(0)?, stamp: row.get(1)? }),
            )?);
        }
        Ok(all)
    }

    /// Returns the size of the replaced content, whose stamp is odd (`expires_ns & 1`). A piece has its bytes in either
    /// `patches` or `piece_bytes`.
    pub fn replaced_bytes(&self) -> Result<u64> {
        let query = "SELECT
            (SELECT coalesce(sum(bytes), 0) FROM blocks WHERE uses = 0 AND expires_ns & 1) +
            (SELECT coalesce(sum(coalesce(
                (SELECT length(bytes) FROM patches WHERE patches.id = pieces.id),
                (SELECT length(bytes) FROM piece_bytes WHERE piece_bytes.id = pieces.id))), 0)
            FROM pieces WHERE uses = 0 AND expires_ns & 1)";
        Ok(self.transaction.value(query, [])?.map_or(0, i64::cast_unsigned))
    }

    /// Deletes a row, unless it was used or renewed since it was read.
    pub fn delete_if_still_unused(&self, UnusedRow { table, id, stamp }: UnusedRow) -> Result<()> {
        let query = format!("{} AND id = ?", table.unused_query());
        let present_stamp = self.transaction.rows(&query, [id], |row| row.get::<_, i64>(1))?;
        if present_stamp != [stamp] {
            return Ok(());
        }
        match table {
            Table::Entries => {
                if self.entries.select("id = ?", [id])?.pop().is_some_and(|entry| entry.is_file()) {
                    // This ends the file's uses of its pieces and blocks, whose own timers then start.
                    self.contents.set_pieces(id, &[])?;
                }
                self.transaction.run("DELETE FROM entries WHERE id = ?", [id])?;
                self.transaction.run("DELETE FROM appends WHERE file = ?", [id])?;
                self.transaction.run("DELETE FROM lock_waiters WHERE file = ?", [id])?;
                self.transaction.run("DELETE FROM xattrs WHERE file = ?", [id])?;
            }
            Table::Pieces => {
                self.transaction.run("DELETE FROM pieces WHERE id = ?", [id])?;
                let bytes_table = if is_patch(id) { "patches" } else { "piece_bytes" };
                self.transaction.run(&format!("DELETE FROM {bytes_table} WHERE id = ?"), [id])?;
            }
            Table::Blocks => self.blocks.delete(id)?,
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, leader, on, tree};
    use crate::tables::{EXPIRY, PIECE_BYTES, Piece, ROOT, in_block};

    #[test]
    fn content_is_replaced_only_after_its_last_use_and_until_somebody_asks_for_it() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let mut file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        let (block, _) = tables.blocks().register([7; 32], 9).unwrap();
        let piece = tables.pieces().store_uploaded(&Piece::new(vec![1; 30])).unwrap();
        let replaced = || {
            let (mut timers, now) = (ExpiryTimers::default(), Instant::now());
            timers.update(&tables.unused_rows().all().unwrap(), now, EXPIRY);
            assert_eq!(timers.replaced_before(now), []);
            let rows = timers.replaced_before(now + EXPIRY).len();
            (rows, tables.unused_rows().replaced_bytes().unwrap())
        };
        assert_eq!(replaced(), (0, 0), "both are on their way into a file");
        tables
            .contents()
            .set_new_version(&mut file, &[in_block(block.id, 0), piece], PIECE_BYTES + 30)
            .unwrap();
        assert_eq!(replaced(), (0, 0));
        tables.contents().set_new_version(&mut file, &[], 0).unwrap();
        assert_eq!(replaced(), (2, 39));
        tables.blocks().renew(block.id).unwrap();
        assert_eq!(replaced(), (1, 30));
    }

    /// A wrong clock must neither delete the blocks of a running upload nor keep space in use.
    #[test]
    fn content_stays_equally_long_whatever_the_writers_clock_says() {
        for clock in [0, 86_400, 9_000_000] {
            let sql = tree();
            let writer = on(&sql, 2, clock);
            let mut tidy = leader(&sql);
            let (block, _) = writer.blocks().register([7; 32], 9).unwrap();
            let ahead = writer.pieces().store_uploaded(&Piece::new(vec![1])).unwrap();
            let mut left_at = |seconds| {
                tidy(seconds);
                (
                    writer.blocks().get(block.id).unwrap().is_some(),
                    writer.pieces().read(ahead).is_ok(),
                )
            };
            assert_eq!([0, 119].map(&mut left_at), [(true, true); 2]);
            on(&sql, 2, clock + 119).blocks().renew(block.id).unwrap();
            assert_eq!([120, 239].map(&mut left_at), [(true, true); 2]);
            assert_eq!([240, 3599].map(&mut left_at), [(false, true); 2]);
            assert_eq!(left_at(3600), (false, false));
        }
    }

    #[test]
    fn a_block_that_is_renewed_just_before_its_deletion_stays() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let (block, _) = tables.blocks().register([7; 32], 9).unwrap();
        let row = tables.unused_rows().all().unwrap()[0];
        on(&sql, 2, 1).blocks().renew(block.id).unwrap();
        tables.unused_rows().delete_if_still_unused(row).unwrap();
        assert_eq!(tables.blocks().get(block.id).unwrap(), Some(block));
    }
}
