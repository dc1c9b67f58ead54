//! Reads the attributes that the kernel gets for an *entry* of the *tree*: a directory or an ordinary file.
//!
//! Each open version of a file is a [`FileInstance`], with its own inode. So a lookup first has to choose the instance.

use super::call::{Call, Result};
use crate::nodes::attributes::entry_attributes;
use litefs_py_files::{CacheTimes, Entry, EntryRequest, FileInstance, ROOT, Revision, Stat};
use litefs_py_fuse::FileAttr;

impl Call<'_> {
    /// Chooses the instance that a program gets if it opens this entry now, and reads its attributes. An instance whose
    /// inode is bound to a database is never chosen.
    fn instance_and_stat(&self, entry: Entry) -> Result<(FileInstance, Stat)> {
        let instance = self
            .tree
            .open_files
            .instance_of(&entry, |instance| self.is_bound_to_database(instance))?;
        Ok((instance, self.tree.attributes.stat_with_entry(instance, Some(entry))?))
    }

    /// Returns the instance and the attributes that the kernel gets for an entry that it has looked up or created.
    pub fn instance_and_attributes(&self, entry: Entry) -> Result<(FileInstance, FileAttr)> {
        let (instance, stat) = self.instance_and_stat(entry)?;
        Ok((instance, entry_attributes(instance, &stat)))
    }

    /// Returns the attributes of an entry, and for how long the kernel may cache them and the name. The tree records
    /// that the kernel has them, so that a change on another node can wait until they have expired.
    ///
    /// `revision` identifies the state of the tree before `entry` was read, and reveals a change since then.
    pub fn attributes_to_cache(
        &self,
        entry: Entry,
        revision: Revision,
        request_kind: EntryRequest,
    ) -> Result<(FileAttr, CacheTimes)> {
        let (instance, stat) = self.instance_and_stat(entry)?;
        Ok((
            entry_attributes(instance, &stat),
            self.tree.cache.allow_caching(instance, &stat.entry, revision, request_kind),
        ))
    }

    /// Returns the current attributes of an instance.
    pub fn attributes(&self, instance: FileInstance) -> Result<FileAttr> {
        let current =
            self.tree.attributes.stat(instance).map(|stat| entry_attributes(instance, &stat));
        if instance.file != ROOT {
            return current;
        }
        // The databases in the root directory have to stay reachable while the tree cannot be read. So the root
        // directory keeps its last known attributes after an error.
        let mut last_known = self.shared.root_attributes.lock();
        if let Ok(attributes) = current {
            *last_known = attributes;
        }
        Ok(*last_known)
    }
}
