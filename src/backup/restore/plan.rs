//! Finds the files in a backup *target* (a bucket or a directory) that give one state of one database.
//!
//! The target's *catalog* lists the database's *lines*. Each is a directory with a full ("whole") copy, and LTX files
//! with the later changes. Those are in *levels*, where a file of a higher level covers a longer time. A [`Plan`] has
//! the full copy, and then from each level the files that continue it, the highest level first. A missing file is an
//! error, never an older state.
//!
//! A state is identified by its *position*, which is its transaction id and checksum.

use super::pages::PageReader;
use crate::error::BackupError;
use crate::layout::{
    Catalog, FileName, KeptState, LEVELS, LineInfo, files_of, header_of, position_after,
};
use crate::storage::Target;
use litefs_py_base::date::utc;
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};

/// Above this size, the size of a database in the last file's header is verified before it is believed. A wrong bit
/// there would otherwise be reported as a lack of room.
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
                let mut nearest = None;
                for line in lines.iter().rev().filter(|line| line.first <= txid) {
                    let plan = Self::in_line(target, database, line, wanted)?;
                    let found = plan.position;
                    if found.txid == txid && checksum.is_none_or(|sum| sum == found.checksum) {
                        return Ok(plan);
                    }
                    nearest = nearest.max(Some(found));
                }
                let nearest =
                    nearest.map_or_else(|| format!("{:016x}", oldest.first.0), |at| at.to_string());
                return Err(BackupError::NoPosition { name, nearest });
            }
        };
        let Some(line) = lines.iter().rfind(|line| line.began_ms <= until_ms) else {
            return Err(BackupError::TooEarly { name, begins: utc(oldest.began_ms) });
        };
        if let Some(ended_ms) = line.ended_ms.filter(|ms| *ms <= until_ms) {
            return Err(BackupError::Deleted { name, at: utc(ended_ms) });
        }
        Self::in_line(target, database, line, wanted)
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
        // The moment may be newer than the catalog.
        find(&Catalog::read(target)?)?.ok_or_else(|| {
            let why = format!("its state {position} is gone; an earlier time may be intact");
            target.damaged(database.as_str(), why)
        })
    }

    /// Finds a database in a daily, weekly, monthly or named state, which has its own chain of copies outside the
    /// lines. Returns `None` if the state does not have this database.
    pub(crate) fn for_kept_state(
        target: &Target,
        catalog: &Catalog,
        database: &DatabaseName,
        state: &KeptState,
    ) -> Result<Option<Self>, BackupError> {
        let chain = catalog.copies(database);
        let Some(last) = chain.iter().position(|copy| copy.is_of(state)) else { return Ok(None) };
        let Some(content) = &chain[last].content else {
            let why = format!("its copy of {} could not be made", utc(state.time_ms));
            return Err(target.damaged(database.as_str(), why));
        };
        let mut files = Vec::new();
        for content in chain[..=last].iter().filter_map(|copy| copy.content.as_ref()) {
            if content.is_whole {
                files.clear();
            }
            files.push(content.pages_path());
        }
        let (page_size, pages) = (content.page_size, content.pages);
        Ok(Some(Self {
            files,
            position: chain[last].position,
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
        let target = &target.for_line(&directory)?;
        let files = match chain(target, &directory, line, wanted) {
            // The listing of a directory may skip a file that is added meanwhile, and show the next (readdir(3)).
            Err(BackupError::Gap { .. }) => chain(target, &directory, line, wanted),
            files => files,
        }?;
        let files: Vec<_> = files.iter().map(|file| file.path(target, &directory)).collect();
        let last = files.last().map_or("", String::as_str);
        let header = header_of(target, last)?;
        if u64::from(header.commit) * u64::from(header.page_size) > UNCHECKED_BYTES_MAX {
            check_size(target, last)?;
        }
        let position = position_after(&header);
        // A file need not say to which database it belongs, so one that was moved here shows only by its checksum.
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

/// Verifies the number of pages in a file's header. The first page of a database has it at offset 28 ("Database File
/// Format", 1.3). If the file has no such page with the same number, it is read up to its checksum.
fn check_size(target: &Target, path: &str) -> Result<(), BackupError> {
    let mut pages = PageReader::open(target, path)?;
    let mut page = Vec::new();
    let has_size = pages.next(&mut page)? == Some(1)
        && page.get(28..32) == Some(&pages.header.commit.to_be_bytes());
    if has_size { Ok(()) } else { pages.finish() }
}

/// The files of a line that lead to the wanted state, in the order in which they are applied. Fails with
/// [`BackupError::Gap`] if they stop short of it because a file is missing.
pub fn chain(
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
    let mut chain = vec![FileName::whole(line.whole)];
    // `reached` is the last transaction in the chain, and `end` the last that the line is known to have.
    let mut reached = line.whole;
    let mut end = line.position.txid;
    // Whether the line continues without a gap after the wanted files.
    let mut goes_on = false;
    for level in (0..LEVELS).rev() {
        let files = files_of(target, directory, level, reached)?;
        end = end.max(files.last().map_or(end, |file| file.last));
        let (early, late) = files.split_at(partition_point(&files, is_wanted)?);
        // An upload that seemed to fail is repeated from the same transaction to a later one, so the longest such file
        // counts.
        let mut begin = reached;
        for file in early.chunk_by(|a, b| a.first == b.first).filter_map(<[_]>::last) {
            if file.follows(reached) {
                chain.push(*file);
                begin = reached;
                reached = file.last;
            }
        }
        goes_on = late.first().is_some_and(|file| file.follows(reached) || file.follows(begin));
    }
    let is_exact = matches!(wanted, Wanted::Position(txid, _) if txid == reached);
    if reached < end && !goes_on && !is_exact {
        cov_mark::hit!(restore_finds_a_gap);
        return Err(BackupError::Gap { place: target.url_of(directory), after: reached.0 });
    }
    Ok(chain)
}

/// How many of the first files are wanted, by a binary search that can fail. Times rise with transactions.
fn partition_point(
    files: &[FileName],
    is_wanted: impl Fn(&FileName) -> Result<bool, BackupError>,
) -> Result<usize, BackupError> {
    let mut failure = None;
    let count = files.partition_point(|file| {
        failure.is_none() && is_wanted(file).map_err(|error| failure = Some(error)).unwrap_or(false)
    });
    failure.map_or(Ok(count), Err)
}
