//! `litefs-py init --restore`: the first node of a new cluster begins with the databases of a backup.

use std::path::{Path, PathBuf};

use super::contents::{as_of, warn_of_time};
use super::source::{Secrets, Source};
use super::time::{self, read_time};
use crate::backup::{Claims, JointPlan, check_room};
use crate::cli::failure::file_failure;
use crate::cli::output::{print, size, utc};
use crate::cli::{Exit, Failure};
use crate::core::clock::signed_unix_ms;
use crate::core::config::{BackupTarget, Config, EngineKind};
use crate::node::{DataFolder, FirstDatabase, found_with};

#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// Begin with all databases and files of this backup, such as `file:///mnt/backup`. The backup is only read.
    #[arg(long, value_name = "URL")]
    restore: Option<String>,
    #[arg(long, value_name = "TIME", help = time::HELP, requires = "restore", allow_hyphen_values = true)]
    at: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
}

/// The databases, in a folder of their own within the data folder.
pub struct Downloaded {
    folder: PathBuf,
    databases: Vec<FirstDatabase>,
    claims: Claims,
}

impl RestoreArgs {
    /// Changes nothing else, so that the same command can go on after a break.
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

impl Downloaded {
    /// Makes them the databases of the new cluster, which may go on with the same target.
    pub fn found(self, config: &Config) -> Result<(), Failure> {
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
