//! Reads a block from the backup when no node can provide it.

use litefs_py_backup::{Target, read_block};
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_config::BackupTarget;

/// Reads a block of a large file from the backup, for when no node can provide it. Returns `None` if every target has
/// answered and none has an intact copy. This call blocks.
pub fn read_from_any(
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
            Err(error) if error.is_damage() => {}
            Err(error) => {
                failure = Some(BlockError::Backup { block: *block, why: error.to_string() });
            }
        }
    }
    failure.map_or(Ok(None), Err)
}
