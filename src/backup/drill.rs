//! Tests the backup by a *drill*: it restores databases from the *target*, the bucket or directory, and discards the
//! result. A follower runs drills regularly, and sends the [`DrillFindings`] to the leader, which uploads damaged data
//! again.
//!
//! [`drill`] takes these steps:
//!
//! 1. It finds the newest *moment*, a restore point that lists the position of each database.
//! 2. It restores each database as of that moment, and reads any later files too. The pages must have the checksum that
//!    the cluster had, and SQLite must find no corruption.
//! 3. One database, the *tree*, stores the ordinary files, and refers to *blocks*, the pieces of large files. The drill
//!    reads the blocks that are new since the last drill. A drill of all databases also reads a sample of the older
//!    ones.
//! 4. A drill of all databases then checks the *kept copies*, which hold the daily, weekly, monthly and named restore
//!    points.
//! 5. An exhaustive drill finally reads the blocks that only earlier states use.
//!
//! Blocks are numbered in the order in which files first used them. A [`DrillCursor`] in the *catalog*, the backup's
//! index, has the number of the newest block that was read, and that of the last one that was sampled.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{BackupError, Shortfall, io_at};
use super::layout::{
    BlockManifest, Catalog, CopyContent, DrillCursor, HOUR_MS, LineInfo, Moment, MomentSearch,
    block_name, check_stored_block, kept_directory, missing_block, position_after, read_block,
    stored_blocks,
};
use super::restore::{Candidate, Freshness, PageReader, Plan, ScratchCopy, Wanted};
use super::storage::Target;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::{Block, BlockId};
use litefs_py_store::find_corruption;

/// The sample has a hundredth of the size of all blocks, within these limits.
const SAMPLE_BYTES_MIN: u64 = 16 << 20;
const SAMPLE_BYTES_MAX: u64 = 10_000_000_000;

/// Lists the blocks that the files of a restored tree use, each with its number, in the order of those numbers.
pub type BlockLister<'a> = &'a dyn Fn(&Path) -> std::io::Result<Vec<(i64, Block)>>;

/// How a drill finds the blocks, and how much it reads.
#[derive(Clone, Copy)]
pub struct DrillOptions<'a> {
    pub list_blocks: BlockLister<'a>,
    /// Whether every block and every kept copy is read, as for `litefs-py backup drill`. That includes those that
    /// earlier drills have read, and the blocks that only earlier states use.
    pub is_exhaustive: bool,
}

/// The result of one drill.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DrillFindings {
    /// Whether the drill was of all databases, and not of a selection.
    #[serde(rename = "is_of_all")]
    pub covers_all_databases: bool,
    /// How many databases were restored and found intact.
    #[serde(rename = "proven")]
    pub intact_count: usize,
    /// What went wrong first.
    pub failure: Option<String>,
    /// The databases that cannot be restored, and so need a new full copy.
    pub damaged: Vec<DatabaseName>,
    /// The blocks that could not be read from the target, and have to be sent again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_blocks: Vec<BlockId>,
    /// The kept copies that cannot be restored, each with the name of its file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_copies: Vec<(DatabaseName, String)>,
    /// The files of the kept copies of the tree that lack blocks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete_copies: Vec<String>,
    /// Where the next drill continues, if this one has read blocks and has found them intact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<DrillCursor>,
}

impl DrillFindings {
    /// Records a failure, unless there was an earlier one.
    fn note_failure(&mut self, why: String) {
        self.failure.get_or_insert(why);
    }
}

/// Restores all databases, or `only` these, one at a time into the directory `scratch`. When the drill runs on a node,
/// `position_of` returns that node's position of a database. At the same transaction id, the node and the backup must
/// have the same checksum.
pub fn drill(
    target: &Target,
    catalog: &Catalog,
    only: Option<&BTreeSet<DatabaseName>>,
    scratch: &Path,
    position_of: &dyn Fn(&DatabaseName) -> Option<Position>,
    options: DrillOptions<'_>,
) -> DrillFindings {
    let mut findings =
        DrillFindings { covers_all_databases: only.is_none(), ..DrillFindings::default() };
    let moment = find_and_check_moment(target, catalog, &mut findings);
    let tree_blocks = Vec::new();
    let mut drill =
        Drill { target, catalog, scratch, position_of, options, moment, tree_blocks, findings };
    drill.check_databases(only);

    let Drill { tree_blocks, mut findings, .. } = drill;
    if findings.covers_all_databases
        && let Err(error) = check_kept_copies(target, catalog, options, &mut findings)
    {
        findings.note_failure(format!("a kept state cannot be restored: {error}"));
    }
    if options.is_exhaustive
        && findings.failure.is_none()
        && let Err(error) = check_earlier_blocks(target, &tree_blocks)
    {
        findings.note_failure(format!("a file of an earlier state cannot be restored: {error}"));
    }
    findings
}

/// The arguments of [`drill`] while it restores the databases, and its results so far.
struct Drill<'a> {
    target: &'a Target,
    catalog: &'a Catalog,
    scratch: &'a Path,
    position_of: &'a dyn Fn(&DatabaseName) -> Option<Position>,
    options: DrillOptions<'a>,
    moment: Option<Moment>,
    /// The blocks that the restored tree uses, with their numbers.
    tree_blocks: Vec<(i64, Block)>,
    findings: DrillFindings,
}

impl Drill<'_> {
    /// Restores each database that was not deleted, or `only` these, and records the results.
    fn check_databases(&mut self, only: Option<&BTreeSet<DatabaseName>>) {
        let catalog = self.catalog;
        for (name, line) in
            catalog.live().filter(|(name, _)| only.is_none_or(|only| only.contains(*name)))
        {
            match self.restore_database(name, line) {
                Ok(restored) => match find_corruption(restored.path()) {
                    // The checksum was right, so the cluster's own data are corrupt, and another upload would not help.
                    Some(why) => self.findings.note_failure(format!(
                        "SQLite finds {name} damaged, as the cluster has it: {why}"
                    )),
                    None => self.findings.intact_count += 1,
                },
                Err(error) => {
                    self.findings.note_failure(error.to_string());
                    if error.is_damage() {
                        self.findings.damaged.push(name.clone());
                    } else if matches!(error, BackupError::Storage { .. }) {
                        // The other databases would only wait for the same failure.
                        break;
                    }
                }
            }
        }
    }

    /// Restores one database. `line` describes the directory with its newest full copy and the later changes.
    ///
    /// An error is one of this database. For the tree, the blocks are checked too, and the findings list the unreadable
    /// ones. They also count as damage of the tree, because blocks are sent again only with the tree's next full copy.
    fn restore_database(
        &mut self,
        name: &DatabaseName,
        line: &LineInfo,
    ) -> Result<ScratchCopy, BackupError> {
        let (target, catalog) = (self.target, self.catalog);
        let plan = plan_and_check_later_files(target, catalog, name, self.moment.as_ref())?;
        if let Some(own) = (self.position_of)(name)
            && own.txid == plan.position.txid
            && own != plan.position
        {
            let why = format!("it results in {}, and this node has {own}", plan.position);
            return Err(target.damaged(&line.directory(name), why));
        }
        let restored = ScratchCopy::download(target, &plan, self.scratch)?;
        // Only the tree uses blocks.
        if line.uses_blocks {
            self.check_blocks_of_tree(&restored)?;
        }
        Ok(restored)
    }

    /// Lists the blocks of the restored tree in `tree_blocks`, and reads those whose turn it is.
    fn check_blocks_of_tree(&mut self, tree: &ScratchCopy) -> Result<(), BackupError> {
        self.tree_blocks = (self.options.list_blocks)(tree.path())
            .map_err(io_at("reading the blocks of", tree.path()))?;
        let cursor = if self.options.is_exhaustive {
            DrillCursor::default()
        } else {
            self.catalog.summary.drill_cursor
        };
        check_blocks(self.target, &self.tree_blocks, cursor, &mut self.findings)
    }
}

/// Finds the moment that a restore of everything would take. Records a failure if a later moment is damaged, or if the
/// moment names a database that is gone from the backup.
fn find_and_check_moment(
    target: &Target,
    catalog: &Catalog,
    findings: &mut DrillFindings,
) -> Option<Moment> {
    let (moment, failure) = match search_newest_moment(target, catalog) {
        // The moment is not the newest one, because a later one is damaged.
        Ok((moment, Freshness::Older(Shortfall::Damaged(why)))) => (moment, Some(why)),
        // Uploads that merely lag are no damage. The status of the backup reports them.
        Ok((moment, _)) => (moment, None),
        Err(error) => (None, Some(error.to_string())),
    };
    // The drill goes through the catalog's databases, so it would miss one that only the moment names. The moment may just
    // be newer than `catalog`. `Plan::for_moment` then reads the catalog again, and fails only if that lacks it too.
    let positions = moment.iter().flat_map(|moment| &moment.positions);
    let mut unlisted = positions.filter(|(name, _)| !catalog.databases().contains_key(*name));
    let lost = unlisted
        .find_map(|(name, position)| Plan::for_moment(target, catalog, name, *position).err());
    findings.failure = failure.or(lost.map(|error| error.to_string()));
    moment
}

/// Returns the newest moment that has all databases. The [`Freshness`] says whether the backup shows signs of a later
/// moment, and why that one cannot be used.
fn search_newest_moment(
    target: &Target,
    catalog: &Catalog,
) -> Result<(Option<Moment>, Freshness), BackupError> {
    let (is_needed, time_limit_ms) = (&|_: &DatabaseName| true, None);
    let search = MomentSearch::for_restore(target, catalog, time_limit_ms, is_needed)?;
    let (time_ms, positions) =
        search.moment.as_ref().map_or_default(|moment| (moment.time_ms, moment.positions.clone()));
    let candidate = Candidate { target, catalog, search: &search, is_needed, positions, time_ms };
    let freshness = candidate.check_freshness(time_limit_ms)?;
    Ok((search.moment, freshness))
}

/// Lists the files from which the drill restores a database. That is normally its state in the moment, which a restore
/// of several databases takes. A restore of this database alone takes its newest state, so the additional files of that
/// are downloaded and checked here.
fn plan_and_check_later_files(
    target: &Target,
    catalog: &Catalog,
    name: &DatabaseName,
    moment: Option<&Moment>,
) -> Result<Plan, BackupError> {
    let newest = Plan::new(target, catalog, name, Wanted::Newest)?;
    let in_moment = moment.and_then(|moment| moment.positions.get(name));
    let Some(position) = in_moment.filter(|position| **position != newest.position) else {
        return Ok(newest);
    };
    let plan = Plan::for_moment(target, catalog, name, *position)?;
    // A plan's first file is its full copy. If a new one was uploaded since the moment, it may be the repair of damage
    // that the moment's files still have. The drill then tests the newest state instead.
    if plan.files.first() != newest.files.first() && plan.time_ms < newest.time_ms {
        return Ok(newest);
    }
    for file in newest.files.iter().filter(|file| !plan.files.contains(file)) {
        PageReader::open(target, file)?.finish()?;
    }
    Ok(plan)
}

/// Reads the chosen blocks of the restored tree. A drill of all databases also checks that all blocks exist. Damage
/// does not end the check: each unreadable block goes into `findings`, and the first damage is returned at the end.
fn check_blocks(
    target: &Target,
    blocks: &[(i64, Block)],
    cursor: DrillCursor,
    findings: &mut DrillFindings,
) -> Result<(), BackupError> {
    if blocks.is_empty() {
        return Ok(());
    }
    let mut damage = None;
    if findings.covers_all_databases {
        let stored = stored_blocks(target)?;
        let missing = blocks.iter().find(|(_, block)| !stored.contains(&block_name(target, block)));
        damage = missing.map(|(_, block)| missing_block(target, block));
    }
    let (chosen, cursor) = choose_blocks(blocks, cursor, findings.covers_all_databases);
    for block in chosen {
        match read_block(target, &block) {
            Err(error) if error.is_damage() => {
                findings.damaged_blocks.push(block.id);
                damage.get_or_insert(error);
            }
            read => _ = read?,
        }
    }
    findings.cursor = damage.is_none().then_some(cursor);
    damage.map_or(Ok(()), Err)
}

/// Chooses the blocks to read: all that are newer than the cursor, and with `takes_sample` also the next of the older
/// ones, wrapping around at the end. Returns them with the cursor for the next drill.
fn choose_blocks(
    blocks: &[(i64, Block)],
    cursor: DrillCursor,
    takes_sample: bool,
) -> (Vec<Block>, DrillCursor) {
    let (old, new) =
        blocks.split_at(blocks.partition_point(|(number, _)| *number <= cursor.newest));
    let all_bytes: u64 = blocks.iter().map(|(_, block)| block.bytes).sum();
    let mut left_bytes =
        if takes_sample { (all_bytes / 100).clamp(SAMPLE_BYTES_MIN, SAMPLE_BYTES_MAX) } else { 0 };
    let (sampled, unsampled) =
        old.split_at(old.partition_point(|(number, _)| *number <= cursor.sampled));
    // Continue behind the last sample, until the budget is used up. The last block may exceed it.
    let mut sample = Vec::new();
    for numbered_block in unsampled.iter().chain(sampled) {
        if left_bytes == 0 {
            break;
        }
        left_bytes = left_bytes.saturating_sub(numbered_block.1.bytes);
        sample.push(numbered_block);
    }
    let cursor = DrillCursor {
        newest: new.last().map_or(cursor.newest, |(number, _)| *number),
        sampled: sample.last().map_or(cursor.sampled, |(number, _)| *number),
    };
    (new.iter().chain(sample).map(|(_, block)| *block).collect(), cursor)
}

/// Checks that all kept copies and their blocks exist, and reads one copy of each database, another one each day.
/// Damage does not end the check: it goes into `findings`, and the first is returned at the end.
fn check_kept_copies(
    target: &Target,
    catalog: &Catalog,
    options: DrillOptions<'_>,
    findings: &mut DrillFindings,
) -> Result<(), BackupError> {
    if catalog.summary.kept.is_empty() {
        return Ok(());
    }
    let stored_files: BTreeSet<_> =
        target.storage.list(&kept_directory(), "")?.into_iter().collect();
    let stored_block_ids: BTreeSet<_> =
        stored_blocks(target)?.iter().filter_map(|name| Block::id_in(name)).collect();
    // The number of the day since 1970, which selects the copy to read.
    let day = (catalog.summary.last_handled_midnight_ms.unwrap_or_default() / (24 * HOUR_MS))
        .unsigned_abs() as usize;
    let mut damage = None;
    for (name, history) in catalog.databases() {
        for (index, copy) in history.copies.iter().enumerate() {
            // An entry without content records a copy that could not be made.
            let Some(content) = &copy.content else { continue };
            let is_todays_turn = index == day % history.copies.len();
            // Trying to read a missing file produces the error that reports it.
            let is_missing = !stored_files.contains(&format!("{}.ltx", content.pages_stem));
            // A damaged copy cannot be uploaded again, so the scheduled drills report it only once.
            if options.is_exhaustive || ((is_todays_turn || is_missing) && !content.is_damaged) {
                let read = read_kept_copy(target, content, copy.position);
                if let Some(error) = damage_in(read)? {
                    findings.damaged_copies.push((name.clone(), content.pages_stem.clone()));
                    damage.get_or_insert(error);
                }
            }
            // Missing blocks are also reported only once.
            if options.is_exhaustive || !content.lacks_blocks {
                let checked = check_copy_has_blocks(target, content, &stored_block_ids);
                if let Some(error) = damage_in(checked)? {
                    findings.incomplete_copies.push(content.pages_stem.clone());
                    damage.get_or_insert(error);
                }
            }
        }
    }
    damage.map_or(Ok(()), Err)
}

/// Returns the error of a check if it is damage in the backup. Any other error ends the drill's step.
fn damage_in(checked: Result<(), BackupError>) -> Result<Option<BackupError>, BackupError> {
    match checked {
        Err(error) if error.is_damage() => Ok(Some(error)),
        checked => checked.map(|()| None),
    }
}

/// Reads a kept copy to its end, and fails unless it has this position and the right checksum.
fn read_kept_copy(
    target: &Target,
    content: &CopyContent,
    position: Position,
) -> Result<(), BackupError> {
    let mut pages = PageReader::open(target, &content.pages_path())?;
    if position_after(&pages.header) != position {
        return Err(
            target.damaged(&content.pages_path(), "it has another state than the catalog says")
        );
    }
    pages.finish()
}

/// Fails unless the blocks that a kept copy of the tree needs are among the stored ones.
fn check_copy_has_blocks(
    target: &Target,
    content: &CopyContent,
    stored: &BTreeSet<BlockId>,
) -> Result<(), BackupError> {
    let Some(path) = content.blocks_path() else { return Ok(()) };
    let missing =
        BlockManifest::read(target, &path)?.ids.into_iter().find(|id| !stored.contains(id));
    missing.map_or(Ok(()), |id| Err(target.damaged(&path, format!("its block {id:016x} is gone"))))
}

/// Reads the blocks in the target that the newest state does not use.
fn check_earlier_blocks(target: &Target, used: &[(i64, Block)]) -> Result<(), BackupError> {
    let used = used.iter().map(|(_, block)| block_name(target, block)).collect();
    stored_blocks(target)?.difference(&used).try_for_each(|name| check_stored_block(target, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITHOUT_SAMPLE: bool = false;
    const WITH_SAMPLE: bool = true;

    #[test]
    fn drills_read_each_new_block_once_and_all_others_in_turns() {
        let blocks: Vec<_> =
            (1..=1000).map(|id| (id, Block { id, sha256: [0; 32], bytes: 4 << 20 })).collect();
        let ids = |chosen: Vec<Block>| chosen.iter().map(|block| block.id).collect::<Vec<_>>();
        let (chosen, mut cursor) =
            choose_blocks(&blocks, DrillCursor { newest: 998, sampled: 0 }, WITHOUT_SAMPLE);
        assert_eq!(ids(chosen), [999, 1000]);
        for day in 0..101 {
            let (chosen, next) = choose_blocks(&blocks, cursor, WITH_SAMPLE);
            assert_eq!(ids(chosen), (1..=10).map(|id| day % 100 * 10 + id).collect::<Vec<_>>());
            cursor = next;
        }
    }
}
