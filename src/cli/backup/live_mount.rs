//! The mount of this machine's node, as a restore finds it, and the backup of what the restore is about to replace.

use std::path::Path;
use std::time::{Duration, Instant};

use hyper::Method;

use super::failure::node_error;
use super::now::back_up;
use super::source::SourceArgs;
use crate::client::CHANGE_TIMEOUT;
use crate::dev::mounts::at_or_below;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_backup::Moment;
use litefs_py_base::engine::{BackupRequest, BackupStatus, BarrierPassed, DatabaseStatus};
use litefs_py_restore::{Mount, NodeError, Undo, is_needed_for};
use litefs_py_store::opens_as_database;

/// How long the backup of what is replaced may take.
const BACKUP_TIMEOUT: Duration = Duration::from_mins(1);

pub struct LiveMount<'a> {
    args: &'a SourceArgs,
    pub mount: Mount,
}

impl<'a> LiveMount<'a> {
    pub fn open(args: &'a SourceArgs) -> Result<Self, Failure> {
        let config = args.node.settings()?;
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
        Ok(Self { args, mount: Mount { config, path, databases: databases.collect() } })
    }

    fn reopen(self) -> Result<Self, Failure> {
        Self::open(self.args)
    }

    /// Turns a file that SQLite has not opened since it was copied or renamed into a database. A restore then replaces it
    /// in one transaction, and can name its position.
    pub fn with_database(self, path: &Path) -> Result<Self, Failure> {
        let place = self.mount.place(path);
        let is_file = place.canonicalize().is_ok_and(|real| real == place)
            && place.metadata().is_ok_and(|found| found.is_file() && found.len() > 0);
        if is_file && !self.mount.databases.contains_key(path) && opens_as_database(&place) {
            return self.reopen();
        }
        Ok(self)
    }

    /// Waits until one target has all that is committed, and returns that target.
    fn wait_for_target(&self) -> Result<Vec<BackupStatus>, Failure> {
        back_up(
            &self.args.node,
            &BackupRequest { any_target: true, ..BackupRequest::default() },
            BACKUP_TIMEOUT,
        )
    }

    fn wait_for_moment(&self, root: &Path) -> Result<i64, Failure> {
        let deadline = Instant::now() + BACKUP_TIMEOUT;
        while Instant::now() < deadline {
            let url = self
                .wait_for_target()?
                .into_iter()
                .next()
                .map(|target| target.url)
                .unwrap_or_default();
            let source = self.args.open_at(&url)?;
            let Some(newest) = Moment::newest(&source.target, &source.catalog)? else { continue };
            if !newest.missing.iter().any(|name| is_needed_for(root, name)) {
                return Ok(newest.time_ms);
            }
        }
        Err(Failure::new(
            Exit::TryAgain,
            "its databases could not be read as of one point in time; stop their writers",
        ))
    }
}

/// Backs up a directory of the mount, and returns the time that restores it as it is now.
pub fn back_up_now(node: &Target, directory: &str) -> Result<i64, Failure> {
    let source = SourceArgs::of(node.clone());
    LiveMount::open(&source)?.wait_for_moment(directory.as_ref())
}

impl Undo for LiveMount<'_> {
    fn back_up(&self) -> Result<(), NodeError> {
        self.wait_for_target().map(drop).map_err(node_error)
    }

    fn back_up_moment(&self, root: &Path) -> Result<i64, NodeError> {
        self.wait_for_moment(root).map_err(node_error)
    }
}
