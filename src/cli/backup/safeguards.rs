//! What a restore does to cause no harm: it backs up what it replaces, and keeps a copy as private as the original.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Instant;

use super::now::{BACKUP_TIMEOUT, back_up_within_timeout};
use super::source::SourceArgs;
use crate::{Exit, Failure, block_on};
use litefs_py_backup::Moment;
use litefs_py_base::engine::BackupRequest;
use litefs_py_files::Permissions;
use litefs_py_guard::is_mounted;
use litefs_py_restore::is_needed_for;

impl SourceArgs {
    /// Waits until one target has all that is committed, and returns its URL.
    pub fn back_up_to_any(&self) -> Result<String, Failure> {
        let request = BackupRequest { any_target: true, ..BackupRequest::default() };
        let targets = back_up_within_timeout(&self.node, &request)?;
        Ok(targets.into_iter().next().map_or_default(|target| target.url))
    }

    /// Waits until one target has all that is committed below the path `root`. Returns the [`Moment`] that restores it,
    /// which is a restore point with the positions of all databases at one entry of the Raft log.
    pub fn back_up_moment(&self, root: &Path) -> Result<Moment, Failure> {
        let deadline = Instant::now() + BACKUP_TIMEOUT;
        while Instant::now() < deadline {
            let source = self.open_url(&self.back_up_to_any()?)?;
            let Some(newest) = Moment::newest(&source.target, &source.catalog)? else { continue };
            // A restore point is partial if some database could not be read at exactly its position. If such a database
            // stores anything below `root`, the backup is repeated.
            if !newest.missing.iter().any(|name| is_needed_for(root, name)) {
                return Ok(newest);
            }
        }
        Err(Failure::new(
            Exit::TryAgain,
            "its databases could not be read as of one point in time; stop their writers",
        ))
    }

    /// Returns the permissions of the mount's top directory and of each directory above it, so that a restored copy can
    /// be made as private as the original. Returns `None` unless this is the node's own backup, and the node runs on
    /// this machine.
    pub fn mount_ancestor_permissions(&self) -> Option<Vec<Permissions>> {
        let config = self.node.running_config().ok()?;
        let is_own_backup = self
            .options_apply_to(|url| config.backup.targets.iter().any(|target| target.url == url));
        // The node has no configuration file here if it is reached with `--api`, and so may be on another machine.
        let is_local = block_on(self.node.file()).ok()?.is_some();
        if !is_own_backup || !is_local || !is_mounted(&config.mount.path) {
            return None;
        }
        let permissions = |directory: &Path| {
            let metadata = directory.metadata().ok()?;
            Some(Permissions { mode: metadata.mode(), uid: metadata.uid(), gid: metadata.gid() })
        };
        config.mount.path.canonicalize().ok()?.ancestors().map(permissions).collect()
    }
}
