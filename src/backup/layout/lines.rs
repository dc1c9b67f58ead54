//! Describes *lines*, the unit in which a database is stored in a backup *target* (a bucket or a directory).
//!
//! A line is a directory in Litestream's layout, with one full copy of the database, and LTX files with the
//! later changes. Those are in *levels*: level 0 has one file for each upload, and each higher level repeats the same
//! changes in fewer files. Beside the full copy are its *sums*, the checksum of each page in 8 bytes, from which a
//! later leader can tell which of its own pages differ.
//!
//! A line begins with a newly uploaded full copy, or with a duplicate of the previous line's and the changes since.
//!
//! A leader that was lost may have uploads under way, which can arrive at any later time. To continue its line, the next
//! leader first writes a *bridge*: one file that a restore takes in place of those late files ([`BRIDGE_LEVEL`]).
//!
//! This module has the names of lines and of their files, the sums, and the entries for lines in the *catalog*, the
//! target's index.

use std::io::Cursor;

use serde::{Deserialize, Serialize};

use super::kept::KeptCopy;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::date::{parse_utc, rfc3339};
use litefs_py_base::{Checksum, DatabaseName, Incarnation, Position, Txid};
use litefs_py_logic::ltx::{Header, LitestreamDecoder};
use litefs_py_store::PageSet;

/// What the catalog says about one line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the catalog")]
pub struct LineInfo {
    /// The name of its directory.
    pub name: String,
    /// Distinguishes the database from earlier and later ones of the same name.
    pub incarnation: Incarnation,
    /// Restores use this line from this time on, until the next one begins.
    pub began_ms: i64,
    /// The database's transaction at `began_ms`, which is the earliest that is restored from this line.
    #[serde(rename = "first")]
    pub first_txid: Txid,
    /// The transaction of the full copy. It is earlier than `first_txid` if the full copy is a duplicate.
    #[serde(rename = "whole")]
    pub full_copy_txid: Txid,
    /// When the full copy was made.
    #[serde(rename = "whole_ms")]
    pub full_copy_ms: i64,
    /// The line reaches at least this far.
    pub position: Position,
    /// Whether a leader is still extending the line, so that it may have files beyond `position`.
    pub is_open: bool,
    /// Whether this cluster has taken the backup over by force since the line began. The line may then hold another
    /// cluster's history, so the database needs a new line even if it does not change.
    pub is_stale: bool,
    /// Whether a test restore has failed. The next line then takes nothing from this one.
    pub is_damaged: bool,
    /// When the database was deleted, or excluded from the backup.
    pub ended_ms: Option<i64>,
    /// Whether this is a line of the tree, the database of ordinary files, and the tree keeps large files in separate
    /// blocks. Its first format did not.
    #[serde(rename = "has_blocks")]
    pub uses_blocks: bool,
    /// Whether some of those blocks could not be sent, because the cluster had lost them. Each leader tries them again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_blocks: bool,
    /// Whether the line's last leader was lost, and the present leader has yet to store its bridge. A third leader does not
    /// continue such a line, because that bridge may still arrive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_bridge: bool,
}

impl LineInfo {
    pub fn directory(&self, database: &DatabaseName) -> String {
        format!("{database}/{}", self.name)
    }
}

/// What the catalog says about one database.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Its lines, the oldest first.
    pub lines: Vec<LineInfo>,
    /// If this is set, the lines that began before this time have been dropped from `lines`, and their files are still
    /// to be removed.
    #[serde(rename = "given_up_ms")]
    pub remove_before_ms: Option<i64>,
    /// Its data for the daily, weekly, monthly and named restore points, which are stored outside the lines. The oldest
    /// comes first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<KeptCopy>,
}

impl History {
    /// The newest line, unless the database was deleted.
    pub fn live(&self) -> Option<&LineInfo> {
        self.lines.last().filter(|line| line.ended_ms.is_none())
    }

    /// Each line, with the time until which restores use it. That is `None` for the live line.
    pub fn spans(&self) -> impl Iterator<Item = (&LineInfo, Option<i64>)> {
        let next = self.lines.iter().skip(1).map(|line| Some(line.began_ms)).chain([None]);
        self.lines.iter().zip(next).map(|(line, next_ms)| (line, line.ended_ms.or(next_ms)))
    }

    /// Whether the oldest line is of no use for a restore to `horizon_ms` or later. The live one stays, whatever its age.
    pub fn has_expired_line(&self, horizon_ms: i64) -> bool {
        self.spans().next().and_then(|(_, until_ms)| until_ms).is_some_and(|ms| ms <= horizon_ms)
    }

    /// Drops the lines that have expired.
    pub fn expire(&mut self, horizon_ms: i64) {
        while self.has_expired_line(horizon_ms) {
            let line = self.lines.remove(0);
            // A job later removes the files of all lines that began before this time.
            self.remove_before_ms = self.lines.first().map(|next| next.began_ms).or(line.ended_ms);
        }
    }
}

/// The directory of the catalog, and of everything else that belongs to no single database.
pub(super) const CATALOG_DIRECTORY: &str = ".catalog";

/// The number of regular levels, 0 to 3, which get files at intervals.
pub const LEVELS: u8 = 4;

/// The level of bridges, directly above the regular ones.
///
/// A bridge has all changes since the full copy or the last bridge. It reaches at least as far as any upload of the lost
/// leader can. A restore takes the highest level first, and so skips the late files. Litestream does that too, with all
/// levels from 8 down (`CalcRestorePlan` in its replica.go).
pub const BRIDGE_LEVEL: u8 = LEVELS;

const FULL_COPY_LEVEL: u8 = 9;

/// Returns a name for a line or a file that is made at this time. A random number gives each writer its own, so that two
/// histories never meet in one directory.
pub fn unique_name(began_ms: i64) -> String {
    let time = rfc3339(began_ms).replace(':', "-");
    format!("{time}-{:08x}", rand::random::<u32>())
}

/// When the line with this name began, or `None` if this is not the name of a line.
pub fn began_ms_of(name: &str) -> Option<i64> {
    let (date, time) = name.split_once("Z-")?.0.split_once('T')?;
    parse_utc(&format!("{date}T{}", time.replace('-', ":")))
}

/// The name of an LTX file, which has the pages that the transactions `first` to `last` changed. Names are ordered by
/// `last`, which is the order in which the files of a level were made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileName {
    pub last: Txid,
    pub first: Txid,
    pub level: u8,
}

impl FileName {
    /// The name of a full copy as of the transaction `last`.
    pub fn full_copy(last: Txid) -> Self {
        Self { last, first: Txid(1), level: FULL_COPY_LEVEL }
    }

    /// The name of a file with the changes after the transaction `after`, up to `last`.
    pub fn changes(level: u8, after: Txid, last: Txid) -> Self {
        Self { last, first: Txid(after.0 + 1), level }
    }

    /// Whether the file begins directly after this transaction.
    pub fn follows(&self, txid: Txid) -> bool {
        self.first.0 == txid.0 + 1
    }

    fn parse(level: u8, name: &str) -> Option<Self> {
        let (first, last) = name.strip_suffix(".ltx")?.split_once('-')?;
        let number =
            |text: &str| if text.len() == 16 { u64::from_str_radix(text, 16).ok() } else { None };
        Some(Self { last: Txid(number(last)?), first: Txid(number(first)?), level })
    }

    /// The path of the file in the target. `directory` is the directory of its line.
    pub fn path(&self, target: &Target, directory: &str) -> String {
        let level = target.level_names.directory(self.level);
        format!("{directory}/{level}/{:016x}-{:016x}.ltx", self.first.0, self.last.0)
    }
}

/// The files of a line at one level that begin after a transaction, in the order in which they were made.
pub fn files_of(
    target: &Target,
    directory: &str,
    level: u8,
    after: Txid,
) -> Result<Vec<FileName>, BackupError> {
    let after = format!("{:016x}", after.0.saturating_add(1));
    let names = target
        .storage
        .list(&format!("{directory}/{}", target.level_names.directory(level)), &after)?;
    let mut files: Vec<_> = names.iter().filter_map(|name| FileName::parse(level, name)).collect();
    // The names sort by the first transaction, but the last one tells when a file was made.
    files.sort_unstable();
    Ok(files)
}

/// Downloads only the header of an LTX file.
pub fn header_of(target: &Target, path: &str) -> Result<Header, BackupError> {
    let decoder = LitestreamDecoder::new(target.read(path, 0..Header::SIZE as u64)?);
    Ok(*decoder.map_err(|error| BackupError::decoding(target.url_of(path), &error))?.header())
}

/// The transaction id and the checksum that the database had after a file. Litestream restores only files whose fields
/// for the database's checksum are 0. So the checksum is stored in the header's node id, which Litestream ignores.
pub fn position_after(header: &Header) -> Position {
    Position { txid: header.max_txid, checksum: Checksum(header.node_id) }
}

/// Uploads the checksums of a database's pages.
pub fn put_sums(
    target: &Target,
    path: &str,
    sums: &[u64],
    time_ms: i64,
) -> Result<(), BackupError> {
    let bytes: Vec<u8> = sums.iter().flat_map(|sum| sum.to_be_bytes()).collect();
    target.storage.put(path, &mut Cursor::new(target.seal(path, &bytes)?), time_ms)
}

/// Downloads the checksums of a database's pages. Returns `None` if the file is damaged, or is not that of a state with
/// this size and checksum.
pub fn read_sums(
    target: &Target,
    path: &str,
    pages: u32,
    checksum: Checksum,
) -> Result<Option<Vec<u64>>, BackupError> {
    let bytes = match target.read_all(path, 8 * u64::from(pages)) {
        Err(error) if error.is_damage() => return Ok(None),
        bytes => bytes?,
    };
    let sums: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
    // A database's checksum is the XOR of those of its pages.
    let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
    Ok((sums.len() == pages as usize && total == checksum).then_some(sums))
}

/// The numbers of the pages whose checksum in `now` is new or different.
pub fn differing_pages(before: &[u64], now: &[u64]) -> PageSet {
    let mut changed = PageSet::default();
    for (at, sum) in now.iter().enumerate() {
        if before.get(at) != Some(sum) {
            changed.insert(at as u32 + 1);
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back() {
        let line = unique_name(1_795_953_600_123);
        assert!(line.starts_with("2026-11-29T12-00-00.123Z-"), "{line}");
        assert_eq!(began_ms_of(&line), Some(1_795_953_600_123));
        assert_eq!(began_ms_of("lost+found"), None);
        let name = "0000000000000002-000000000000001f.ltx";
        assert_eq!(FileName::parse(1, name), Some(FileName::changes(1, Txid(1), Txid(0x1f))));
        assert_eq!(FileName::parse(1, &format!("{name}.tmp")), None);
    }
}
