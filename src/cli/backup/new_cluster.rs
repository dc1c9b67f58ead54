//! `litefs-py init --restore`: starts a new cluster with the databases and files of a backup.
//!
//! It takes two steps, which the set-up of the first node calls. [`RestoreArgs::download`] fetches everything into a
//! subdirectory of the data directory, and can be interrupted and repeated. [`Downloaded::install`] then makes that the
//! node's data. `litefs-py serve` uses the same steps when it founds a cluster whose configured backup already has data.
//!
//! Ordinary files are stored in an internal database, the *tree*, and the content of large ones in *blocks* beside it.

use std::path::PathBuf;

use super::failure::damage_lines;
use super::failure::with_advice;
use super::source::Secrets;
use super::time::{self, OutputFormat, resolve_at};
use crate::failure::file_failure;
use crate::output::{eprint_line, print, size, utc};
use crate::{Exit, Failure};
use litefs_py_backup::{BackupClaims, BackupError, Catalog, Target};
use litefs_py_base::durable;
use litefs_py_blocks::BlockStore;
use litefs_py_config::{BackupTarget, Config, EngineKind};
use litefs_py_node::{BLOCKS, DataDirectory, FirstDatabase, found_cluster_with};
use litefs_py_restore::{BackupDownload, as_of};

/// The options of `litefs-py init` that choose a backup to start from.
#[derive(Debug, Default, clap::Args)]
pub struct RestoreArgs {
    /// Start the cluster with all databases and files of this backup, such as `file:///mnt/backup`. The backup is not
    /// changed.
    #[arg(long, value_name = "URL")]
    restore: Option<String>,
    #[arg(long, value_name = "TIME", help = time::HELP, requires = "restore", allow_hyphen_values = true)]
    at: Option<String>,
    /// If a part of the backup is damaged, start with the intact files and databases, and list the others.
    #[arg(long, requires = "restore")]
    skip_damaged: bool,
    #[command(flatten)]
    secrets: Secrets,
    /// The target that [`Self::from_own_backup`] has chosen in place of `--restore`.
    #[arg(skip)]
    own_target: Option<BackupTarget>,
}

/// The downloaded databases, in a subdirectory of the data directory.
pub struct Downloaded {
    directory: PathBuf,
    databases: Vec<FirstDatabase>,
    /// The tokens by which the backup's index names the old cluster as its writer. The new cluster stores them, so that
    /// it may continue to back up to the same target.
    claims: BackupClaims,
}

impl RestoreArgs {
    /// For a node that founds a cluster without `--restore`: chooses the target in its own `backup.targets` that has the
    /// newest state. `cluster` is the new cluster's name.
    ///
    /// It chooses none only if every target is known to be empty. It fails if one cannot be read, or belongs to another
    /// cluster.
    pub fn from_own_backup(config: &Config, cluster: &str) -> Result<Self, Failure> {
        let mut backups = Vec::new();
        for settings in &config.backup.targets {
            let catalog = match Target::open(settings).and_then(|target| Catalog::read(&target)) {
                Ok(catalog) => catalog,
                Err(BackupError::NoCatalog { .. }) => continue,
                Err(error) => {
                    let why = format!(
                        "waiting to found the cluster until each of backup.targets can be read, because it may have the data: {error}"
                    );
                    return Err(Failure::new(Exit::TryAgain, why));
                }
            };
            let owner = &catalog.summary.cluster;
            if owner != cluster {
                let why = format!(
                    "one of backup.targets has the backup of the cluster {owner:?}, and this one is {cluster:?}; \
                     give --cluster {owner} to restore it, or choose an empty target"
                );
                return Err(Failure::new(Exit::Config, why));
            }
            if !catalog.databases().is_empty() {
                backups.push((catalog.summary.stored_ms, settings));
            }
        }
        let newest = backups.into_iter().max_by_key(|(stored_ms, _)| *stored_ms);
        Ok(Self { own_target: newest.map(|(_, settings)| settings.clone()), ..Self::default() })
    }

    /// Downloads the backup and changes nothing else, so that the same command can resume after an interruption. Returns
    /// `None` if no backup was asked for.
    pub fn download(&self, config: &Config) -> Result<Option<Downloaded>, Failure> {
        let named_target = self.restore.as_deref().map(BackupTarget::at);
        let Some(target) = named_target.or_else(|| self.own_target.clone()) else {
            return Ok(None);
        };
        if config.engine != EngineKind::Embedded {
            return Err(Failure::new(Exit::Config, "--restore needs engine: embedded"));
        }

        // Open the backup, and choose the state. `joint` has a plan for each database, all as of that one state.
        let source = self.secrets.open(target)?.for_restore(self.skip_damaged);
        let at_ms = self
            .at
            .as_deref()
            .map(|text| resolve_at(text, &source, OutputFormat::Text))
            .transpose()?;
        let mut restore = BackupDownload::plan(&source, at_ms, config.data_dir.join("restoring"))?;
        print(&format!("The cluster begins {}\n", as_of(&restore.joint_plan)))?;

        DataDirectory::make(&config.data_dir)
            .map_err(|error| file_failure("make", &config.data_dir, &error))?;
        let blocks = BlockStore::new(restore.directory.join(BLOCKS));
        restore.download(&source, &blocks).map_err(with_advice)?;

        // Print what was downloaded, and list it for `install`.
        let mut databases = Vec::new();
        for (name, plan) in &restore.joint_plan.plans {
            print(&format!(
                "{name} as of {}, at {}: {}\n",
                utc(plan.time_ms),
                plan.position,
                size(plan.bytes())
            ))?;
            if name.is_tree() && restore.block_bytes > 0 {
                print(&format!("large files: {}\n", size(restore.block_bytes)))?;
            }
            databases.push(FirstDatabase {
                name: name.clone(),
                position: plan.position,
                page_size: plan.page_size,
                pages: plan.pages,
                file: restore.file(name),
            });
        }
        for line in damage_lines(&restore.damage) {
            eprint_line(&format!("warning: {line}"));
        }
        Ok(Some(Downloaded { directory: restore.directory, databases, claims: restore.claims }))
    }
}

impl Downloaded {
    /// Makes the downloads the databases of the new cluster, which may continue to back up to the same target.
    pub fn install(self, config: &Config) -> Result<(), Failure> {
        let downloaded_blocks = self.directory.join(BLOCKS);
        let blocks = config.data_dir.join(BLOCKS);
        if downloaded_blocks.exists() {
            // An earlier attempt may have moved its blocks here, and may have been interrupted afterwards.
            let _ = std::fs::remove_dir_all(&blocks);
            let moved = std::fs::rename(&downloaded_blocks, &blocks)
                .and_then(|()| durable::sync_parent(&blocks));
            moved.map_err(|error| file_failure("make", &blocks, &error))?;
        }
        // This founds the cluster: it fills the data directory with the databases and a new Raft log.
        found_cluster_with(config, &self.databases, self.claims)
            .map_err(|error| Failure::new(Exit::Io, error.to_string()))?;
        std::fs::remove_dir_all(&self.directory)
            .map_err(|error| file_failure("remove", &self.directory, &error))?;
        if config.backup.targets.is_empty() {
            print(
                "The new cluster has no backup yet: set backup.targets, to the same URL if the old cluster is gone.\n",
            )?;
        }
        Ok(())
    }
}
