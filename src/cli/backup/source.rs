//! Finds the backup that a command reads, and restores from it with progress.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::backup::{self, BackupError, Catalog, Plan, Wanted};
use crate::cli::config_file::load_config;
use crate::cli::failure::file_failure;
use crate::cli::output::{show_progress, size};
use crate::cli::target::Target;
use crate::cli::{Exit, Failure};
use crate::core::DatabaseName;
use crate::core::config::{BackupTarget, Config};
use crate::core::date::parse_utc;

/// What it takes to read a target.
#[derive(Debug, clap::Args)]
pub struct Secrets {
    /// For S3: a file with credentials; else they come from the environment.
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// The key of an encrypted backup.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

/// Where a backup is.
#[derive(Debug, clap::Args)]
pub struct SourceArgs {
    /// The target, such as `file:///mnt/backup`; else the first one of the node's configuration.
    #[arg(long = "from", value_name = "URL")]
    url: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
    #[command(flatten)]
    pub node: Target,
}

impl SourceArgs {
    pub fn open(&self) -> Result<Source, Failure> {
        let targets = self.config().map(|config| config.backup.targets);
        let target = match &self.url {
            Some(url) => {
                let configured = targets.into_iter().flatten().find(|target| target.url == *url);
                configured.unwrap_or_else(|| BackupTarget::at(url))
            }
            None => targets?.into_iter().next().ok_or_else(|| {
                Failure::new(
                    Exit::Usage,
                    "the node has no backup.targets; --from says where the backup is",
                )
            })?,
        };
        Source::open(target, &self.secrets)
    }

    /// The configuration of the running node, which has what `config set` changed; else that of its file.
    pub fn config(&self) -> Result<Config, Failure> {
        let running = self.node.running_config();
        running.or_else(|failure| load_config(self.node.file().ok_or(failure)?))
    }
}

pub struct Source {
    pub target: backup::Target,
    pub catalog: Catalog,
}

impl Source {
    pub fn open(mut settings: BackupTarget, secrets: &Secrets) -> Result<Self, Failure> {
        settings.credentials = secrets.credentials.clone().or(settings.credentials);
        settings.key_file = secrets.key_file.clone().or(settings.key_file);
        let target = backup::Target::open(&settings)?;
        Ok(Self { catalog: Catalog::read(&target)?, target })
    }

    pub fn plan(&self, database: &DatabaseName, wanted: Wanted) -> Result<Plan, BackupError> {
        Plan::new(&self.target, &self.catalog, database, wanted)
    }

    /// All databases that were there at that time.
    pub fn plan_all(&self, wanted: Wanted) -> Result<Vec<(DatabaseName, Plan)>, Failure> {
        if let Wanted::At(ms) = wanted {
            self.catalog.check_horizon(ms)?;
        }
        let mut plans = Vec::new();
        for name in self.catalog.databases().keys() {
            match self.plan(name, wanted) {
                Err(
                    BackupError::NoBackup(_)
                    | BackupError::Deleted { .. }
                    | BackupError::TooEarly { .. },
                ) => {}
                plan => plans.push((name.clone(), plan?)),
            }
        }
        if plans.is_empty() {
            let why = "has no database for that time; litefs-py backup list shows what there is";
            return Err(Failure::new(Exit::NoInput, format!("{} {why}", self.target.place(""))));
        }
        Ok(plans)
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
                failure.message += "; the same command goes on where this one ended";
            }
            failure
        })
    }
}

/// A folder for copies of databases, which only this user can read. The next command finds it again.
pub fn private_folder() -> Result<PathBuf, Failure> {
    let user = rustix::process::geteuid().as_raw();
    // /tmp is often memory.
    let on_disk = Path::new("/var/tmp");
    let is_chosen = std::env::var_os("TMPDIR").is_some() || !on_disk.is_dir();
    let parent = if is_chosen { std::env::temp_dir() } else { on_disk.to_owned() };
    let folder = parent.join(format!("litefs-py-restore-{user}"));
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    let found = made
        .and_then(|()| folder.symlink_metadata())
        .map_err(|error| file_failure("make", &folder, &error))?;
    if !found.is_dir() || found.uid() != user {
        return Err(file_failure("use", &folder, &"it belongs to somebody else; set TMPDIR"));
    }
    Ok(folder)
}

/// Reads the value of `--at`.
pub fn moment(text: &str) -> Result<Wanted, String> {
    let wrong = || "write a date and a time, such as 2026-11-29T12:00:00Z".into();
    parse_utc(text).map(Wanted::At).ok_or_else(wrong)
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        use BackupError as E;
        let exit = match error {
            E::Url { .. } => Exit::Usage,
            E::NoFolder { .. }
            | E::NoCatalog { .. }
            | E::NoBackup(_)
            | E::Deleted { .. }
            | E::TooEarly { .. }
            | E::Expired { .. }
            | E::NoPosition { .. } => Exit::NoInput,
            E::OtherCluster { .. }
            | E::Fork { .. }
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
            E::Storage { .. } | E::Displaced { .. } | E::NoMajority(_) | E::Busy(_) => {
                Exit::Unavailable
            }
        };
        Self::new(exit, error.to_string())
    }
}
