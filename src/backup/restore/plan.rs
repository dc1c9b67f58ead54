//! Finds the files in a backup *target* (a bucket or a directory) that give one state of one database.
//!
//! The target's index, the *catalog*, lists the database's *lines*. A line is a directory with a full copy, and LTX
//! files with the later changes. A new one begins about once a day. The changes are in *levels*, where a file of a higher
//! level covers a longer time. A [`Plan`] has the full copy, and then from each level the files that continue it, the
//! highest level first. A missing file is an error, never an older state.
//!
//! For example, transaction 100 may take the full copy at 40, then 41-90 from level 2, 91-98 from level 1, and 99-100
//! from level 0.
//!
//! A state is identified by its *position*, which is its transaction id and checksum.

use super::pages::PageReader;
use crate::error::BackupError;
use crate::layout::{
    BRIDGE_LEVEL, Catalog, FileName, KeptState, LineInfo, files_of, header_of, position_after,
};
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
        for line in lines.iter().rev().filter(|line| line.first <= txid) {
            let plan = Self::in_line(target, database, line, Wanted::Position(txid, checksum))?;
            let found = plan.position;
            if found.txid == txid && checksum.is_none_or(|sum| sum == found.checksum) {
                return Ok(plan);
            }
            nearest = nearest.max(Some(found));
        }
        let oldest_txid = lines.first().map_or(0, |oldest| oldest.first.0);
        let nearest = nearest.map_or_else(|| format!("{oldest_txid:016x}"), |at| at.to_string());
        Err(BackupError::NoPosition { name: database.clone(), nearest })
    }

    /// Finds a state that a moment (a restore point) names. The moment was written after that state, so the target is
    /// damaged if it lacks it.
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

    /// Finds a database in a daily, weekly, monthly or named restore point. Those are stored outside the lines, as a
    /// series of full copies and differences. Returns `None` if the state does not have this database.
    pub(crate) fn for_kept_state(
        target: &Target,
        catalog: &Catalog,
        database: &DatabaseName,
        state: &KeptState,
    ) -> Result<Option<Self>, BackupError> {
        let copies = catalog.copies(database);
        let Some(last) = copies.iter().position(|copy| copy.serves(state)) else { return Ok(None) };
        let Some(content) = &copies[last].content else {
            let why = format!("its copy of {} could not be made", utc(state.time_ms));
            return Err(target.damaged(database.as_str(), why));
        };
        // The state needs the last full copy up to its own, and the differences that follow that.
        let mut files = Vec::new();
        for part in copies[..=last].iter().filter_map(|copy| copy.content.as_ref()) {
            if part.is_full_copy {
                files.clear();
            }
            files.push(part.pages_path());
        }
        let (page_size, pages) = (content.page_size, content.pages);
        Ok(Some(Self {
            files,
            position: copies[last].position,
            time_ms: state.time_ms,
            page_size,
            pages,
        }))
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

/// The files of a line that lead to the wanted state, in the order in which they are applied. Fails with
/// [`BackupError::Gap`] if they stop short of it because a file is missing.
pub fn files_to_apply(
    target: &Target,
    directory: &str,
    line: &LineInfo,
    wanted: Wanted,
) -> Result<Vec<FileName>, BackupError> {
    let is_wanted = |file: &FileName| match wanted {
        Wanted::Newest => Ok(true),
        Wanted::Position(txid, _) => Ok(file.last <= txid),
        Wanted::At(ms) => Ok(header_of(target, &file.path(target, directory))?.timestamp_ms <= ms),
    };
    let mut chain =
        Chain { files: vec![FileName::full_copy(line.full_copy_txid)], end: line.full_copy_txid };
    // The last transaction that the line is known to have, from the catalog or from any file.
    let mut line_end = line.position.txid;
    let mut next_file_connects = false;
    for level in (0..=BRIDGE_LEVEL).rev() {
        let files = files_of(target, directory, level, chain.end)?;
        // A *bridge* is a new leader's first file, which replaces any late uploads of the last leader. It is uploaded
        // before its file of level 0, so it does not prove that the lower levels reach as far.
        if let Some(last_file) = files.last()
            && level != BRIDGE_LEVEL
        {
            line_end = line_end.max(last_file.last);
        }
        let (early_enough, too_late) = files.split_at(partition_point(&files, is_wanted)?);
        let last_file_start = chain.append(early_enough);
        // Level 0 has every upload, so it has the file that comes after the wanted state. That file either follows the
        // chain, or is a longer repetition of the chain's last file.
        if level == 0
            && let Some(next_file) = too_late.first()
        {
            next_file_connects = next_file.follows(chain.end) || next_file.follows(last_file_start);
        }
    }
    // A chain may end before the line does only because the next file is too late, or because it has the exact
    // transaction. Otherwise, a file is missing.
    let is_exact = matches!(wanted, Wanted::Position(txid, _) if txid == chain.end);
    if chain.end < line_end && !next_file_connects && !is_exact {
        cov_mark::hit!(restore_finds_a_gap);
        return Err(BackupError::Gap { place: target.url_of(directory), after: chain.end.0 });
    }
    Ok(chain.files)
}

/// A full copy, and files of which each continues the one before.
struct Chain {
    files: Vec<FileName>,
    /// The last transaction of the last file.
    end: Txid,
}

impl Chain {
    /// Appends those files of one level that continue the chain. Returns where the chain ended before the last of them,
    /// or its unchanged end if there is none.
    fn append(&mut self, files: &[FileName]) -> Txid {
        // An upload that seemed to fail may have arrived, and was repeated from the same transaction to a later one. So
        // several files can begin alike, and the longest of them is taken.
        let longest_files = files.chunk_by(|a, b| a.first == b.first).filter_map(<[_]>::last);
        let mut previous_end = self.end;
        for file in longest_files {
            if file.follows(self.end) {
                self.files.push(*file);
                previous_end = std::mem::replace(&mut self.end, file.last);
            }
        }
        previous_end
    }
}

/// How many of the first files are wanted, by a binary search that can fail. Times rise with transactions.
fn partition_point(
    files: &[FileName],
    is_wanted: impl Fn(&FileName) -> Result<bool, BackupError>,
) -> Result<usize, BackupError> {
    let mut failure = None;
    // After the first error, the search runs to its end without further requests, and its result is discarded.
    let count = files.partition_point(|file| {
        if failure.is_some() {
            return false;
        }
        is_wanted(file).unwrap_or_else(|error| {
            failure = Some(error);
            false
        })
    });
    failure.map_or(Ok(count), Err)
}
