//! Databases that began as ordinary files, and keep the inode that programs have open, so that SQLite's handles stay
//! valid (Rule 35).
//!
//! Each binding is also an empty file `INODE-SLOT` in the data directory, for the next daemon.

use std::collections::HashMap;
use std::path::PathBuf;
use std::{fs, io};

use parking_lot::RwLock;

use litefs_py_fuse::INodeNo;

pub(crate) struct Bindings {
    directory: PathBuf,
    slots: RwLock<HashMap<INodeNo, u64>>,
}

impl Bindings {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory, slots: RwLock::default() }
    }

    fn path(&self, inode: INodeNo, slot: u64) -> PathBuf {
        self.directory.join(format!("{}-{slot}", inode.0))
    }

    /// Reads the previous daemon's bindings, and returns the inode of each slot.
    pub(crate) fn load(&self) -> HashMap<u64, INodeNo> {
        let read = |file: fs::DirEntry| {
            let name = file.file_name();
            let (inode, slot) = name.to_str()?.split_once('-')?;
            Some((INodeNo(inode.parse().ok()?), slot.parse().ok()?))
        };
        let mut slots = self.slots.write();
        slots
            .extend(fs::read_dir(&self.directory).into_iter().flatten().flatten().filter_map(read));
        slots.iter().map(|(inode, slot)| (*slot, *inode)).collect()
    }

    /// Removes all bindings, before a new mount starts.
    pub(crate) fn clear(&self) -> io::Result<()> {
        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        fs::create_dir_all(&self.directory)
    }

    pub(crate) fn slot_of(&self, inode: INodeNo) -> Option<u64> {
        self.slots.read().get(&inode).copied()
    }

    pub(crate) fn add(&self, inode: INodeNo, slot: u64) {
        if let Err(error) = fs::File::create(self.path(inode, slot)) {
            tracing::warn!(%error, slot, "programs will have to open a database again after a restart");
        }
        self.slots.write().insert(inode, slot);
    }

    /// Does nothing if the inode stands for another database by now.
    pub(crate) fn remove(&self, inode: INodeNo, slot: u64) {
        let mut slots = self.slots.write();
        if slots.get(&inode) == Some(&slot) {
            slots.remove(&inode);
            // Best effort: the next new mount removes it.
            let _ = fs::remove_file(self.path(inode, slot));
        }
    }
}
