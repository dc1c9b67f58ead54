//! Downloads a whole backup, from which the first node of a new cluster begins.
//!
//! That is all databases, including the *tree*, in which the cluster stores its directories and ordinary files, and all
//! *blocks*, the separate pieces of large files. [`BackupDownload::plan`] chooses the state, and [`BackupDownload::download`]
//! fetches it. *Damage* is a missing or corrupt object in the backup, and the user may choose to restore the rest.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::THREADS;
use super::contents::warn_if_no_common_state;
use super::error::{Damage, Result, cannot};
use super::source::{Fetched, Source, split_off_damage};
use super::workspace::name_for;
use litefs_py_backup::{BackupClaims, JointPlan, check_room, read_block};
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::parallel::in_parallel;
use litefs_py_blocks::{Block, BlockError, BlockStore};
use litefs_py_files::TreeCopy;

/// The state with which a new cluster begins, and the progress of its download.
pub struct BackupDownload {
    /// The directory that gets the databases.
    pub directory: PathBuf,
    /// For each database, the backup files that give its chosen state. The states are chosen jointly, so that they are of
    /// one point in the Raft log if the backup has one.
    pub joint_plan: JointPlan,
    /// Lets the new cluster continue the backup. A *claim* is the random number by which the backup names the cluster
    /// that writes it. This has the original cluster's claim and the time of this restore. The new cluster may take over
    /// if the original one has not written since that time, and no longer runs.
    pub claims: BackupClaims,
    /// The databases that are left out, and the files that lack a block.
    pub damage: Damage,
    /// The total size of the blocks.
    pub block_bytes: u64,
}

impl BackupDownload {
    /// Chooses the state, and checks that its databases fit into `directory`. It writes nothing.
    pub fn plan(source: &Source, at_ms: Option<i64>, directory: PathBuf) -> Result<Self> {
        let all_databases = |_: &DatabaseName| true;
        let (joint, damage) = source.joint_plan(at_ms, &all_databases)?;
        if joint.plans.is_empty() && damage.is_empty() {
            let whole_mount = Path::new("");
            return Err(source.not_found(whole_mount, at_ms));
        }
        warn_if_no_common_state(source, &joint);

        // Anything in the backup that is newer than `restored_ms` will be taken as a sign that the original cluster is
        // still writing. This machine's clock may be behind, so the time is at least that of the backup's newest state.
        let newest = JointPlan::one_by_one(&source.target, &source.catalog, None, &all_databases);
        let restored_ms = signed_unix_ms().max(newest.map_or(0, |newest| newest.time_ms));
        let claims = BackupClaims::from_restore(source.catalog.summary.claim, restored_ms);
        let download = Self { directory, joint_plan: joint, claims, damage, block_bytes: 0 };

        // Check the room, less what an earlier attempt has downloaded. The directory may not exist yet.
        let downloaded_bytes = |name| download.file(name).metadata().map_or(0, |file| file.len());
        let plans = download.joint_plan.plans.iter();
        let needed = plans.map(|(name, plan)| plan.bytes().saturating_sub(downloaded_bytes(name)));
        let existing_ancestor = download.directory.ancestors().find(|path| path.exists());
        check_room(existing_ancestor.unwrap_or(&download.directory), needed.sum())?;
        Ok(download)
    }

    /// The local file into which a database is downloaded.
    pub fn file(&self, database: &DatabaseName) -> PathBuf {
        self.directory.join(name_for(&database.as_str()))
    }

    /// Downloads the databases into the directory, and the blocks into the node's store `blocks`. What an earlier
    /// attempt has left there is not downloaded again.
    pub fn download(&mut self, source: &Source, blocks: &BlockStore) -> Result<()> {
        std::fs::create_dir_all(&self.directory).map_err(cannot("make", &self.directory))?;
        self.download_databases(source)?;
        if self.joint_plan.plans.contains_key(&DatabaseName::tree()) {
            self.download_blocks(source, blocks)?;
        }
        source.check_damage(&self.damage)
    }

    /// Downloads all databases. A damaged one is moved from the plans to `damage`.
    fn download_databases(&mut self, source: &Source) -> Result<()> {
        let plans = Vec::from_iter(self.joint_plan.plans.clone());
        let progress = source
            .progress("downloading databases", plans.iter().map(|(_, plan)| plan.bytes()).sum());
        let outcomes = in_parallel(THREADS, &plans, |(name, plan)| {
            let downloaded = source.download(plan, &self.file(name), &progress);
            // Damage of the tree ends the restore, because without the tree nobody could say which files are lost.
            if name.is_tree() {
                Ok(Fetched::Intact(downloaded?))
            } else {
                split_off_damage(downloaded)
            }
        })?;
        for ((name, _), outcome) in plans.iter().zip(outcomes) {
            if let Fetched::Damaged(why) = outcome {
                self.joint_plan.plans.remove(name);
                self.damage.insert(name.as_str().into(), why);
            }
        }
        Ok(())
    }

    /// Downloads the blocks that the tree uses, and records the files that have a damaged one.
    fn download_blocks(&mut self, source: &Source, store: &BlockStore) -> Result<()> {
        let tree_file = self.file(&DatabaseName::tree());
        let blocks = TreeCopy::used_blocks(&tree_file).map_err(cannot("read", &tree_file))?;
        self.block_bytes = blocks.iter().map(|(_, block)| block.bytes).sum();
        let missing = blocks.iter().filter(|(_, block)| !store.has(block));
        check_room(&tree_file, missing.map(|(_, block)| block.bytes).sum())?;

        // Each job returns the id of its block and the reason if the block is damaged, and `None` otherwise.
        let progress = source.progress("downloading large files", self.block_bytes);
        let damaged = in_parallel(THREADS, &blocks, |(_, block)| -> Result<_> {
            // `confirm` verifies and syncs a block that an earlier attempt has left.
            let is_stored = store.confirm(block).is_ok();
            if !is_stored {
                match split_off_damage(read_block(&source.target, block))? {
                    Fetched::Intact(content) => {
                        store.put(block, &content).map_err(cannot("fill", store.directory()))?;
                    }
                    Fetched::Damaged(why) => return Ok(Some((block.id, why))),
                }
            }
            progress.add(block.bytes);
            Ok(None)
        })?;
        let damaged: BTreeMap<_, _> = damaged.into_iter().flatten().collect();
        if damaged.is_empty() {
            return Ok(());
        }

        // Find the files that use a damaged block. That reads no content, so the tree needs no way to get blocks.
        let no_blocks = Box::new(|block: &Block| Err(BlockError::Missing(*block)));
        let tree = TreeCopy::open(&tree_file, no_blocks)?;
        let top_directory = Path::new("");
        for (path, entry) in tree.below(top_directory)? {
            let extents = tree.extents(&entry)?;
            if let Some(why) = extents.iter().find_map(|extent| damaged.get(&extent.block?.id)) {
                self.damage.insert(path, why.clone());
            }
        }
        Ok(())
    }
}
