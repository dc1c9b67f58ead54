//! The names of new files, each of which is committed together with its first content.
//!
//! Rule 86: only a node that is the sole writer of a directory has such names, because no other node can take the name. Until
//! the name is committed, every transaction of this node begins by inserting it. So reads on this node see it, and any
//! commit includes it. The file has a draft from the start, which is published like any other.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{FileError, Result};
use super::tables::{Entry, FileId, Tables, join};

const NAME: &str = "new-names";

/// Each of them slows all reads of the tree. With more, a new name gets a commit of its own, which includes the others.
const UNCOMMITTED_MAX: usize = 8;

#[derive(Clone, Serialize, Deserialize)]
pub struct NewName {
    pub entry: Entry,
    /// The grant under which it was created.
    epoch: u64,
}

impl NewName {
    /// Inserts the entry, unless the tree has it. It fails without a change if the epoch has ended, or if the name
    /// cannot be taken. `epoch_at` gives the epoch of this node's grant at a path.
    pub fn insert(
        &self,
        tables: &mut Tables<'_>,
        epoch_at: impl Fn(&[u8]) -> Option<u64>,
    ) -> Result<()> {
        let Entry { id, parent, ref name, permissions, ctime_ns, stamp, .. } = self.entry;
        if tables.entry(id)?.is_some() {
            return Ok(());
        }
        if epoch_at(&join(&tables.path(parent)?, name)) != Some(self.epoch) {
            return Err(FileError::Errno(libc::EROFS));
        }
        // The file and its directory show the same times in each transaction.
        let now_ns = std::mem::replace(&mut tables.now_ns, ctime_ns);
        let inserted = tables.insert_as(id, parent, name, permissions, b"");
        let stamped = inserted.and_then(|entry| tables.update(&mut Entry { stamp, ..entry }));
        tables.now_ns = now_ns;
        stamped
    }
}

/// The names that are not committed yet. The next daemon reads them from a file if it resumes the mount.
pub struct NewNames {
    all: BTreeMap<FileId, NewName>,
    /// It rises with each change of `all`.
    pub generation: u64,
    reserved: Range<FileId>,
    /// `None`: an earlier version has made the mount. It has told the kernel not to pass on the syncs of directories
    /// (`no_fsyncdir`, fs/fuse/dir.c), so each name is committed at once.
    file: Option<File>,
}

impl NewNames {
    pub fn load(folder: &Path, is_resumed: bool) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(!is_resumed).truncate(!is_resumed);
        let (mut file, mut bytes) = match options.open(folder.join(NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, Vec::new()),
            file => (Some(file?), Vec::new()),
        };
        file.as_mut().map(|file| file.read_to_end(&mut bytes)).transpose()?;
        let all = postcard::from_bytes(&bytes).unwrap_or_default();
        Ok(Self { all, generation: 0, reserved: 0..0, file })
    }

    /// Overwrites the file in place. The rest of a longer old list is never read.
    fn save(&mut self) -> io::Result<()> {
        self.generation += 1;
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?;
        file.write_all_at(&postcard::to_allocvec(&self.all).map_err(io::Error::other)?, 0)
    }

    pub fn list(&self) -> Vec<NewName> {
        self.all.values().cloned().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn needs_ids(&self) -> bool {
        self.reserved.is_empty()
    }

    /// A commit has drawn these ids for later files.
    pub fn reserve(&mut self, ids: Range<FileId>) {
        self.reserved = ids;
    }

    /// Returns the entry with its id. `None`: the name needs a commit of its own.
    pub fn add(&mut self, entry: Entry, epoch: u64) -> Option<Entry> {
        if self.all.len() >= UNCOMMITTED_MAX || self.file.is_none() {
            return None;
        }
        let id = self.reserved.next()?;
        let entry = Entry { id, version: id, ..entry };
        self.all.insert(id, NewName { entry: entry.clone(), epoch });
        self.save().inspect_err(|_| _ = self.all.remove(&id)).ok().map(|()| entry)
    }

    /// A commit has stored these names, or has found that they cannot be stored.
    pub fn settle(&mut self, names: &[NewName]) {
        self.all.retain(|id, _| names.iter().all(|name| name.entry.id != *id));
        if !names.is_empty()
            && let Err(error) = self.save()
        {
            tracing::debug!(%error, "the next daemon will insert names that are committed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{Format, Permissions, ROOT};

    /// Rule 86.
    #[test]
    fn a_new_name_is_inserted_once_and_only_in_its_epoch() {
        let sql = rusqlite::Connection::open_in_memory().unwrap();
        let mut tables = Tables::new(&sql, 1, 900);
        tables.create(Format::Two).unwrap();
        let id = tables.next_numbers(2).unwrap().start;
        let permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };
        let (name, parent, ctime_ns) = (b"new".to_vec(), ROOT, 500);
        let entry = Entry { id, parent, name, permissions, ctime_ns, ..Entry::default() };
        let new = NewName { entry, epoch: 7 };
        for epoch in [None, Some(8)] {
            assert!(new.insert(&mut tables, |_| epoch).is_err());
            assert_eq!(tables.child(ROOT, b"new").unwrap(), None);
        }
        new.insert(&mut tables, |_| Some(7)).unwrap();
        let inserted = tables.child(ROOT, b"new").unwrap().unwrap();
        assert_eq!((inserted.id, inserted.ctime_ns, tables.now_ns), (id, 500, 900));
        assert!(tables.next_number().unwrap() >= id + 2);
        tables.remove(&inserted, false).unwrap();
        new.insert(&mut tables, |_| Some(7)).unwrap();
        assert_eq!(tables.child(ROOT, b"new").unwrap(), None, "a removed file stays removed");
    }
}
