//! The mount of this machine's node, as a restore finds it, and the backup of what the restore is about to replace.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hyper::Method;

use super::contents::is_needed_for;
use super::now::back_up;
use super::source::SourceArgs;
use crate::backup::Moment;
use crate::cli::client::CHANGE_TIMEOUT;
use crate::cli::dev::mounts::at_or_below;
use crate::cli::{Exit, Failure, block_on, file_failure};
use crate::core::Position;
use crate::core::clock::signed_unix_ms;
use crate::core::config::Config;
use crate::core::engine::{BackupRequest, BackupStatus, BarrierPassed, DatabaseStatus};
use crate::files::Permissions;
use crate::store::opens_as_database;

/// How long the backup of what is replaced may take.
const BACKUP_TIMEOUT: Duration = Duration::from_mins(1);

pub struct LiveMount<'a> {
    args: &'a SourceArgs,
    pub config: Config,
    pub path: PathBuf,
    /// The positions of the databases, by their paths on the mount.
    pub databases: BTreeMap<PathBuf, Position>,
}

impl<'a> LiveMount<'a> {
    pub fn open(args: &'a SourceArgs) -> Result<Self, Failure> {
        let config = args.config()?;
        let path = config.mount.path.canonicalize().unwrap_or_else(|_| config.mount.path.clone());
        if !at_or_below(&path).is_ok_and(|points| points.contains(&path)) {
            let why = "is not mounted; run this on a machine whose node runs";
            return Err(Failure::new(Exit::Unavailable, format!("{} {why}", path.display())));
        }
        let databases: Vec<DatabaseStatus> = block_on(async {
            let client = args.node.client().await?;
            let answer = client.ask(Method::POST, "/barrier", None, CHANGE_TIMEOUT).await?;
            answer.read::<BarrierPassed>(&client.address)?;
            client.get("/databases").await
        })?;
        let databases = databases.into_iter().map(|one| (one.name.as_str().into(), one.position));
        Ok(Self { args, config, path, databases: databases.collect() })
    }

    pub fn reopen(self) -> Result<Self, Failure> {
        Self::open(self.args)
    }

    /// Turns a file that SQLite has not opened since it was copied or renamed into a database. A restore then replaces it
    /// in one transaction, and can name its position.
    pub fn with_database(self, path: &Path) -> Result<Self, Failure> {
        let place = self.path.join(path);
        let is_file = place.canonicalize().is_ok_and(|real| real == place)
            && place.metadata().is_ok_and(|found| found.is_file() && found.len() > 0);
        if is_file && !self.databases.contains_key(path) && opens_as_database(&place) {
            return self.reopen();
        }
        Ok(self)
    }

    /// The permissions from the settings, for a database or a directory that has no entry in the tree.
    pub fn default_permissions(&self, is_folder: bool) -> Result<Permissions, Failure> {
        let top =
            fs::metadata(&self.path).map_err(|error| file_failure("read", &self.path, &error))?;
        let mode = u32::from(self.config.mount.mode.0);
        let search = if is_folder { (mode & 0o444) >> 2 } else { 0 };
        Ok(Permissions { mode: mode | search, uid: top.uid(), gid: top.gid() })
    }

    /// Waits until one target has all that is committed, and returns that target.
    pub fn back_up(&self) -> Result<Vec<BackupStatus>, Failure> {
        // A node of an earlier version refuses the field, and with one target it makes no difference.
        let any_target = self.config.backup.targets.len() > 1;
        back_up(&self.args.node, BackupRequest { any_target, take_over: false }, BACKUP_TIMEOUT)
    }

    /// Backs up the present content of a path, and returns the time that restores it.
    pub fn back_up_moment(&self, root: &Path) -> Result<i64, Failure> {
        let deadline = Instant::now() + BACKUP_TIMEOUT;
        while Instant::now() < deadline {
            let url =
                self.back_up()?.into_iter().next().map(|target| target.url).unwrap_or_default();
            let source = self.args.open_at(&url)?;
            // An earlier version records no moments.
            let Some(newest) = Moment::last(&source.target, &source.catalog, i64::MAX, &|_| false)?
            else {
                return Ok(signed_unix_ms());
            };
            if !newest.missing.iter().any(|name| is_needed_for(root, name)) {
                return Ok(newest.time_ms);
            }
        }
        Err(Failure::new(
            Exit::TryAgain,
            "its databases could not be read at one moment; stop their writers",
        ))
    }
}
