//! Uploads one database to its *line*: a directory in the backup *target* (a bucket or a directory) with a full copy,
//! and LTX files with the later changes. The target's index, the *catalog*, has a [`LineInfo`] for each line. In names,
//! "whole" means the full copy, and "sums" are the checksums of all pages.
//!
//! A leader gets a [`LineWriter`] by [beginning](LineWriter::begin) a line, or by [resuming](LineWriter::resume) the
//! last leader's. It then calls [`LineWriter::extend`] whenever the database has changed.
//!
//! The changes are stored in *levels*. Level 0 gets a file at each upload. Levels 1, 2 and 3 repeat the same changes in
//! one file for each 30 seconds, 5 minutes and hour, so that a restore needs few files:
//!
//! ```text
//! level 0:  [2] [3-5] [6] [7-9] [10]      the transactions in each file
//! level 1:  [2---------6]                 a restore of 10 reads the full copy, 2-6, 7-9 and 10
//! ```
//!
//! One database is special: the *tree* stores the cluster's ordinary files, and refers to *blocks*, the pieces of large
//! files. A block gets a rising number when a file first uses it. Blocks are uploaded before the state of the tree that
//! refers to them.
//!
//! # Rules
//!
//! - **A line has one history.** It has one writer at a time, one full copy, and one *incarnation* of the database,
//!   which ends when that is deleted. Only a later leader of the same running cluster continues it. Without
//!   this, two histories would meet in one directory, and be restored as a state that never existed.
//! - **Late files are bridged.** If uploads of the last leader may still arrive, the next leader's first file is a
//!   *bridge*, which a restore takes in place of all of them ([`BRIDGE_LEVEL`]). Without this, Litestream would apply a
//!   late file and then an overlapping one, and keep a wrong page that was changed in the first and changed back later.
//! - **Files are made from the pages that differ.** They are read from the database as it is, never from the Raft log
//!   or from other files, so after hours without the target one file has all that was missed. Without this, an outage
//!   or a new leader would cost a full copy of every database.

use std::collections::BTreeSet;
use std::time::Duration;

use super::blocks::{self, Skipped};
use super::job::{LocalFile, UploadContext};
use crate::cluster::{BlockList, ChangeTracker, DatabaseVersion, Pause, ReadTransaction};
use crate::error::BackupError;
use crate::layout::{
    BRIDGE_LEVEL, FileName, LEVELS, LineInfo, differing_pages, header_of, new_line_name,
    position_after, put_sums, read_sums,
};
use crate::restore::{PageReader, Wanted, chain};
use crate::storage::Target;
use litefs_py_base::clock::since_boot;
use litefs_py_base::{Checksum, DatabaseName, Txid};
use litefs_py_blocks::BlockId;
use litefs_py_logic::ltx::{Header, page_checksum};
use litefs_py_store::PageSet;

/// The interval between the files of each level. Those of level 0 are created whenever there is something new.
const PERIODS_MS: [i64; LEVELS as usize] = [1, 30_000, 5 * 60_000, 3_600_000];

/// Before the hour is over, a file of a higher level is written only if it is worth its space. For each file of level 0
/// that it replaces in a restore, it may have `REPLACED_FILE_BYTES`, plus that file's size divided by `REPLACED_SHARE`.
const REPLACED_FILE_BYTES: u64 = 64 << 10;
const REPLACED_SHARE: u64 = 16;
/// For each level, the number of replaced files from which its file is written whatever its size. So levels 0 and 3 are
/// never postponed, and level 2 can be until the hour is over.
const REPLACED_FILES_MAX: [u64; LEVELS as usize] = [0, 900, u64::MAX, 0];

/// To continue a line, a leader downloads at most the size of the database, or this many bytes if that is more.
const RESUMING_BYTES_MIN: u64 = 16 << 20;

/// What goes into the next file of a level.
#[derive(Clone)]
struct Level {
    /// The last transaction that this level has.
    after: Txid,
    /// The pages that have changed since.
    changed: PageSet,
    /// When its last file was made.
    made_ms: i64,
    /// The files of level 0 since then, which this level's next file will replace, and the size of their pages.
    replaced_files: u64,
    replaced_bytes: u64,
}

impl Level {
    fn new(after: Txid, made_ms: i64) -> Self {
        Self { after, changed: PageSet::default(), made_ms, replaced_files: 0, replaced_bytes: 0 }
    }

    /// The size of the changed pages.
    fn bytes(&self, page_size: u32) -> u64 {
        self.changed.iter().count() as u64 * u64::from(page_size)
    }

    /// Whether the period of this level has ended since its last file.
    fn is_due(&self, period_ms: i64, now_ms: i64) -> bool {
        self.made_ms / period_ms != now_ms / period_ms
    }

    /// Whether the next file of this level, whose `number` is given, replaces enough files to justify its size.
    fn is_worth_a_file(&self, number: u8, page_size: u32) -> bool {
        let bytes_max =
            self.replaced_files * REPLACED_FILE_BYTES + self.replaced_bytes / REPLACED_SHARE;
        self.replaced_files >= REPLACED_FILES_MAX[usize::from(number)]
            || self.bytes(page_size) <= bytes_max
    }
}

/// The state at which a line ends, as its files say.
struct LineEnd {
    version: DatabaseVersion,
    /// The checksum of each page.
    sums: Vec<u64>,
    /// The regular levels, and then that of the bridges.
    levels: Vec<Level>,
    /// The time of the last file.
    time_ms: i64,
}

impl LineEnd {
    /// Reconstructs the checksums and the levels at the end of a line, by reading the changes since its full copy.
    /// Returns `None` if they are too large to download, or do not add up to the last file's checksum.
    fn read(
        target: &Target,
        database: &DatabaseName,
        info: &LineInfo,
    ) -> Result<Option<Self>, BackupError> {
        let Some(BaseCopy { mut header, mut sums, .. }) = BaseCopy::read(target, database, info)?
        else {
            return Ok(None);
        };
        let directory = info.directory(database);
        let mut levels =
            vec![Level::new(info.whole, header.timestamp_ms); usize::from(BRIDGE_LEVEL) + 1];
        let mut bytes_left =
            (u64::from(header.commit) * u64::from(header.page_size)).max(RESUMING_BYTES_MIN);
        let mut page = Vec::new();
        // `chain` lists the files that a restore would apply. The first is the full copy, whose checksums are known
        // already.
        for file in &chain(target, &directory, info, Wanted::Newest)?[1..] {
            let mut pages = PageReader::open(target, &file.path(target, &directory))?;
            header = pages.header;
            let mut changed = PageSet::default();
            let mut file_sums = Vec::new();
            while let Some(pgno) = pages.next(&mut page)? {
                let Some(left) = bytes_left.checked_sub(page.len() as u64) else { return Ok(None) };
                bytes_left = left;
                changed.insert(pgno);
                file_sums.push((pgno, page_checksum(pgno, &page).0));
            }
            // The size in the header is trusted only now that the file's checksum has been verified.
            sums.resize(header.commit as usize, 0);
            for (pgno, sum) in file_sums {
                sums[pgno as usize - 1] = sum;
            }
            // This file's level and the lower ones are up to date with it. The higher ones have yet to get its pages.
            let (covered, above) = levels.split_at_mut(usize::from(file.level) + 1);
            covered.fill(Level::new(file.last, header.timestamp_ms));
            for level in above {
                level.changed.add(&changed);
                level.replaced_files += 1;
            }
        }
        // A database's checksum is the XOR of those of its pages.
        let total = sums.iter().fold(Checksum(0), |total, sum| total.toggle(Checksum(*sum)));
        let position = position_after(&header);
        // A line that needs a bridge may have received late files, of which the catalog does not know.
        let is_expected = position == info.position || info.needs_bridge;
        if !is_expected || total != position.checksum {
            return Ok(None);
        }
        let version = DatabaseVersion {
            incarnation: info.incarnation,
            position,
            page_size: header.page_size,
            pages: header.commit,
        };
        Ok(Some(Self { version, sums, levels, time_ms: header.timestamp_ms }))
    }
}

/// What this leader has to know in order to extend the line of one database.
pub struct LineWriter {
    database: DatabaseName,
    directory: String,
    /// The target has the blocks up to this number. It is `None` if the database has no blocks.
    blocks_sent: Option<i64>,
    /// The exceptions to that: the blocks that were skipped because no node could provide them.
    skipped: Skipped,
    /// Whether the last attempt to send blocks has failed, perhaps after many of them.
    has_failed_blocks: bool,
    /// Whether the upload of a file has failed. That file may still arrive at any time, so the line is not handed over.
    pub has_unconfirmed_file: bool,
    /// Reports the pages that change.
    tracker: Box<dyn ChangeTracker>,
    levels: Vec<Level>,
    /// What goes into the bridge, if the next upload has to begin with one.
    bridge: Option<Level>,
    /// The newest state that the target has.
    pub stored: DatabaseVersion,
    /// The time of the last file, whether it arrived or not.
    pub time_ms: i64,
}

impl LineWriter {
    /// Uploads the first files of a new line, and returns its writer with its entry for the catalog. The line has at
    /// least the state `wanted`, and a time after `after_ms`. The `damaged` blocks are sent even if the target has
    /// them.
    ///
    /// If the full copy of `previous_line` is still close to the database, the storage duplicates it, and only the
    /// pages that differ are uploaded.
    pub fn begin(
        context: &UploadContext,
        database: &DatabaseName,
        wanted: &DatabaseVersion,
        previous_line: Option<&LineInfo>,
        after_ms: i64,
        damaged: &BTreeSet<BlockId>,
    ) -> Result<(Self, LineInfo), BackupError> {
        let target = &context.target;
        let base = match previous_line {
            Some(line) => BaseCopy::read(target, database, line)?,
            None => None,
        };

        // Begin a read transaction, and get the checksums of all pages, and the tree's blocks.
        let tracker = context.cluster.watch(database)?;
        let mut sums = Vec::new();
        let read_at = since_boot();
        let transaction = tracker.read(&mut PageSet::default(), Some(&mut sums))?;
        // A new leader may not have applied yet all that the last leader has uploaded.
        let transaction = transaction.filter(|transaction| transaction.version().covers(wanted));
        let transaction = transaction.ok_or_else(|| BackupError::Busy(database.clone()))?;
        let stored = transaction.version();
        let block_list = all_blocks(context, database, read_at)?;
        let time_ms = context.cluster.now_ms().max(after_ms + 1);
        let txid = stored.position.txid;

        // Decide on the full copy. `reused` has the pages that differ from the earlier copy, and that copy.
        let reused = base.and_then(|base| Some((base.changes(&stored, &sums)?, base)));
        let (full_txid, full_ms) = match &reused {
            Some((_, base)) => (base.header.max_txid, base.header.timestamp_ms),
            None => (txid, time_ms),
        };
        let info = LineInfo {
            name: new_line_name(time_ms),
            incarnation: stored.incarnation,
            began_ms: time_ms,
            first: txid,
            whole: full_txid,
            whole_ms: full_ms,
            position: stored.position,
            is_open: true,
            is_stale: false,
            is_damaged: false,
            ended_ms: None,
            has_blocks: block_list.is_some(),
            lacks_blocks: false,
            needs_bridge: false,
        };
        let directory = info.directory(database);

        // Write the first file to the local disk, and end the read transaction before anything is uploaded.
        let make = |name, changed| {
            LocalFile::make(context, &*transaction, &directory, name, changed, time_ms)
        };
        let file = match &reused {
            None => Some(make(FileName::whole(txid), None)?),
            // The database has not changed since the reused copy.
            Some(_) if full_txid == txid => None,
            Some((changed, _)) => Some(make(FileName::changes(0, full_txid, txid), Some(changed))?),
        };
        drop(transaction);

        // Upload the blocks and the file, and complete the full copy. After a failure, the directory is discarded.
        let discard = |_: &BackupError| {
            // Best effort: retention removes what is left.
            let _ = target.storage.remove_directory(&directory);
        };
        let mut skipped = Skipped::new();
        if let Some(list) = &block_list {
            skipped = blocks::begin_line(context, &info, list, damaged).inspect_err(discard)?;
        }
        if let Some(file) = file {
            file.send(target).inspect_err(discard)?;
        }
        match &reused {
            None => {
                put_sums(target, &sums_path(&directory), &sums, time_ms).inspect_err(discard)?;
            }
            Some((_, base)) => {
                if let Err(error) = base.copy_to(target, &directory).inspect_err(discard) {
                    tracing::warn!(%database, %error, "the target does not copy files; uploading the whole database");
                    // Begin again without a previous line. Of the damaged blocks, only skipped ones are left to send.
                    return Self::begin(context, database, wanted, None, time_ms, &skipped);
                }
            }
        }

        // Level 0 is up to date. The higher levels continue from the full copy.
        let changed = reused.map_or_default(|(changed, _)| changed);
        let mut levels =
            vec![Level { changed, ..Level::new(full_txid, time_ms) }; PERIODS_MS.len()];
        levels[0] = Level::new(txid, time_ms);
        let database = database.clone();
        let blocks_sent = block_list.map(|list| list.last_number);
        Ok((
            Self {
                database,
                directory,
                blocks_sent,
                skipped,
                has_failed_blocks: false,
                has_unconfirmed_file: false,
                tracker,
                levels,
                bridge: None,
                stored,
                time_ms,
            },
            info,
        ))
    }

    /// Takes over a line of the last leader, without adding a file to it. Its next files have at least the state
    /// `wanted`, and times after `after_ms`. Returns `None` if the database needs a new line.
    pub fn resume(
        context: &UploadContext,
        database: &DatabaseName,
        wanted: &DatabaseVersion,
        info: &LineInfo,
        after_ms: i64,
    ) -> Result<Option<Self>, BackupError> {
        let end = match LineEnd::read(&context.target, database, info) {
            Err(error) if error.is_damage() => None,
            end => end?,
        };
        let Some(LineEnd { version: stored, sums: stored_sums, mut levels, time_ms }) = end else {
            return Ok(None);
        };
        // Check that the database, as this node has it, continues from the end of the line.
        let tracker = context.cluster.watch(database)?;
        let mut sums = Vec::new();
        let read_at = since_boot();
        let present = tracker
            .read(&mut PageSet::default(), Some(&mut sums))?
            .map(|transaction| transaction.version());
        let present = present.ok_or_else(|| BackupError::Busy(database.clone()))?;
        if !present.covers(wanted) {
            // A new leader's files may not show yet all that the last leader has read.
            return Err(BackupError::Busy(database.clone()));
        }
        let block_list = all_blocks(context, database, read_at)?;
        let is_continuation = present.incarnation == stored.incarnation
            && present.page_size == stored.page_size
            && (present.position.txid > stored.position.txid
                || present.position == stored.position)
            && block_list.is_some() == info.has_blocks;
        if !is_continuation {
            return Ok(None);
        }
        // The pages that differ from the end of the line go into the next file of each level.
        let changed = differing_pages(&stored_sums, &sums);
        for level in &mut levels {
            level.changed.add(&changed);
        }
        let bridge_level = levels.pop();
        // No late file can go beyond a line that already ends at the present state.
        let needs_bridge = info.needs_bridge && present.position != stored.position;
        let skipped = match &block_list {
            Some(list) => blocks::send_missing(context, list, &BTreeSet::new())?,
            None => Skipped::new(),
        };
        Ok(Some(Self {
            database: database.clone(),
            directory: info.directory(database),
            blocks_sent: block_list.map(|list| list.last_number),
            skipped,
            has_failed_blocks: false,
            has_unconfirmed_file: false,
            tracker,
            levels,
            bridge: if needs_bridge { bridge_level } else { None },
            stored,
            time_ms: after_ms.max(time_ms),
        }))
    }

    pub fn needs_bridge(&self) -> bool {
        self.bridge.is_some()
    }

    pub fn lacks_blocks(&self) -> bool {
        !self.skipped.is_empty()
    }

    /// Tries the skipped blocks again. One that the tree no longer has is forgotten.
    pub fn retry_skipped(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        let list = context.cluster.list_blocks(None, since_boot())?;
        let all = list.iter().flat_map(|list| &list.blocks).map(|(_, block)| block);
        let skipped: Vec<_> = all.filter(|block| self.skipped.contains(&block.id)).collect();
        self.skipped = blocks::send_blocks(context, &skipped)?;
        Ok(())
    }

    /// Uploads what has changed. `pause` holds back new commits until the read transaction has begun. Returns false if
    /// the database needs a new line, because it was replaced or has changed its format.
    pub fn extend(
        &mut self,
        context: &UploadContext,
        pause: Option<Pause>,
    ) -> Result<bool, BackupError> {
        // Begin a read transaction. The tracker reports each changed page only once, even if the read fails, so the
        // levels get the pages before the result is looked at.
        let mut changed = PageSet::default();
        let read_at = since_boot();
        let transaction = self.tracker.read(&mut changed, None);
        drop(pause);
        for level in self.levels.iter_mut().chain(&mut self.bridge) {
            level.changed.add(&changed);
        }
        let Some(transaction) = transaction? else { return Ok(false) };
        let present = transaction.version();
        if !present.covers(&self.stored) || present.page_size != self.stored.page_size {
            cov_mark::hit!(line_ends_with_its_database);
            return Ok(false);
        }
        let new_blocks = if self.database.is_tree() {
            // For a line without blocks, `i64::MAX` lists none, and the call only tells the tree's format.
            context.cluster.list_blocks(Some(self.blocks_sent.unwrap_or(i64::MAX)), read_at)?
        } else {
            None
        };
        // The tree has been upgraded to the format with blocks.
        if new_blocks.is_some() != self.blocks_sent.is_some() {
            return Ok(false);
        }

        // Write the files to the local disk. The read transaction ends before anything is uploaded.
        let txid = present.position.txid;
        self.time_ms = context.cluster.now_ms().max(self.time_ms + 1);
        let new_bytes = self.levels[0].bytes(present.page_size);
        if present.position != self.stored.position {
            for level in &mut self.levels {
                level.replaced_files += 1;
                level.replaced_bytes += new_bytes;
            }
        }
        let files = self.make_files(context, &*transaction, &present)?;
        drop(transaction);

        // Upload the blocks, and then the files.
        if let Some(list) = new_blocks {
            cov_mark::hit!(blocks_are_sent_before_the_tree);
            // The flag stays set if `?` returns below. The next attempt then asks the target which blocks have arrived.
            let is_retry = std::mem::replace(&mut self.has_failed_blocks, true);
            self.skipped.extend(if is_retry && !list.blocks.is_empty() {
                blocks::send_missing(context, &list, &BTreeSet::new())?
            } else {
                let all: Vec<_> = list.blocks.iter().map(|(_, block)| block).collect();
                blocks::send_blocks(context, &all)?
            });
            self.blocks_sent = Some(list.last_number);
            self.has_failed_blocks = false;
        }
        for (number, file) in files {
            file.send(&context.target).inspect_err(|_| self.has_unconfirmed_file = true)?;
            if number == BRIDGE_LEVEL {
                // The state counts as stored with the file of level 0, which comes next.
                continue;
            }
            let up_to_date = Level::new(txid, self.time_ms);
            if self.bridge.take().is_some() {
                cov_mark::hit!(late_files_are_bridged);
                // A restore takes no lower file that begins before the end of the bridge, so all levels start there.
                self.levels.fill(up_to_date);
            } else {
                self.levels[usize::from(number)] = up_to_date;
            }
            self.stored = present;
        }
        Ok(true)
    }

    /// Writes the files of one upload to the local disk, and returns them with their levels, in the order in which they
    /// have to be sent. `present` is the state that `transaction` reads.
    fn make_files(
        &self,
        context: &UploadContext,
        transaction: &dyn ReadTransaction,
        present: &DatabaseVersion,
    ) -> Result<Vec<(u8, LocalFile)>, BackupError> {
        let levels = match &self.bridge {
            // Level 0 gets its file too, so that it has no gap, which a restore would take for a lost file.
            Some(bridge) => vec![(BRIDGE_LEVEL, bridge), (0, &self.levels[0])],
            None => self.due_levels(present),
        };
        let mut files = Vec::new();
        for (number, level) in levels {
            let name = FileName::changes(number, level.after, present.position.txid);
            let changed = Some(&level.changed);
            let file = LocalFile::make(
                context,
                transaction,
                &self.directory,
                name,
                changed,
                self.time_ms,
            )?;
            files.push((number, file));
        }
        Ok(files)
    }

    /// The levels that get a file for the state `present`, with their numbers, from 0 up to the first that needs none.
    fn due_levels(&self, present: &DatabaseVersion) -> Vec<(u8, &Level)> {
        let top = PERIODS_MS.len() - 1;
        let is_hour_over = self.levels[top].is_due(PERIODS_MS[top], self.time_ms);
        let mut due = Vec::new();
        // The files so far have the transactions after this one.
        let mut covered_after = present.position.txid;
        for ((number, level), period_ms) in (0..).zip(&self.levels).zip(PERIODS_MS) {
            // Such a file would be empty, or the same as that of the level below.
            let adds_nothing = level.after == covered_after;
            if adds_nothing || !level.is_due(period_ms, self.time_ms) {
                break;
            }
            if !is_hour_over && !level.is_worth_a_file(number, present.page_size) {
                break;
            }
            covered_after = level.after;
            due.push((number, level));
        }
        due
    }
}

/// Lists all blocks of the tree, for a read transaction that began at `read_at`. Returns `None` for any other database,
/// and for a tree in the format without blocks.
fn all_blocks(
    context: &UploadContext,
    database: &DatabaseName,
    read_at: Duration,
) -> Result<Option<BlockList>, BackupError> {
    if database.is_tree() { context.cluster.list_blocks(None, read_at) } else { Ok(None) }
}

/// The full copy of an earlier line, which a new line can reuse.
///
/// The storage duplicates that file itself, without an upload. From the checksums of its pages, the leader knows which
/// of its own pages differ, and sends only those, whatever has happened in between.
pub struct BaseCopy {
    /// The directory of the earlier line.
    directory: String,
    pub header: Header,
    /// The checksum of each page.
    pub sums: Vec<u64>,
}

pub fn sums_path(directory: &str) -> String {
    format!("{directory}/sums")
}

impl BaseCopy {
    /// Reads the header and the checksums of a line's full copy. Returns `None` if they are damaged.
    pub fn read(
        target: &Target,
        database: &DatabaseName,
        line: &LineInfo,
    ) -> Result<Option<Self>, BackupError> {
        let directory = line.directory(database);
        let header = match header_of(target, &FileName::whole(line.whole).path(target, &directory))
        {
            Err(error) if error.is_damage() => return Ok(None),
            header => header?,
        };
        let checksum = position_after(&header).checksum;
        let sums = read_sums(target, &sums_path(&directory), header.commit, checksum)?;
        Ok(sums.map(|sums| Self { directory, header, sums }))
    }

    /// The pages that differ in the state `now`, whose pages have the checksums `sums`. Returns `None` if the copy is
    /// no earlier state with the same page size, or if half of the pages differ, so that a new full copy is better.
    pub fn changes(&self, now: &DatabaseVersion, sums: &[u64]) -> Option<PageSet> {
        let changed = differing_pages(&self.sums, sums);
        let then = position_after(&self.header);
        let is_earlier = then.txid < now.position.txid || then == now.position;
        let is_usable = self.header.page_size == now.page_size && is_earlier;
        (is_usable && changed.iter().count() < sums.len() / 2).then_some(changed)
    }

    /// Makes the storage duplicate the copy and its checksums into the directory of the new line.
    pub fn copy_to(&self, target: &Target, directory: &str) -> Result<(), BackupError> {
        let file = FileName::whole(self.header.max_txid);
        let time_ms = self.header.timestamp_ms;
        target.storage.copy(&sums_path(&self.directory), &sums_path(directory), time_ms)?;
        target.storage.copy(
            &file.path(target, &self.directory),
            &file.path(target, directory),
            time_ms,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_file_of_a_higher_level_waits_until_it_spares_a_restore_enough() {
        let is_worth = |mib: u32, replaced_files, replaced_mib: u64| {
            let replaced_bytes = replaced_mib << 20;
            let mut level = Level { replaced_files, replaced_bytes, ..Level::new(Txid(1), 0) };
            (1..=mib * 256).for_each(|pgno| level.changed.insert(pgno));
            [1, 2].map(|number| level.is_worth_a_file(number, 4096))
        };
        assert_eq!([is_worth(1, 30, 1), is_worth(20, 30, 320)], [[true; 2]; 2]);
        assert_eq!([is_worth(20, 30, 20), is_worth(900, 900, 900)], [[false; 2], [true, false]]);
    }
}
