//! Creates files whose name is committed together with their first content.
//!
//! Rule 86: only a node that is the sole writer of a directory does that, because no other node can take the name. Until
//! the name is committed, every transaction of this node begins by inserting it. So reads on this node see it, and any
//! commit includes it. The file has a draft from the start, which is published like any other.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::error::{FileError, Result};
use super::instance::Instance;
use super::names::{Found, NewEntry};
use super::open::{Draft, OpenFile, Opener};
use super::queue::Kind;
use super::state::Files;
use super::tables::{Entry, FileId, Tables, join};
use super::tree::Tree;

const NAME: &str = "new-names";

/// Each of them slows all reads of the tree. With more, a new name gets a commit of its own, which includes the others.
const UNCOMMITTED_MAX: usize = 8;

/// How many ids one commit draws for later files.
const RESERVED_IDS: i64 = 256;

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

    /// Returns the entry with its id. `None`: the name needs a commit of its own.
    fn add(&mut self, entry: Entry, epoch: u64) -> Option<Entry> {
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

impl Tree {
    /// Shows a transaction the names that are not committed yet. One that is refused is left out, and the publication of
    /// its draft reports that.
    pub(super) fn insert_new_names(
        &self,
        tables: &mut Tables<'_>,
        names: &[NewName],
    ) -> Result<()> {
        let me = self.databases.shared().group.me();
        let epoch_at = |path: &[u8]| Some(self.grant_of(path).filter(|it| it.node == me)?.epoch);
        names.iter().try_for_each(|name| match name.insert(tables, epoch_at) {
            Err(FileError::Errno(_) | FileError::Refused { .. }) => Ok(()),
            inserted => inserted,
        })
    }
}

impl Files {
    /// Creates a file and opens it for writing, without a commit of its own. Returns `None` if that is not possible, and
    /// the caller has to [`make`](Self::make) the file.
    pub async fn create_ahead(
        &self,
        (parent, name): (FileId, &[u8]),
        new: &NewEntry,
        (handle, opener): (u64, Opener),
        thread: u32,
    ) -> Result<Option<Instance>> {
        if let Some(instance) = self.created_before(new.request, handle) {
            return self.commit_new_names().await.map(|()| Some(instance));
        }
        let path = join(&self.tree.path(parent)?, name);
        let Some(epoch) = self.tree.own_epoch(&path) else { return Ok(None) };
        if new.request.is_resent || !self.tree.databases.hears_majority() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        if self.tree.new_names.lock().reserved.is_empty() {
            let reserve = |tables: &Tables<'_>| tables.next_numbers(RESERVED_IDS);
            let reserved = self.queue.submit(Kind::Small, reserve).await?;
            self.tree.new_names.lock().reserved = reserved;
        }
        // The kernel has locked the directory, so the name stays free.
        let entry = self.tree.read(|tables| {
            let is_free = matches!(self.find_in(tables, parent, name)?, Found::Nothing);
            if !is_free || tables.check_insert(parent, name).is_err() {
                return Ok(None);
            }
            Ok(Some(Entry {
                parent,
                name: name.to_vec(),
                permissions: tables.inherit(parent, new.permissions)?,
                mtime_ns: tables.now_ns,
                ctime_ns: tables.now_ns,
                stamp: self.stamp_of(new.request),
                ..Entry::default()
            }))
        })?;
        let Some(entry) = entry.and_then(|entry| self.tree.new_names.lock().add(entry, epoch))
        else {
            return Ok(None);
        };
        let instance = Instance { file: entry.id, number: 0 };
        let mut draft =
            Draft::new(&self.draft_folder, self.tree.format(), instance, entry, Vec::new());
        draft.state.has_new_name = true;
        draft.state.handles.insert(handle, true);
        draft.state.users.openers.insert(handle, opener);
        draft.state.users.path = path;
        self.open.lock().insert(instance, Arc::new(OpenFile::new(draft)));
        // From now on, a close, a sync and the writeback all publish the draft, and with it the name.
        if self.truncate(instance, 0, thread).await.is_err() {
            self.open_file(instance)?.draft.lock().note();
            if let Err(error) = self.commit_new_names().await {
                return self.release(instance, handle).await.and(Err(error));
            }
        }
        Ok(Some(instance))
    }

    /// Returns when a quorum has the names of all files that were created before the call.
    pub async fn commit_new_names(&self) -> Result<()> {
        if self.tree.new_names.lock().all.is_empty() {
            return Ok(());
        }
        self.queue.submit(Kind::NewName, |_| Ok(())).await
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
