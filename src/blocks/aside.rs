//! The blocks that were set aside with an earlier history of this node, in `aside/<id>/blocks`.
//!
//! After a recovery or a restore they may be the last copies. The name of a block has its hash, so it does not matter
//! which history a copy comes from. All calls block.

use std::fs;

use super::block::{Block, Content};
use super::error::BlockError;
use super::store::{BlockStore, failed, names_in};
use litefs_py_base::durable;

impl BlockStore {
    /// The stores that were set aside, each with the id that `litefs-py diverged list` shows.
    pub fn asides(&self) -> Result<Vec<(String, Self)>, BlockError> {
        let aside = self.directory().with_file_name("aside");
        let store = |id: String| {
            let directory = aside.join(&id).join(self.directory().file_name()?);
            directory.is_dir().then(|| (id, Self::new(directory)))
        };
        Ok(names_in(&aside)?.into_iter().filter_map(store).collect())
    }

    pub(super) fn read_aside(&self, block: &Block) -> Option<Content> {
        self.asides().ok()?.iter().find_map(|(_, store)| store.read_file(block).ok())
    }

    /// Reads any sound copy on this node's disk.
    pub fn read_any(&self, block: &Block) -> Result<Content, BlockError> {
        self.read(block).or_else(|error| self.read_aside(block).ok_or(error))
    }

    /// Moves a block here from a store that was set aside, if the copy there is the better one. That needs no room on
    /// the disk. Returns whether it was moved.
    pub fn adopt(&self, aside: &Self, block: &Block) -> Result<bool, BlockError> {
        let from = aside.path_of(block);
        let to = self.path_of(block);
        if !from.try_exists().map_err(failed(&from))? || self.confirm(block).is_ok() {
            return Ok(false);
        }
        match aside.read(block) {
            Err(BlockError::Missing(_)) if to.exists() => return Ok(false),
            // The sound pieces of a damaged copy are better than none.
            Ok(_) | Err(BlockError::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        let directory = self.durable_directory_of(block)?;
        fs::rename(&from, &to).map_err(failed(&from))?;
        durable::sync_directory(&directory).map_err(failed(&from))?;
        self.scrub(block).map(|()| true)
    }
}
