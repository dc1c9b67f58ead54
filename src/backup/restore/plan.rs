//! Which files a restore needs: a line's whole copy, then from each level the files that continue it, the highest level
//! first. A missing file is an error, never an older state.

use super::pages::Pages;
use crate::error::BackupError;
use crate::layout::{
    Catalog, FileName, KeptState, LEVELS, LineRecord, files_of, header_of, position_after,
};
use crate::storage::Target;
use litefs_py_base::date::utc;
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};

/// A larger size is believed only if more than the header of the last file has it. A wrong bit there would otherwise be
/// reported as a lack of room.
const UNCHECKED_BYTES_MAX: u64 = 64 << 20;

/// What is to be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    Newest,
    /// The last state before or at this moment, in milliseconds since 1970.
    At(i64),
    /// Exactly this state. Without a checksum, the newest one with this number.
    Position(Txid, Option<Checksum>),
}

#[derive(Debug, Clone)]
pub struct Plan {
    /// The paths in the target, in the order in which they are applied.
    pub files: Vec<String>,
    /// The position after the last file.
    pub position: Position,
    /// When that state was backed up: milliseconds since 1970.
    pub time_ms: i64,
    pub page_size: u32,
    pub pages: u32,
}

impl Plan {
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

    /// A state that a moment names. The moment was written after it, so the target is damaged if it lacks that state.
    pub(crate) fn of_moment(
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

    /// `None`: the state does not have this database.
    pub(crate) fn of_kept(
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

    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size)
    }

    fn in_line(
        target: &Target,
        database: &DatabaseName,
        line: &LineRecord,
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
        // A file may not say to which database it belongs.
        if position.txid == line.position.txid && position != line.position {
            let why = format!("it results in {position}, and the catalog has {}", line.position);
            return Err(BackupError::Damaged { place: target.place(&directory), why });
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

/// The first page of a database has its size at offset 28 ("Database File Format", 1.3). A file that has no such page is
/// read up to its checksum.
fn check_size(target: &Target, path: &str) -> Result<(), BackupError> {
    let mut pages = Pages::open(target, path)?;
    let mut page = Vec::new();
    let has_size = pages.next(&mut page)? == Some(1)
        && page.get(28..32) == Some(&pages.header.commit.to_be_bytes());
    if has_size { Ok(()) } else { pages.finish() }
}

/// The files of a line that lead to the wanted state, in the order in which they are applied.
pub fn chain(
    target: &Target,
    directory: &str,
    line: &LineRecord,
    wanted: Wanted,
) -> Result<Vec<FileName>, BackupError> {
    let is_wanted = |file: &FileName| match wanted {
        Wanted::Newest => Ok(true),
        Wanted::Position(txid, _) => Ok(file.last <= txid),
        Wanted::At(ms) => Ok(header_of(target, &file.path(target, directory))?.timestamp_ms <= ms),
    };
    let mut chain = vec![FileName::whole(line.whole)];
    let mut reached = line.whole;
    let mut end = line.position.txid;
    let mut goes_on = false;
    for level in (0..LEVELS).rev() {
        let files = files_of(target, directory, level, reached)?;
        end = end.max(files.last().map_or(end, |file| file.last));
        let (early, late) = files.split_at(partition_point(&files, is_wanted)?);
        // An upload that seemed to fail is repeated, from the same transaction to a later one.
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
        return Err(BackupError::Gap { place: target.place(directory), after: reached.0 });
    }
    Ok(chain)
}

/// How many of the first files are wanted. Times rise with transactions.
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
