//! Chooses the LTX files that lead from a full copy of a database to a wanted state.
//!
//! The files are in one directory of the backup, called a *line*, and each has a range of transactions. They are sorted
//! into *levels*. Level 0 has a file for each upload, and the higher levels repeat the same changes in fewer files. A
//! [`Chain`] begins with the full copy, and takes from each level the files that continue it, the highest level first.
//!
//! For example, transaction 100 may take the full copy at 40, then 41-90 from level 2, 91-98 from level 1, and 99-100
//! from level 0.
//!
//! Files can overlap in two ways:
//!
//! - An upload that seemed to fail may have arrived, and was then repeated with more transactions. So a level can have
//!   both 99-100 and 99-103. The chain takes the longest that does not go beyond the wanted state.
//! - Uploads of a leader that was lost may arrive late. Its successor therefore writes one file that reaches at least as
//!   far, a *bridge*, into the highest level, [`BRIDGE_LEVEL`]. The chain takes that first, and so skips the late files.

use super::plan::Wanted;
use crate::error::BackupError;
use crate::layout::{BRIDGE_LEVEL, FileName, LineInfo, files_of, header_of};
use crate::storage::Target;
use litefs_py_base::Txid;

/// The files of a line that lead to the wanted state, in the order in which they are applied. Fails with
/// [`BackupError::Gap`] if they stop short of it because a file is missing.
pub fn files_to_apply(
    target: &Target,
    directory: &str,
    line: &LineInfo,
    wanted: Wanted,
) -> Result<Vec<FileName>, BackupError> {
    let mut chain = Chain {
        target,
        directory,
        wanted,
        files: vec![FileName::full_copy(line.full_copy_txid)],
        end: line.full_copy_txid,
        last_txid_in_line: line.position.txid,
    };
    for level in (1..=BRIDGE_LEVEL).rev() {
        chain.append_level(level)?;
    }
    // Level 0 has every upload, so only this level shows whether a file is missing.
    let stop = chain.append_level(0)?;

    let has_whole_line = chain.end >= chain.last_txid_in_line;
    let has_wanted_txid = matches!(wanted, Wanted::Position(txid, _) if txid == chain.end);
    if has_whole_line
        || has_wanted_txid
        || stop == Stop::NextFileIsTooLate
        || chain.is_overlapped_by_too_late_file(line)?
    {
        return Ok(chain.files);
    }
    cov_mark::hit!(restore_finds_a_gap);
    Err(BackupError::Gap { place: target.url_of(directory), after: chain.end.0 })
}

/// Why a chain takes no more files from a level.
#[derive(PartialEq, Eq)]
enum Stop {
    /// A file would continue the chain, but goes beyond the wanted state.
    NextFileIsTooLate,
    NoNextFile,
}

/// A full copy, and files of which each begins exactly where the one before ends.
struct Chain<'a> {
    target: &'a Target,
    directory: &'a str,
    wanted: Wanted,
    files: Vec<FileName>,
    /// The last transaction of the last file.
    end: Txid,
    /// The last transaction that the line is known to have, from the catalog or from the files listed so far.
    last_txid_in_line: Txid,
}

impl Chain<'_> {
    /// Appends the files of one level that continue the chain, up to the wanted state.
    fn append_level(&mut self, level: u8) -> Result<Stop, BackupError> {
        let files = files_of(self.target, self.directory, level, self.end)?;
        // A bridge is uploaded before its file of level 0, so it does not prove that the lower levels reach as far.
        if let Some(last_file) = files.last()
            && level != BRIDGE_LEVEL
        {
            self.last_txid_in_line = self.last_txid_in_line.max(last_file.last);
        }
        let wanted_count = partition_point(&files, |file| self.is_early_enough(file))?;
        let (early_enough, too_late) = files.split_at(wanted_count);

        // Of the files that begin with the same transaction, only the longest counts.
        let longest_files =
            early_enough.chunk_by(|a, b| a.first == b.first).filter_map(<[_]>::last);
        for file in longest_files {
            if file.follows(self.end) {
                self.files.push(*file);
                self.end = file.last;
            }
        }

        Ok(match too_late.first() {
            Some(next) if next.follows(self.end) => Stop::NextFileIsTooLate,
            _ => Stop::NoNextFile,
        })
    }

    /// Whether the next transaction is in a file of level 0 that begins within the chain, and goes beyond the wanted state.
    /// The chain then ends with an upload that was repeated or bridged, and no file is missing.
    fn is_overlapped_by_too_late_file(&self, line: &LineInfo) -> Result<bool, BackupError> {
        let files = files_of(self.target, self.directory, 0, line.full_copy_txid)?;
        match files.iter().rfind(|file| file.first <= self.end && self.end < file.last) {
            Some(overlapping) => Ok(!self.is_early_enough(overlapping)?),
            None => Ok(false),
        }
    }

    /// Whether the file ends at or before the wanted state. For a time, this downloads the file's header.
    fn is_early_enough(&self, file: &FileName) -> Result<bool, BackupError> {
        match self.wanted {
            Wanted::Newest => Ok(true),
            Wanted::Position(txid, _) => Ok(file.last <= txid),
            Wanted::At(ms) => {
                let path = file.path(self.target, self.directory);
                Ok(header_of(self.target, &path)?.timestamp_ms <= ms)
            }
        }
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
