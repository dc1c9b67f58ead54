//! Plans the restore of one state of one database: finds its files in a backup *target* (a bucket or a directory).
//!
//! The target stores a database in a series of generations, called *lines*, and lists them in its index, the *catalog*.
//! A line is a directory with a full copy, and LTX files with the later changes. A new one begins about once a day.
//!
//! [`Plan::new`] chooses the line that has the [`Wanted`] state, and [`files_to_apply`] the files within it. The header
//! of the last file then gives the state's size, and its *position*, which is its transaction id and checksum.

use super::chain::files_to_apply;
use super::pages::PageReader;
use crate::error::BackupError;
use crate::layout::{Catalog, LineInfo, header_of, position_after};
use crate::storage::Target;
use litefs_py_base::date::utc;
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};

/// If the last file's header says that the database is larger than this, that size is verified before it is used. A
/// flipped bit there would otherwise be reported as a lack of disk space.
const UNCHECKED_BYTES_MAX: u64 = 64 << 20;

/// Which state of a database is to be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    Newest,
    /// The last state up to this time, in milliseconds since 1970.
    At(i64),
    /// The state after exactly this transaction. Without a checksum, it is the newest one with this id.
    Position(Txid, Option<Checksum>),
}

/// The files to apply for one state of a database.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The paths in the target, in the order in which they are applied.
    pub files: Vec<String>,
    /// The position after the last file.
    pub position: Position,
    /// When that state was backed up, in milliseconds since 1970.
    pub time_ms: i64,
    pub page_size: u32,
    pub pages: u32,
}

impl Plan {
    /// Finds the wanted state in the database's lines.
    pub fn new(
        target: &Target,
        catalog: &Catalog,
        database: &DatabaseName,
        wanted: Wanted,
    ) -> Result<Self, BackupError> {
        let name = database.clone();
        let lines = catalog.databases().get(database).map_or(&[][..], |history| &history.lines);
        let Some(oldest) = lines.first() else { return Err(BackupError::NoBackup(name)) };
        let until_ms = match wanted {
            Wanted::Newest => i64::MAX,
            Wanted::At(ms) => ms,
            Wanted::Position(txid, checksum) => {
                return Self::at_position(target, database, lines, txid, checksum);
            }
        };
        // For a time, the line is the last one that had begun by then.
        let Some(line) = lines.iter().rfind(|line| line.began_ms <= until_ms) else {
            return Err(BackupError::TooEarly { name, begins: utc(oldest.began_ms) });
        };
        if let Some(ended_ms) = line.ended_ms.filter(|ms| *ms <= until_ms) {
            return Err(BackupError::Deleted { name, at: utc(ended_ms) });
        }
        Self::in_line(target, database, line, wanted)
    }

    /// Tries each line that began at or before the transaction `txid`, the newest first.
    fn at_position(
        target: &Target,
        database: &DatabaseName,
        lines: &[LineInfo],
        txid: Txid,
        checksum: Option<Checksum>,
    ) -> Result<Self, BackupError> {
        let mut nearest = None;
        for line in lines.iter().rev().filter(|line| line.first_txid <= txid) {
            let plan = Self::in_line(target, database, line, Wanted::Position(txid, checksum))?;
            let found = plan.position;
            if found.txid == txid && checksum.is_none_or(|sum| sum == found.checksum) {
                return Ok(plan);
            }
            nearest = nearest.max(Some(found));
        }
        let oldest_txid = lines.first().map_or(0, |oldest| oldest.first_txid.0);
        let nearest = nearest.map_or_else(|| format!("{oldest_txid:016x}"), |at| at.to_string());
        Err(BackupError::NoPosition { name: database.clone(), nearest })
    }

    /// Finds the position that a *moment* names, a restore point for all databases. A moment is written after the files
    /// with its states, so the target is damaged if it lacks them.
    pub(crate) fn for_moment(
        target: &Target,
        catalog: &Catalog,
        database: &DatabaseName,
        position: Position,
    ) -> Result<Self, BackupError> {
        let wanted = Wanted::Position(position.txid, Some(position.checksum));
        let find = |catalog: &Catalog| match Self::new(target, catalog, database, wanted) {
            Err(BackupError::NoPosition { .. } | BackupError::NoBackup(_)) => Ok(None),
            plan => plan.map(Some),
        };
        if let Some(plan) = find(catalog)? {
            return Ok(plan);
        }
        // The moment may be newer than the caller's catalog, so a fresh one gets a second try.
        find(&Catalog::read(target)?)?.ok_or_else(|| {
            let why = format!("its state {position} is gone; an earlier time may be intact");
            target.damaged(database.as_str(), why)
        })
    }

    /// The size of the restored database.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size)
    }

    /// Finds the last state in one line that is not later than the wanted one.
    fn in_line(
        target: &Target,
        database: &DatabaseName,
        line: &LineInfo,
        wanted: Wanted,
    ) -> Result<Self, BackupError> {
        let directory = line.directory(database);
        // Level 0 is `0000` on S3 and `ltx/0` in a directory, and the line may have been copied from one to the other.
        let target = &target.with_level_names_of(&directory)?;
        let files = match files_to_apply(target, &directory, line, wanted) {
            // While the leader adds files, a directory's listing may skip one and show the next (readdir(3)). So a gap
            // is believed only if a second listing has it too.
            Err(BackupError::Gap { .. }) => files_to_apply(target, &directory, line, wanted),
            files => files,
        }?;
        let files: Vec<_> = files.iter().map(|file| file.path(target, &directory)).collect();
        let last = files.last().map_or("", String::as_str);
        let header = header_of(target, last)?;
        // In an LTX header, `commit` is the database's size in pages.
        if u64::from(header.commit) * u64::from(header.page_size) > UNCHECKED_BYTES_MAX {
            check_size(target, last)?;
        }
        let position = position_after(&header);
        // An LTX file does not name its database. So a file that was moved here from another one shows only by its
        // checksum.
        if position.txid == line.position.txid && position != line.position {
            let why = format!("it results in {position}, and the catalog has {}", line.position);
            return Err(BackupError::Damaged { place: target.url_of(&directory), why });
        }
        Ok(Self {
            files,
            position,
            time_ms: header.timestamp_ms.max(line.began_ms),
            page_size: header.page_size,
            pages: header.commit,
        })
    }
}

/// Verifies the number of pages in a file's header. The cheap way is to compare it with offset 28 of the database's
/// first page ("Database File Format", 1.3). If the file lacks that page, or the numbers differ, the whole file is
/// read, so that its checksum decides.
fn check_size(target: &Target, path: &str) -> Result<(), BackupError> {
    let mut pages = PageReader::open(target, path)?;
    let mut page = Vec::new();
    let has_size = pages.next(&mut page)? == Some(1)
        && page.get(28..32) == Some(&pages.header.commit.to_be_bytes());
    if has_size { Ok(()) } else { pages.finish() }
}
