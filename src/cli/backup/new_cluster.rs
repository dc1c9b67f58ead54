//! `litefs-py init --restore`: the first node of a new cluster begins with the databases of a backup.

use std::path::{Path, PathBuf};

use super::contents::{as_of, warn_of_time};
use super::source::{Secrets, Source};
use super::time::{self, read_time};
use crate::backup::{Claims, JointPlan, check_room, read_block};
use crate::blocks::BlockStore;
use crate::cli::failure::file_failure;
use crate::cli::output::{print, show_progress, size, tell, utc};
use crate::cli::{Exit, Failure};
use crate::core::clock::signed_unix_ms;
use crate::core::config::{BackupTarget, Config, EngineKind};
use crate::files::TreeCopy;
use crate::node::{BLOCKS, DataFolder, FirstDatabase, found_with};
use crate::store::durable;

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Start the cluster with all databases and files of this backup, such as `file:///mnt/backup`. The backup is not
    /// changed.
    #[arg(long, value_name = "URL")]
    restore: Option<String>,
    #[arg(long, value_name = "TIME", help = time::HELP, requires = "restore", allow_hyphen_values = true)]
    at: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
}

/// The downloaded databases, in a subdirectory of the data directory.
pub struct Downloaded {
    folder: PathBuf,
    databases: Vec<FirstDatabase>,
    claims: Claims,
}

impl RestoreArgs {
    /// Downloads the backup and changes nothing else, so that the same command can resume after an interruption.
    pub fn download(&self, config: &Config) -> Result<Option<Downloaded>, Failure> {
        let Some(url) = &self.restore else { return Ok(None) };
        if config.engine != EngineKind::Embedded {
            return Err(Failure::new(Exit::Config, "--restore needs engine: embedded"));
        }
        let at_ms = self.at.as_deref().map(|text| read_time(text, false)).transpose()?;
        let source = Source::open(BackupTarget::at(url), &self.secrets)?;
        let joint = JointPlan::new(&source.target, &source.catalog, at_ms, &|_| true)?;
        if joint.plans.is_empty() {
            return Err(source.lacks(Path::new(""), at_ms));
        }
        warn_of_time(&source, &joint, at_ms);
        print(&format!("The cluster begins {}\n", as_of(&joint)))?;
        // This machine's clock may be behind those of the original.
        let newest = JointPlan::one_by_one(&source.target, &source.catalog, None, &|_| true);
        let restored_ms = signed_unix_ms().max(newest.map_or(0, |newest| newest.time_ms));
        let plans = joint.plans;
        let folder = config.data_dir.join("restoring");
        let disk = folder.ancestors().find(|path| path.exists()).unwrap_or(&folder);
        let file = |number: usize| folder.join(number.to_string());
        let there = |number| file(number).metadata().map_or(0, |file| file.len());
        check_room(
            disk,
            plans
                .iter()
                .enumerate()
                .map(|(number, (_, plan))| plan.bytes().saturating_sub(there(number)))
                .sum(),
        )?;
        DataFolder::make(&config.data_dir)
            .map_err(|error| file_failure("make", &config.data_dir, &error))?;
        std::fs::create_dir_all(&folder).map_err(|error| file_failure("make", &folder, &error))?;
        let mut databases = Vec::new();
        for (number, (name, plan)) in plans.into_iter().enumerate() {
            source.download(&name, &plan, &file(number))?;
            print(&format!(
                "{name} as of {}, at {}: {}\n",
                utc(plan.time_ms),
                plan.position,
                size(plan.bytes())
            ))?;
            if name.is_tree() {
                download_blocks(&source, &file(number), &folder.join(BLOCKS))?;
            }
            databases.push(FirstDatabase {
                name,
                position: plan.position,
                page_size: plan.page_size,
                pages: plan.pages,
                file: file(number),
            });
        }
        let claims = Claims::of_original(source.catalog.summary.claim, restored_ms);
        Ok(Some(Downloaded { folder, databases, claims }))
    }
}

/// Downloads the blocks of a restored tree, except those that an earlier try has stored.
fn download_blocks(source: &Source, tree: &Path, folder: &Path) -> Result<(), Failure> {
    let store = BlockStore::new(folder.to_owned());
    let mut blocks =
        TreeCopy::used_blocks(tree).map_err(|error| file_failure("read", tree, &error))?;
    let all_bytes: u64 = blocks.iter().map(|(_, block)| block.bytes).sum();
    blocks.retain(|(_, block)| !store.has(block));
    let mut left_bytes = blocks.iter().map(|(_, block)| block.bytes).sum();
    check_room(tree, left_bytes)?;
    for (_, block) in blocks {
        show_progress(&format!(
            "large files: {} of {}",
            size(all_bytes - left_bytes),
            size(all_bytes)
        ));
        left_bytes -= block.bytes;
        match read_block(&source.target, &block) {
            // One damaged block must not keep all other data from coming back.
            Err(error) if error.is_damage() => {
                tell(&format!("warning: a part of a file is lost: {error}"));
            }
            content => store
                .put(&block, &content?)
                .map_err(|error| Failure::new(Exit::Io, error.to_string()))?,
        }
    }
    show_progress("");
    if all_bytes > 0 { print(&format!("large files: {}\n", size(all_bytes))) } else { Ok(()) }
}

impl Downloaded {
    /// Makes the downloads the databases of the new cluster, which may continue to back up to the same target.
    pub fn found(self, config: &Config) -> Result<(), Failure> {
        let (downloaded, blocks) = (self.folder.join(BLOCKS), config.data_dir.join(BLOCKS));
        if downloaded.exists() {
            // An earlier try may have moved its blocks, and may have been interrupted then.
            let _ = std::fs::remove_dir_all(&blocks);
            let moved =
                std::fs::rename(&downloaded, &blocks).and_then(|()| durable::sync_parent(&blocks));
            moved.map_err(|error| file_failure("make", &blocks, &error))?;
        }
        found_with(config, &self.databases)
            .map_err(|error| Failure::new(Exit::Io, error.to_string()))?;
        Claims::update(&config.data_dir, |claims| *claims = self.claims)?;
        std::fs::remove_dir_all(&self.folder)
            .map_err(|error| file_failure("remove", &self.folder, &error))?;
        if config.backup.targets.is_empty() {
            print(
                "The new cluster has no backup yet: set backup.targets, to the same URL if the old cluster is gone.\n",
            )?;
        }
        Ok(())
    }
}
