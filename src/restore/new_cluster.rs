//! Downloads a whole backup, from which the first node of a new cluster begins.
//!
//! That is all databases, including the *tree*, in which the cluster stores its directories and ordinary files, and all
//! *blocks*, the separate pieces of large files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::THREADS;
use super::contents::warn_of_time;
use super::error::{Damage, Result, cannot};
use super::source::{Source, unless_damaged};
use super::workspace::name_for;
use litefs_py_backup::{BackupClaims, JointPlan, check_room, read_block};
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::parallel::in_parallel;
use litefs_py_blocks::{BlockError, BlockStore};
use litefs_py_files::TreeCopy;

/// The state with which a new cluster begins, and the progress of its download.
pub struct NewCluster {
    /// The directory that gets the databases.
    pub directory: PathBuf,
    /// The states of the databases.
    pub joint: JointPlan,
    /// Identifies the original cluster as the backup's writer, so that the new one may continue the backup once that is
    /// gone.
    pub claims: BackupClaims,
    /// The databases that are left out, and the files that lack a block.
    pub damage: Damage,
    /// The total size of the blocks.
    pub block_bytes: u64,
}

impl NewCluster {
    /// Chooses the state, and checks that its databases fit into `directory`. It writes nothing.
    pub fn plan(source: &Source, at_ms: Option<i64>, directory: PathBuf) -> Result<Self> {
        let (joint, damage) = source.joint_plan(at_ms, &|_| true)?;
        if joint.plans.is_empty() && damage.is_empty() {
            return Err(source.not_found(Path::new(""), at_ms));
        }
        warn_of_time(source, &joint);
        // This machine's clock may be behind those of the original.
        let newest = JointPlan::one_by_one(&source.target, &source.catalog, None, &|_| true);
        let restored_ms = signed_unix_ms().max(newest.map_or(0, |newest| newest.time_ms));
        let claims = BackupClaims::from_restore(source.catalog.summary.claim, restored_ms);
        let new = Self { directory, joint, claims, damage, block_bytes: 0 };
        let there = |name| new.file(name).metadata().map_or(0, |file| file.len());
        let needed =
            new.joint.plans.iter().map(|(name, plan)| plan.bytes().saturating_sub(there(name)));
        let disk = new.directory.ancestors().find(|path| path.exists()).unwrap_or(&new.directory);
        check_room(disk, needed.sum())?;
        Ok(new)
    }

    /// The local file into which a database is downloaded.
    pub fn file(&self, database: &DatabaseName) -> PathBuf {
        self.directory.join(name_for(&database.as_str()))
    }

    /// Downloads what an earlier attempt has not left in the directory and in `blocks`.
    pub fn download(&mut self, source: &Source, blocks: &BlockStore) -> Result<()> {
        std::fs::create_dir_all(&self.directory).map_err(cannot("make", &self.directory))?;
        self.download_databases(source)?;
        if self.joint.plans.contains_key(&DatabaseName::tree()) {
            self.download_blocks(source, blocks)?;
        }
        source.check_damage(&self.damage)
    }

    fn download_databases(&mut self, source: &Source) -> Result<()> {
        let plans = Vec::from_iter(self.joint.plans.clone());
        let progress = source
            .progress("downloading databases", plans.iter().map(|(_, plan)| plan.bytes()).sum());
        let outcomes = in_parallel(THREADS, &plans, |(name, plan)| {
            let done = source.download(plan, &self.file(name), &progress);
            // Without the tree, nobody could say which files are lost.
            if name.is_tree() { Ok(Ok(done?)) } else { unless_damaged(done) }
        })?;
        for ((name, _), outcome) in plans.iter().zip(outcomes) {
            if let Err(why) = outcome {
                self.joint.plans.remove(name);
                self.damage.insert(name.as_str().into(), why);
            }
        }
        Ok(())
    }

    /// Downloads the blocks that the tree uses, and records the files that have a damaged one.
    fn download_blocks(&mut self, source: &Source, store: &BlockStore) -> Result<()> {
        let tree = self.file(&DatabaseName::tree());
        let blocks = TreeCopy::used_blocks(&tree).map_err(cannot("read", &tree))?;
        self.block_bytes = blocks.iter().map(|(_, block)| block.bytes).sum();
        let missing = blocks.iter().filter(|(_, block)| !store.has(block));
        check_room(&tree, missing.map(|(_, block)| block.bytes).sum())?;
        let progress = source.progress("downloading large files", self.block_bytes);
        let damaged = in_parallel(THREADS, &blocks, |(_, block)| -> Result<_> {
            if store.confirm(block).is_err() {
                match unless_damaged(read_block(&source.target, block))? {
                    Ok(content) => {
                        store.put(block, &content).map_err(cannot("fill", store.directory()))?;
                    }
                    Err(why) => return Ok(Some((block.id, why))),
                }
            }
            progress.add(block.bytes);
            Ok(None)
        })?;
        let damaged: BTreeMap<_, _> = damaged.into_iter().flatten().collect();
        if damaged.is_empty() {
            return Ok(());
        }
        let tree = TreeCopy::open(&tree, Box::new(|block| Err(BlockError::Missing(*block))))?;
        for (path, entry) in tree.below(Path::new(""))? {
            let why =
                tree.extents(&entry)?.iter().find_map(|extent| damaged.get(&extent.block?.id));
            self.damage.extend(why.map(|why| (path, why.clone())));
        }
        Ok(())
    }
}
