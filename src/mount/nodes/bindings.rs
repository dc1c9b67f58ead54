//! Remembers which inodes of ordinary files stand for databases. A database is known by its number, its *slot*.

use std::collections::HashMap;
use std::path::PathBuf;
use std::{fs, io};

use parking_lot::RwLock;

use litefs_py_fuse::INodeNo;

/// The databases that began as ordinary files. Each is *bound* to the inode of its file, which programs already have
/// open, so that SQLite's handles stay valid.
///
/// Each binding is also an empty file `INODE-SLOT` in `directory`, from which the next daemon learns it.
pub(crate) struct Bindings {
    directory: PathBuf,
    /// The slot of the database that each inode is bound to.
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
        let parse_name = |file: fs::DirEntry| {
            let name = file.file_name();
            let (inode, slot) = name.to_str()?.split_once('-')?;
            Some((INodeNo(inode.parse().ok()?), slot.parse().ok()?))
        };
        let mut slots = self.slots.write();
        if let Ok(files) = fs::read_dir(&self.directory) {
            slots.extend(files.filter_map(Result::ok).filter_map(parse_name));
        }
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

    /// Removes a binding. Does nothing if the inode is bound to another database by now.
    pub(crate) fn remove(&self, inode: INodeNo, slot: u64) {
        let mut slots = self.slots.write();
        if slots.get(&inode) == Some(&slot) {
            slots.remove(&inode);
            // If this fails, `clear` removes the file before the next mount.
            let _ = fs::remove_file(self.path(inode, slot));
        }
    }
}
