//! Opening, reading, writing and closing ordinary files.
//!
//! Calls with `may_wait` fail with `WouldWait` if they have to wait and may not. They can then be repeated.

use std::sync::Arc;

use super::error::{FileError, Result};
use super::open::{Change, Draft, Instance, OpenFile};
use super::state::Files;
use super::tables::{Entry, FileId};

impl Files {
    /// The instance that a program gets if it opens the file now (Rule 32).
    pub fn instance_of(
        &self,
        entry: &Entry,
        is_taken: impl Fn(Instance) -> bool,
    ) -> Result<Instance> {
        let open = self.instances(entry.id);
        let usable = open.iter().filter_map(|open| {
            let state = &open.draft.lock().state;
            let is_newest = state.is_unpublished() || state.entry.version >= entry.version;
            (is_newest && !state.is_fenced).then_some((state.is_unpublished(), open.instance))
        });
        let mut all = (0..=u16::MAX).map(|number| Instance { file: entry.id, number });
        let free = || {
            all.find(|instance| {
                !is_taken(*instance) && open.iter().all(|open| open.instance != *instance)
            })
        };
        usable
            .max()
            .map(|(_, instance)| instance)
            .or_else(free)
            .ok_or(FileError::Errno(libc::ENFILE))
    }

    /// What `stat` shows.
    pub fn attributes(&self, instance: Instance) -> Result<Entry> {
        self.with_draft(instance, self.tree.read(|tables| tables.entry(instance.file))?)
    }

    /// The entry, with the size and the time that programs see through this instance.
    pub fn with_draft(&self, instance: Instance, entry: Option<Entry>) -> Result<Entry> {
        let Ok(open) = self.open_file(instance) else {
            return entry.ok_or(FileError::Errno(libc::ESTALE));
        };
        let state = &open.draft.lock().state;
        let Entry { size, mtime_ns, version, .. } = state.entry;
        Ok(match entry {
            Some(entry) if entry.version == version && state.change == Change::None => entry,
            Some(entry) => Entry { size, mtime_ns, ..entry },
            None => Entry { parent: 0, ..state.entry.clone() },
        })
    }

    pub fn open(&self, instance: Instance, handle: u64, writes: bool) -> Result<()> {
        if writes {
            self.tree.check_writable()?;
        }
        // Held throughout, so that a database either gets this handle or is found here.
        let mut all = self.open.lock();
        let version = self.tree.read(|tables| {
            let Some(entry) = tables.entry(instance.file)? else { return Ok(None) };
            if !entry.is_removed()
                && let Some(name) = self.database_at(&tables.path(entry.id)?)?
            {
                return Err(FileError::IsDatabase(name));
            }
            Ok(Some((entry, tables.pieces(instance.file)?)))
        })?;
        if let Some((entry, pieces)) = version {
            all.entry(instance).or_insert_with(|| {
                Arc::new(OpenFile::new(Draft::new(&self.tree.folder, instance, entry, pieces)))
            });
        }
        let mut draft = all.get(&instance).ok_or(FileError::Errno(libc::ESTALE))?.draft.lock();
        draft.state.handles.insert(handle, writes);
        draft.note();
        Ok(())
    }

    /// Rule 37.
    pub(super) fn check_lease(&self, file: FileId) -> Result<()> {
        if self.holdings.lock().has_lapsed(file) {
            return Err(FileError::refused(
                libc::EIO,
                "the file's lock could not be renewed, and another node may have it",
            ));
        }
        Ok(())
    }

    fn usable(&self, instance: Instance) -> Result<Arc<OpenFile>> {
        self.check_lease(instance.file)?;
        let open = self.open_file(instance)?;
        if open.draft.lock().state.is_fenced {
            return Err(FileError::refused(
                libc::EIO,
                "the file or its lock has gone to another program; open it again",
            ));
        }
        Ok(open)
    }

    pub fn read(&self, instance: Instance, offset: u64, len: u32) -> Result<Vec<u8>> {
        self.usable(instance)?.draft.lock().read(&self.tree, offset, len.into())
    }

    fn edit(
        &self,
        instance: Instance,
        may_wait: bool,
        edit: impl FnOnce(&mut Draft) -> Result<()>,
    ) -> Result<()> {
        let open = self.usable(instance)?;
        let _writer = if may_wait {
            open.writer.lock()
        } else {
            open.writer.try_lock().ok_or(FileError::WouldWait)?
        };
        let mut draft = open.draft.lock();
        // A database has taken its handles meanwhile.
        if draft.state.handles.is_empty() {
            return Err(FileError::Errno(libc::ESTALE));
        }
        edit(&mut draft)
    }

    /// `append`: the number of the request, if the file is open with `O_APPEND`.
    pub fn write(
        &self,
        instance: Instance,
        offset: u64,
        bytes: &[u8],
        append: Option<u64>,
        may_wait: bool,
    ) -> Result<()> {
        self.edit(instance, may_wait, |draft| {
            let Some(request) = append else { return draft.write(&self.tree, offset, bytes) };
            // The kernel has not heard yet what other nodes appended.
            if draft.append(&self.tree, request, bytes)? != offset {
                self.drop_cache_soon(instance, draft.state.entry.size);
            }
            Ok(())
        })
    }

    /// `O_TRUNC`.
    pub fn empty(&self, instance: Instance) -> Result<()> {
        self.edit(instance, true, |draft| draft.truncate(&self.tree, 0, Change::Emptied))
    }

    pub fn truncate(&self, instance: Instance, size: u64) -> Result<()> {
        self.edit(instance, true, |draft| draft.truncate(&self.tree, size, Change::Rewritten))
    }

    pub fn sync(&self, instance: Instance) -> Result<()> {
        self.publish(&*self.open_file(instance)?)?;
        self.usable(instance).map(drop)
    }

    /// A process closes a handle. A shell does that once before it writes to `> file`, so a file that was only emptied
    /// waits for the last close.
    pub fn flush(&self, instance: Instance, handle: u64, may_wait: bool) -> Result<()> {
        let open = self.open_file(instance)?;
        let is_due = {
            let state = &open.draft.lock().state;
            state.is_unpublished()
                && state.change != Change::Emptied
                && state.handles.get(&handle) == Some(&true)
        };
        match (is_due, may_wait) {
            (false, _) => Ok(()),
            (true, false) => Err(FileError::WouldWait),
            (true, true) => self.publish(&open),
        }
    }

    /// The last close of a handle. What a program stored through a mapping may have come after its last flush.
    pub fn release(&self, instance: Instance, handle: u64, may_wait: bool) -> Result<()> {
        let open = self.open_file(instance)?;
        let is_due = {
            let state = &open.draft.lock().state;
            state.is_unpublished()
                && state.handles.iter().all(|(other, writes)| *other == handle || !writes)
        };
        if is_due && !may_wait {
            return Err(FileError::WouldWait);
        }
        let published = if is_due { self.publish(&open) } else { Ok(()) };
        {
            let mut draft = open.draft.lock();
            draft.state.handles.remove(&handle).ok_or(FileError::Errno(libc::ESTALE))?;
            draft.note();
        }
        self.close_if_unused(instance);
        published
    }

    pub(super) fn close_if_unused(&self, instance: Instance) {
        let mut all = self.open.lock();
        let Some(open) = all.get(&instance).cloned() else { return };
        let (writer, mut draft) = (open.writer.try_lock(), open.draft.lock());
        if writer.is_some() && draft.state.handles.is_empty() && !draft.state.is_unpublished() {
            draft.discard();
            all.remove(&instance);
        }
    }

    /// Shows the newest version through this instance, unless programs have changed it. Must not run on a FUSE worker.
    pub fn refresh(&self, instance: Instance) -> Result<()> {
        let mut new_size = None;
        self.edit(instance, true, |draft| {
            let own = &draft.state;
            let newer = self.tree.read(|tables| {
                let entry =
                    tables.named(instance.file)?.filter(|entry| entry.version > own.entry.version);
                entry.map(|entry| Ok((entry, tables.pieces(instance.file)?))).transpose()
            })?;
            if let Some((entry, pieces)) = newer.filter(|_| own.change == Change::None) {
                new_size = Some(entry.size);
                draft.rebase(entry, pieces);
            }
            Ok(())
        })?;
        if let Some((drop_cache, size)) = self.drop_cache.get().zip(new_size) {
            drop_cache(instance, size);
        }
        Ok(())
    }
}
