//! Describes this machine's mount to a restore that writes into it, and backs up what that restore is about to replace.

use std::path::Path;

use super::failure::node_error;
use super::source::SourceArgs;
use crate::dev::mounts::at_or_below;
use crate::{Exit, Failure};
use litefs_py_api::requests::{Barrier, ListDatabases, Timeout};
use litefs_py_restore::{Mount, NodeError, Undo, UndoPoint};
use litefs_py_store::open_and_convert;

/// The mount of the running node, with the databases that it had when it was opened.
pub struct LiveMount<'a> {
    args: &'a SourceArgs,
    pub mount: Mount,
}

impl<'a> LiveMount<'a> {
    /// Waits until the node shows all that is committed, and lists its databases. Fails if nothing is mounted.
    pub fn open(args: &'a SourceArgs) -> Result<Self, Failure> {
        let config = args.node.running_or_file_config()?;
        let path = config.mount.path.canonicalize().unwrap_or_else(|_| config.mount.path.clone());
        if !at_or_below(&path).is_ok_and(|points| points.contains(&path)) {
            let why = "is not mounted; run this on a machine whose node runs";
            return Err(Failure::new(Exit::Unavailable, format!("{} {why}", path.display())));
        }
        args.node.send_blocking(&Barrier { timeout: Timeout::DEFAULT })?;
        let databases = args.node.send_blocking(&ListDatabases { tree: false, name: None })?;
        let databases = databases.into_iter().map(|one| (one.name.as_str().into(), one.position));
        Ok(Self { args, mount: Mount { config, path, databases: databases.collect() } })
    }

    fn reopen(self) -> Result<Self, Failure> {
        Self::open(self.args)
    }

    /// Makes `path` a database if it is an SQLite file that the mount still treats as an ordinary file. That is the
    /// case if SQLite has not opened it since it was copied or renamed. A restore then replaces it in one transaction,
    /// and can name the position that undoes the restore.
    pub fn with_database(self, path: &Path) -> Result<Self, Failure> {
        let place = self.mount.absolute_path(path);
        let is_file = place.canonicalize().is_ok_and(|real| real == place)
            && place.metadata().is_ok_and(|found| found.is_file() && found.len() > 0);
        if is_file && !self.mount.databases.contains_key(path) && open_and_convert(&place) {
            return self.reopen();
        }
        Ok(self)
    }
}

impl Undo for LiveMount<'_> {
    fn back_up(&self) -> Result<(), NodeError> {
        self.args.back_up_to_any().map(drop).map_err(node_error)
    }

    fn back_up_moment(&self, root: &Path) -> Result<UndoPoint, NodeError> {
        let moment = self.args.back_up_moment(root).map_err(node_error)?;
        Ok(UndoPoint { entry: moment.index, time_ms: moment.time_ms })
    }
}
