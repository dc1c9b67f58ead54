//! Finds blocks in the old data that a node has *set aside*.
//!
//! When a recovery or a restore replaces a node's data, the old data is not deleted, but moved to `aside/<id>`, with
//! its own store of blocks. Those may be the last copies of blocks that the cluster still uses. A block's file name
//! includes its hash, so a file of the right name has the right content, whichever store it comes from.

use std::fs;

use super::block::{Block, Content};
use super::error::BlockError;
use super::store::{BlockStore, failed, names_in};
use litefs_py_base::durable;

impl BlockStore {
    /// Returns the stores that were set aside, each with the id that `litefs-py diverged list` shows.
    pub fn asides(&self) -> Result<Vec<(String, Self)>, BlockError> {
        let aside = self.directory().with_file_name("aside");
        let store = |id: String| {
            let directory = aside.join(&id).join(self.directory().file_name()?);
            directory.is_dir().then(|| (id, Self::new(directory)))
        };
        Ok(names_in(&aside)?.into_iter().filter_map(store).collect())
    }

    /// Reads an undamaged copy from any store that was set aside.
    pub(super) fn read_from_asides(&self, block: &Block) -> Option<Content> {
        self.asides()
            .ok()?
            .iter()
            .find_map(|(_, store)| store.read_without_noting_damage(block).ok())
    }

    /// Reads any undamaged copy on this node's disk, including those that were set aside.
    pub fn read_any(&self, block: &Block) -> Result<Content, BlockError> {
        self.read(block).or_else(|error| self.read_from_asides(block).ok_or(error))
    }

    /// Moves a block here from the store `aside`, which is about to be deleted. A rename needs no room on the disk.
    ///
    /// An intact copy replaces a damaged one, and a damaged copy is taken only if this store has none. Returns whether the
    /// block was moved.
    pub fn adopt(&self, aside: &Self, block: &Block) -> Result<bool, BlockError> {
        let from = aside.path_of(block);
        let to = self.path_of(block);
        if !from.try_exists().map_err(failed(&from))? || self.confirm(block).is_ok() {
            return Ok(false);
        }
        match aside.read(block) {
            // `Missing` means "damaged" here, because the file exists.
            Err(BlockError::Missing(_)) if to.exists() => return Ok(false),
            // The undamaged pieces of a damaged copy are better than none.
            Ok(_) | Err(BlockError::Missing(_)) => {}
            Err(error) => return Err(error),
        }
        let directory = self.durable_directory_of(block)?;
        fs::rename(&from, &to).map_err(failed(&from))?;
        durable::sync_directory(&directory).map_err(failed(&from))?;
        // If the moved copy is damaged, this notes that, so that the block is fetched again.
        self.scrub(block)?;
        Ok(true)
    }
}
