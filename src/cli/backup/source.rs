//! Finds the backup that a command reads, and restores from it with progress.

use std::path::{Component, Path, PathBuf};

use super::scratch::Scratch;
use crate::backup::{self, BackupError, Catalog, Plan, Wanted};
use crate::blocks::{Block, BlockError, Content};
use crate::cli::config_file::load_config;
use crate::cli::output::{show_progress, size, tell, utc};
use crate::cli::target::Target;
use crate::cli::{Exit, Failure, block_on};
use crate::core::DatabaseName;
use crate::core::config::{BackupTarget, Config};
use crate::core::engine::Status;

/// The secrets for reading a target.
#[derive(Debug, Clone, clap::Args)]
pub struct Secrets {
    /// A file with S3 credentials. By default, they come from the environment.
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// The file with the key of an encrypted backup.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// Where a backup is.
#[derive(Debug, Clone, clap::Args)]
pub struct SourceArgs {
    /// The backup target, such as `file:///mnt/backup`. By default, it is the first working target in the node's
    /// configuration.
    #[arg(long = "from", value_name = "URL")]
    url: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
    #[command(flatten)]
    pub node: Target,
}

impl SourceArgs {
    pub fn open(&self) -> Result<Source, Failure> {
        let mut urls = self.urls()?;
        if urls.len() > 1 {
            // A target that the leader cannot write may be readable, and lack the newest states.
            let status =
                block_on(async { self.node.client().await?.get::<Status>("/cluster").await });
            let targets = status.map(|status| status.backups).unwrap_or_default();
            urls.sort_by_key(|url| {
                targets.iter().any(|one| one.url == *url && one.failure.is_some())
            });
        }
        let last = urls.pop().unwrap_or_default();
        for url in urls {
            match self.open_at(&url) {
                Ok(source) => return Ok(source),
                Err(failure) => {
                    tell(&format!("warning: {}; trying the next target", failure.message));
                }
            }
        }
        self.open_at(&last)
    }

    /// The target that was named, or all of the node's. There is at least one.
    pub fn urls(&self) -> Result<Vec<String>, Failure> {
        if let Some(url) = &self.url {
            return Ok(vec![url.clone()]);
        }
        let targets = self.config()?.backup.targets;
        if targets.is_empty() {
            let why = "the node has no backup.targets; --from says where the backup is";
            return Err(Failure::new(Exit::Usage, why));
        }
        Ok(targets.into_iter().map(|target| target.url).collect())
    }

    /// Opens a target with the node's credentials and key. The options override them, unless `--from` names another
    /// target.
    pub fn open_at(&self, url: &str) -> Result<Source, Failure> {
        let settings = self.config().map(|config| config.backup).unwrap_or_default();
        let configured = settings.targets.into_iter().find(|target| target.url == url);
        let is_meant = self.url.as_ref().is_none_or(|named| named == url);
        let secrets =
            if is_meant { &self.secrets } else { &Secrets { credentials: None, key_file: None } };
        let source = Source::open(configured.unwrap_or_else(|| BackupTarget::at(url)), secrets)?;
        Ok(Source { exclude: settings.exclude, ..source })
    }

    /// Converts a path to the backup's form, which is relative to the mount and empty for the top directory.
    pub fn path_on_mount(&self, given: &Path) -> Result<PathBuf, Failure> {
        let wrong = |why: &str| {
            let advice = "write it as it is within the mount, such as shop/app.db";
            Failure::new(
                Exit::Usage,
                format!("the path {:?} {why}; {advice}", given.to_string_lossy()),
            )
        };
        let mut path = given;
        if given.is_absolute() && given != Path::new("/") {
            let mount = self.config().map(|config| config.mount.path).ok();
            let within = mount.and_then(|mount| given.strip_prefix(mount).ok());
            path = within.ok_or_else(|| wrong("is not on the mount"))?;
        }
        if given.as_os_str().is_empty() {
            return Err(wrong("is empty"));
        }
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(wrong("has .. in it"));
        }
        Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
    }

    /// The running node's configuration, including changes by `config set`. If no node runs, it is read from the file.
    pub fn config(&self) -> Result<Config, Failure> {
        let running = self.node.running_config();
        running.or_else(|failure| load_config(self.node.file().ok_or(failure)?))
    }
}

pub struct Source {
    pub target: backup::Target,
    pub catalog: Catalog,
    /// The node's `backup.exclude`, if there is a node.
    pub exclude: Vec<String>,
}

impl Source {
    pub fn open(mut settings: BackupTarget, secrets: &Secrets) -> Result<Self, Failure> {
        settings.credentials = secrets.credentials.clone().or(settings.credentials);
        settings.key_file = secrets.key_file.clone().or(settings.key_file);
        let target = backup::Target::open(&settings)?;
        Ok(Self { catalog: Catalog::read(&target)?, target, exclude: Vec::new() })
    }

    pub fn plan(&self, database: &DatabaseName, wanted: Wanted) -> Result<Plan, BackupError> {
        Plan::new(&self.target, &self.catalog, database, wanted)
    }

    /// The failure for a path that did not exist at that time.
    pub fn lacks(&self, path: &Path, at_ms: Option<i64>) -> Failure {
        let what =
            if path.as_os_str().is_empty() { "anything".into() } else { path.to_string_lossy() };
        let when = match at_ms {
            Some(ms) => {
                format!("as of {}; litefs-py backup list --at TIME shows what there is", utc(ms))
            }
            None => "now; if it was deleted, name a time before that with --at".to_owned(),
        };
        Failure::new(
            Exit::NoInput,
            format!("there is no backup of {what} in {} {when}", self.target.place("")),
        )
    }

    /// Also returns how many bytes an earlier try had restored.
    pub fn download_to_scratch(
        &self,
        database: &DatabaseName,
        plan: &Plan,
    ) -> Result<(Scratch, u64), Failure> {
        Scratch::resume(plan.position.checksum.0, |path| self.download(database, plan, path))
    }

    /// Returns how many bytes an earlier try had restored.
    pub fn download(
        &self,
        database: &DatabaseName,
        plan: &Plan,
        path: &Path,
    ) -> Result<u64, Failure> {
        let progress = |bytes| {
            show_progress(&format!("{database}: {} of {}", size(bytes), size(plan.bytes())));
        };
        let done = backup::download(&self.target, plan, path, &progress);
        show_progress("");
        done.map_err(|error| {
            let mut failure = Failure::from(error);
            if path.exists() {
                failure.message += "; run the same command again to resume";
            }
            failure
        })
    }
}

pub fn block_from(target: &backup::Target, block: &Block) -> Result<Content, BlockError> {
    backup::read_block(target, block)
        .map_err(|error| BlockError::Backup { block: *block, why: error.to_string() })
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        use BackupError as E;
        let exit = match error {
            E::Url { .. } | E::BucketUrl { .. } => Exit::Usage,
            E::NoFolder { .. }
            | E::NoCatalog { .. }
            | E::NoBackup(_)
            | E::Deleted { .. }
            | E::TooEarly { .. }
            | E::Expired { .. }
            | E::NoPosition { .. } => Exit::NoInput,
            E::OtherCluster { .. }
            | E::Fork { .. }
            | E::OriginalLives { .. }
            | E::CredentialsFile { .. }
            | E::NoCredentials { .. }
            | E::KeyFile { .. }
            | E::Key { .. }
            | E::ClocksApart
            | E::ClockBehind { .. } => Exit::Config,
            E::Litestream { .. }
            | E::Newer { .. }
            | E::Gap { .. }
            | E::Damaged { .. }
            | E::CorruptPage { .. } => Exit::Data,
            E::Io { .. } | E::NoRoom { .. } | E::Store(_) => Exit::Io,
            E::Storage { .. }
            | E::Displaced { .. }
            | E::NoMajority(_)
            | E::Busy(_)
            | E::Block(_) => Exit::Unavailable,
        };
        Self::new(exit, error.to_string())
    }
}
