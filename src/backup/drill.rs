//! A drill restores databases from the target, and throws the result away.
//!
//! The pages must have the checksum that the cluster had at that position, and SQLite must find the file sound. Of the
//! blocks of the tree, a drill reads those that are new, and the drill of all databases also reads a sample of the
//! others.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{BackupError, io_at};
use super::layout::{
    Catalog, DrillCursor, block_name, check_stored_block, missing_block, read_block, stored_blocks,
};
use super::restore::{Plan, Wanted, download};
use super::scratch::prepare_directory;
use super::storage::Target;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_blocks::{Block, BlockId};
use litefs_py_store::{beside, find_corruption};

/// A sample is a hundredth of the blocks, within these limits.
const SAMPLE_BYTES_MIN: u64 = 16 << 20;
const SAMPLE_BYTES_MAX: u64 = 10_000_000_000;

/// Lists the blocks that the files of a restored tree use, each with the number of its publication, in that order.
pub type BlockLister<'a> = &'a dyn Fn(&Path) -> std::io::Result<Vec<(i64, Block)>>;

#[derive(Clone, Copy)]
pub struct BlockCheck<'a> {
    pub list: BlockLister<'a>,
    /// Every block is read, whatever earlier drills have read, and even if only earlier states use it.
    pub reads_all: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Findings {
    pub is_of_all: bool,
    /// How many databases were restored.
    pub proven: usize,
    /// What went wrong first.
    pub failure: Option<String>,
    /// The databases that need a new whole copy.
    pub damaged: Vec<DatabaseName>,
    /// The blocks that are in the target, and have to be sent again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_blocks: Vec<BlockId>,
    /// Where the next drill continues, if this one has read blocks and has found them sound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<DrillCursor>,
}

/// The blocks that a drill reads, and where that leaves the cursor.
fn choose(
    blocks: &[(i64, Block)],
    cursor: DrillCursor,
    samples: bool,
) -> (Vec<Block>, DrillCursor) {
    let (old, new) =
        blocks.split_at(blocks.partition_point(|(number, _)| *number <= cursor.newest));
    let all_bytes: u64 = blocks.iter().map(|(_, block)| block.bytes).sum();
    let mut left_bytes =
        if samples { (all_bytes / 100).clamp(SAMPLE_BYTES_MIN, SAMPLE_BYTES_MAX) } else { 0 };
    let (sampled, unsampled) =
        old.split_at(old.partition_point(|(number, _)| *number <= cursor.sampled));
    let fits = |(_, block): &&(i64, Block)| {
        let has_room = left_bytes > 0;
        left_bytes = left_bytes.saturating_sub(block.bytes);
        has_room
    };
    let sample: Vec<_> = unsampled.iter().chain(sampled).take_while(fits).collect();
    let cursor = DrillCursor {
        newest: new.last().map_or(cursor.newest, |(number, _)| *number),
        sampled: sample.last().map_or(cursor.sampled, |(number, _)| *number),
    };
    (new.iter().chain(sample).map(|(_, block)| *block).collect(), cursor)
}

/// Checks the blocks of the restored tree. Returns the first damage after it has looked for all.
fn check_blocks(
    target: &Target,
    blocks: &[(i64, Block)],
    cursor: DrillCursor,
    findings: &mut Findings,
) -> Result<(), BackupError> {
    if blocks.is_empty() {
        return Ok(());
    }
    let mut damage = None;
    if findings.is_of_all {
        let stored = stored_blocks(target)?;
        let missing = blocks.iter().find(|(_, block)| !stored.contains(&block_name(target, block)));
        damage = missing.map(|(_, block)| missing_block(target, block));
    }
    let (chosen, cursor) = choose(blocks, cursor, findings.is_of_all);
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

/// Restores all databases, or `only` these, into the directory `scratch`. `position_of`: where this node has a database
/// now, if it is a node.
pub fn drill(
    target: &Target,
    catalog: &Catalog,
    only: Option<&BTreeSet<DatabaseName>>,
    scratch: &Path,
    position_of: &dyn Fn(&DatabaseName) -> Option<Position>,
    blocks: BlockCheck<'_>,
) -> Findings {
    let cursor =
        if blocks.reads_all { DrillCursor::default() } else { catalog.summary.drill_cursor };
    let mut findings = Findings { is_of_all: only.is_none(), ..Findings::default() };
    let path = scratch.join(format!("drill-{:016x}", rand::random::<u64>()));
    let mut used = Vec::new();
    for (name, line) in
        catalog.live().filter(|(name, _)| only.is_none_or(|only| only.contains(*name)))
    {
        let restored = Plan::new(target, catalog, name, Wanted::Newest).and_then(|plan| {
            if let Some(own) = position_of(name)
                .filter(|own| own.txid == plan.position.txid && *own != plan.position)
            {
                let why = format!("it results in {}, and this node has {own}", plan.position);
                return Err(BackupError::Damaged {
                    place: target.place(&line.directory(name)),
                    why,
                });
            }
            prepare_directory(scratch, plan.bytes())?;
            download(target, &plan, &path, &|_| {})?;
            if line.has_blocks {
                used = (blocks.list)(&path).map_err(io_at("reading the blocks of", &path))?;
                check_blocks(target, &used, cursor, &mut findings)
            } else {
                Ok(())
            }
        });
        let failure = match &restored {
            Ok(()) => find_corruption(&path)
                .map(|why| format!("SQLite finds {name} damaged, as the cluster has it: {why}")),
            Err(error) => Some(error.to_string()),
        };
        for suffix in ["", ".bookmark"] {
            // Best effort: a node empties the directory when it starts.
            let _ = std::fs::remove_file(beside(&path, suffix));
        }
        findings.proven += usize::from(failure.is_none());
        findings.failure = findings.failure.or(failure);
        match restored {
            Err(error) if error.is_damage() => findings.damaged.push(name.clone()),
            // The other databases would only wait for the same failure.
            Err(BackupError::Storage { .. }) => break,
            _ => {}
        }
    }
    if blocks.reads_all && findings.failure.is_none() {
        let failure = check_earlier_blocks(target, &used).err();
        findings.failure =
            failure.map(|error| format!("a file of an earlier state cannot be restored: {error}"));
    }
    findings
}

/// Reads the blocks in the target that the newest state does not use.
fn check_earlier_blocks(target: &Target, used: &[(i64, Block)]) -> Result<(), BackupError> {
    let used = used.iter().map(|(_, block)| block_name(target, block)).collect();
    stored_blocks(target)?.difference(&used).try_for_each(|name| check_stored_block(target, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drills_read_each_new_block_once_and_all_others_in_turns() {
        let blocks: Vec<_> =
            (1..=1000).map(|id| (id, Block { id, sha256: [0; 32], bytes: 4 << 20 })).collect();
        let ids = |chosen: Vec<Block>| chosen.iter().map(|block| block.id).collect::<Vec<_>>();
        let (chosen, mut cursor) = choose(&blocks, DrillCursor { newest: 998, sampled: 0 }, false);
        assert_eq!(ids(chosen), [999, 1000]);
        for day in 0..101 {
            let (chosen, next) = choose(&blocks, cursor, true);
            assert_eq!(ids(chosen), (1..=10).map(|id| day % 100 * 10 + id).collect::<Vec<_>>());
            cursor = next;
        }
    }
}
