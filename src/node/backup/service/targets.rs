//! Accesses a backup *target*, which is a bucket or a directory, from any node: to check a new one, and to read a block.

use std::time::Duration;

use super::Backups;
use litefs_py_backup::{Target, check_target, read_block};
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_config::{BackupSettings, BackupTarget, ChangeError};

/// How long a new target may take for its check. The API gives up after ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

impl Backups {
    /// Refuses new settings with a target that this node could not use. Only new targets are checked, so that an
    /// existing one that is failing does not block other changes.
    pub async fn check_settings(&self, new: BackupSettings) -> Result<(), ChangeError> {
        let refuse =
            |key: &str, why: String| ChangeError::Invalid(vec![format!("backup.{key}: {why}")]);
        let old = self.settings.borrow().clone();
        for target in new.targets.into_iter().filter(|target| !old.targets.contains(target)) {
            let url = target.url.clone();
            let check = tokio::task::spawn_blocking(move || check_target(&target));
            let why = match tokio::time::timeout(CHECK_TIMEOUT, check).await {
                Ok(Ok(Ok(()))) => continue,
                Ok(Ok(Err(error))) => error.to_string(),
                Ok(Err(join_error)) => join_error.to_string(),
                Err(_timed_out) => format!("{url} has not answered within {CHECK_TIMEOUT:?}"),
            };
            return Err(refuse("targets", why));
        }
        Ok(())
    }
}

/// Reads a block of a large file from the backup, for when no node can provide it. Returns `None` if every target has
/// answered and none has an intact copy. This call blocks.
pub(super) fn read_from_any(
    targets: &[BackupTarget],
    block: &Block,
) -> Result<Option<Content>, BlockError> {
    let mut failure = None;
    for target in targets {
        match Target::open(target).and_then(|opened| read_block(&opened, block)) {
            Ok(content) => {
                let url = &target.url;
                let block = block.file_name();
                tracing::warn!(
                    url,
                    block,
                    "no other node could provide a block; it comes from the backup"
                );
                return Ok(Some(content));
            }
            // The block is missing or corrupt in this target.
            Err(error) if error.is_damage() => {}
            Err(error) => {
                failure = Some(BlockError::Backup { block: *block, why: error.to_string() });
            }
        }
    }
    failure.map_or(Ok(None), Err)
}
