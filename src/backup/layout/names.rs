//! The names of lines and files, and what the header of a file says.

use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::date::{parse_utc, rfc3339};
use litefs_py_base::{Checksum, Position, Txid};
use litefs_py_logic::ltx::{Header, LitestreamDecoder};

pub(super) const CATALOG_DIRECTORY: &str = ".catalog";

/// How many levels have changes.
pub const LEVELS: u8 = 4;

/// The level of whole copies.
const WHOLE: u8 = 9;

/// A line is named by the time at which it began. The random number gives each writer its own, so that two histories
/// never meet in one directory (Rule 23).
pub fn new_line_name(began_ms: i64) -> String {
    let time = rfc3339(began_ms).replace(':', "-");
    format!("{time}-{:08x}", rand::random::<u32>())
}

/// When a line began. `None`: this is not the name of a line.
pub fn began_ms_of(name: &str) -> Option<i64> {
    let (date, time) = name.split_once("Z-")?.0.split_once('T')?;
    parse_utc(&format!("{date}T{}", time.replace('-', ":")))
}

/// A file: the pages that the transactions `first` to `last` changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileName {
    pub last: Txid,
    pub first: Txid,
    pub level: u8,
}

impl FileName {
    pub fn whole(last: Txid) -> Self {
        Self { last, first: Txid(1), level: WHOLE }
    }

    pub fn changes(level: u8, after: Txid, last: Txid) -> Self {
        Self { last, first: Txid(after.0 + 1), level }
    }

    pub fn follows(&self, txid: Txid) -> bool {
        self.first.0 == txid.0 + 1
    }

    fn parse(level: u8, name: &str) -> Option<Self> {
        let (first, last) = name.strip_suffix(".ltx")?.split_once('-')?;
        let number = |text: &str| u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16);
        Some(Self { last: Txid(number(last)?), first: Txid(number(first)?), level })
    }

    /// The path of the file in the target. `directory` is the directory of its line.
    pub fn path(&self, target: &Target, directory: &str) -> String {
        let level = target.level_names.of(self.level);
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
    let names =
        target.storage.list(&format!("{directory}/{}", target.level_names.of(level)), &after)?;
    Ok(names.iter().filter_map(|name| FileName::parse(level, name)).collect())
}

pub fn header_of(target: &Target, path: &str) -> Result<Header, BackupError> {
    let decoder = LitestreamDecoder::new(target.read(path, 0..Header::SIZE as u64)?);
    Ok(*decoder.map_err(|error| BackupError::decoding(target.place(path), &error))?.header())
}

/// The position that the cluster had after a file. Its checksum is stored in the header's node id.
pub fn position_after(header: &Header) -> Position {
    Position { txid: header.max_txid, checksum: Checksum(header.node_id) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_back() {
        let line = new_line_name(1_795_953_600_123);
        assert!(line.starts_with("2026-11-29T12-00-00.123Z-"), "{line}");
        assert_eq!(began_ms_of(&line), Some(1_795_953_600_123));
        assert_eq!(began_ms_of("lost+found"), None);
        let name = "0000000000000002-000000000000001f.ltx";
        assert_eq!(FileName::parse(1, name), Some(FileName::changes(1, Txid(1), Txid(0x1f))));
        assert_eq!(FileName::parse(1, &format!("{name}.tmp")), None);
    }
}
