//! Opening, reading, writing and closing ordinary files.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::error::{FileError, Result};
use super::instance::Instance;
use super::open::{Change, Draft, OpenFile, Opener};
use super::publish::Cause;
use super::state::Files;
use super::tables::{Entry, HOLE, PIECE_BYTES};
use super::tree::check_room;

/// The unit in which the kernel splits writes. Larger pages end at multiples of it, too.
const PAGE_BYTES: u64 = 4096;

/// How the offset of a write is determined.
#[derive(Debug, Clone, Copy)]
pub enum Writing {
    AtOffset,
    /// The file was opened with `O_APPEND`. The request's number identifies a resent write.
    Append(u64),
    /// The kernel writes back pages of a mapping of this handle.
    Mapped(u64),
}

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

    /// Whether a program that looked the name up again would get another instance.
    pub fn is_superseded(&self, instance: Instance) -> Result<bool> {
        let Some(entry) = self.tree.named(instance.file)? else { return Ok(true) };
        Ok(self.open_file(instance).is_ok_and(|open| {
            let state = &open.draft.lock().state;
            state.is_fenced || (!state.is_unpublished() && state.entry.version < entry.version)
        }))
    }

    pub fn open(
        &self,
        instance: Instance,
        handle: u64,
        writes: bool,
        opener: Opener,
    ) -> Result<()> {
        if writes {
            self.tree.check_writable()?;
        }
        // Held throughout, so that a database either gets this handle or is found here.
        let mut all = self.open.lock();
        let mut path = None;
        if let Some((entry, pieces)) = self.tree.version(instance.file)? {
            if !entry.is_removed() {
                let path = path.insert(self.tree.path_of(&entry)?);
                if let Some(name) = self.database_at(path)? {
                    return Err(FileError::IsDatabase(name));
                }
                if writes {
                    self.tree.check_grant(path)?;
                }
            }
            all.entry(instance).or_insert_with(|| {
                let is_cached =
                    self.cached_versions.lock().remove(&instance) == Some(entry.version);
                let (folder, format) = (&self.draft_folder, self.tree.format());
                let open = OpenFile::new(Draft::new(folder, format, instance, entry, pieces));
                open.cache.lock().is_of_draft = is_cached;
                Arc::new(open)
            });
        }
        let mut draft = all.get(&instance).ok_or(FileError::Errno(libc::ESTALE))?.draft.lock();
        let state = &mut draft.state;
        state.handles.insert(handle, writes);
        state.users.openers.insert(handle, opener);
        if let Some(path) = path {
            state.users.path = path;
        }
        draft.note();
        Ok(())
    }

    pub(super) fn usable(&self, instance: Instance) -> Result<Arc<OpenFile>> {
        // Rule 37.
        if self.holdings.lock().has_lapsed(instance.file, self.lease) {
            return Err(FileError::refused(
                libc::EIO,
                "the file's lock could not be renewed, and another node may have it",
            ));
        }
        let open = self.open_file(instance)?;
        if open.draft.lock().state.is_fenced {
            return Err(FileError::refused(
                libc::EIO,
                "the file or its lock has gone to another program; open it again",
            ));
        }
        Ok(open)
    }

    pub async fn read(&self, instance: Instance, offset: u64, len: u32) -> Result<Vec<u8>> {
        let (open, len, mut fetched) = (self.usable(instance)?, u64::from(len), Vec::new());
        let mut may_follow = true;
        loop {
            let reads_blocks = open.draft.lock().reads_blocks(offset, len);
            let read = if reads_blocks {
                // The disk may take long, and the FUSE workers are needed for commits.
                let (open, tree) = (Arc::clone(&open), Arc::clone(&self.tree));
                self.block_pool.run(move || open.draft.lock().read(&tree, offset, len)).await?
            } else {
                open.draft.lock().read(&self.tree, offset, len)
            };
            match read {
                Err(FileError::PieceGone) if std::mem::take(&mut may_follow) => {
                    let _writer = open.writer.lock().await;
                    self.follow_packing(&open)?;
                }
                Err(error) => Box::pin(self.fetch_missing(error, &mut fetched)).await?,
                read => return read,
            }
        }
    }

    /// lseek(2): finds the next hole or the next data from `offset` on. The end of the file counts as a hole.
    pub async fn seek(&self, instance: Instance, offset: u64, wants_hole: bool) -> Result<u64> {
        let open = self.usable(instance)?;
        let may_have_filled_holes = {
            let draft = open.draft.lock();
            draft.state.may_be_mapped() && draft.pieces.contains(&HOLE)
        };
        if may_have_filled_holes {
            // Only the kernel has what programs have just stored through a mapping, and a copy must not skip that.
            self.drop_cache(&open).await?;
        }
        let draft = open.draft.lock();
        let size = draft.state.entry.size;
        let mut rest = draft.pieces.iter().enumerate().skip((offset / PIECE_BYTES) as usize);
        rest.find(|(_, id)| (**id == HOLE) == wants_hole)
            .map(|(index, _)| offset.max(index as u64 * PIECE_BYTES))
            .or(wants_hole.then_some(size))
            .filter(|_| offset < size)
            .ok_or(FileError::Errno(libc::ENXIO))
    }

    /// Rule 67: lets a draft use the blocks into which its version was packed. Returns false if that version is not the
    /// newest one any more. The caller has the writer's lock.
    pub(super) fn follow_packing(&self, open: &OpenFile) -> Result<bool> {
        let (file, version) = (open.instance.file, open.draft.lock().state.entry.version);
        let pieces = self.tree.read(|tables| {
            let entry = tables.entry(file)?.filter(|entry| entry.version == version);
            entry.map(|_| tables.pieces(file)).transpose()
        })?;
        Ok(pieces.map(|pieces| open.draft.lock().follow_packing(pieces)).transpose()?.is_some())
    }

    /// `thread` is the thread that makes the change.
    async fn edit(
        &self,
        instance: Instance,
        thread: u32,
        edit: impl Fn(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        let (open, mut fetched) = (self.open_file(instance)?, Vec::new());
        let writer = open.writer.lock().await;
        self.throttle(&writer, &open).await;
        // An edit reads all that it needs before it changes anything.
        while let Err(error) = self.try_edit(&open, thread, &edit) {
            let fetching = self.fetch_missing(error, &mut fetched);
            fetching.await.inspect_err(|_| open.cache.lock().has_failed_write = true)?;
        }
        Ok(())
    }

    fn try_edit(
        &self,
        open: &Arc<OpenFile>,
        thread: u32,
        edit: impl FnOnce(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        self.usable(open.instance)?;
        let mut draft = open.draft.lock();
        // A database has taken its handles meanwhile.
        if draft.state.handles.is_empty() {
            return Err(FileError::Errno(libc::ESTALE));
        }
        self.tree.check_grant(&draft.state.users.path)?;
        self.note_guards(&mut draft, thread)?;
        draft.split_append = None;
        let done = edit(open, &mut draft);
        if draft.state.change == Change::None {
            draft.guarded = None;
            draft.state.edits.guards.clear();
        }
        done
    }

    pub async fn write(
        &self,
        instance: Instance,
        offset: u64,
        bytes: &[u8],
        how: Writing,
        thread: u32,
    ) -> Result<()> {
        let tree = &*self.tree;
        match how {
            Writing::AtOffset => {
                self.edit(instance, thread, |_, draft| draft.write(tree, offset, bytes)).await
            }
            Writing::Append(request) => {
                let append = |open: &Arc<OpenFile>, draft: &mut Draft| {
                    // The kernel has not heard yet what other nodes appended.
                    if draft.append(tree, request, bytes)? != offset {
                        self.changed_beneath_kernel(open, draft, None);
                    }
                    // The kernel ends a request after a part of a page that it has not cached
                    // (`fuse_fill_write_pages`).
                    let within = offset % PAGE_BYTES;
                    let may_continue =
                        within > 0 && (offset + bytes.len() as u64).is_multiple_of(PAGE_BYTES);
                    draft.split_append = may_continue.then(|| (thread, Instant::now()));
                    Ok(())
                };
                self.edit(instance, thread, append).await?;
                self.publish_before_sync(&self.open_file(instance)?, thread).await;
                Ok(())
            }
            Writing::Mapped(handle) => {
                let opener = self
                    .open_file(instance)?
                    .draft
                    .lock()
                    .state
                    .users
                    .openers
                    .get(&handle)
                    .copied();
                let write = |open: &Arc<OpenFile>, draft: &mut Draft| {
                    draft.write_mapped(tree, offset, bytes, &open.cache.lock().earlier)
                };
                self.edit(instance, opener.map_or(0, |opener| opener.pid), write).await
            }
        }
    }

    /// If a program syncs each append, the append itself waits for the commit that the `fsync` would wait for. That
    /// costs it nothing, and the record is safe even if the machine is lost between the two calls.
    async fn publish_before_sync(&self, open: &Arc<OpenFile>, thread: u32) {
        let is_expected = {
            let mut habit = open.appends.lock();
            habit.since_sync += 1;
            habit.syncs_each && habit.since_sync == 1
        };
        let is_ready = |draft: &Draft| draft.split_append.is_none() && !draft.state.is_overdue;
        if is_expected && is_ready(&open.draft.lock()) {
            // The `fsync` reports a failure.
            let _ = self.publish(open, Cause::Call(thread)).await;
        }
    }

    /// Empties the file for `O_TRUNC`.
    pub async fn empty(&self, instance: Instance, thread: u32) -> Result<()> {
        self.edit(instance, thread, |_, draft| draft.truncate(&self.tree, 0, Change::Emptied)).await
    }

    pub async fn truncate(&self, instance: Instance, size: u64, thread: u32) -> Result<()> {
        self.edit(instance, thread, |_, draft| draft.truncate(&self.tree, size, Change::Rewritten))
            .await
    }

    /// fallocate(2). It reserves no space, but fails if this node has none. `zeroes`: it discards what the range holds.
    pub async fn allocate(
        &self,
        instance: Instance,
        range: Range<u64>,
        zeroes: bool,
        grows: bool,
        thread: u32,
    ) -> Result<()> {
        let allocate = |_: &Arc<OpenFile>, draft: &mut Draft| {
            if grows && range.end > draft.state.entry.size {
                self.tree.format().check_size(range.end)?;
                check_room(&self.tree.folder, range.end - range.start.max(draft.state.entry.size))?;
                draft.truncate(&self.tree, range.end, Change::Rewritten)?;
            }
            if zeroes { draft.punch_hole(&self.tree, range.clone()) } else { Ok(()) }
        };
        self.edit(instance, thread, allocate).await
    }

    pub async fn sync(&self, instance: Instance, thread: u32) -> Result<()> {
        let open = self.open_file(instance)?;
        {
            let mut habit = open.appends.lock();
            habit.syncs_each = std::mem::take(&mut habit.since_sync) == 1;
        }
        let published = self.publish(&open, Cause::Call(thread)).await;
        published.and(report_lost_writes(&open))?;
        self.usable(instance).map(drop)
    }

    /// A process closes a handle. A shell does that once before it writes to `> file`, so a file that was only emptied
    /// waits for the last close, unless its name is new.
    pub async fn flush(&self, instance: Instance, handle: u64, thread: u32) -> Result<()> {
        let open = self.open_file(instance)?;
        let (writes, may_wait) = {
            let state = &open.draft.lock().state;
            let may_wait = state.change == Change::Emptied && !state.has_new_name;
            (state.handles.get(&handle) == Some(&true), may_wait)
        };
        if !writes || may_wait {
            return Ok(());
        }
        self.publish(&open, Cause::Call(thread)).await.and(report_lost_writes(&open))
    }

    /// The last close of a handle. What a program stored through a mapping may have come after its last flush.
    pub async fn release(&self, instance: Instance, handle: u64) -> Result<()> {
        let open = self.open_file(instance)?;
        let is_last_writer = {
            let handles = &open.draft.lock().state.handles;
            handles.get(&handle) == Some(&true)
                && handles.iter().all(|(other, writes)| *other == handle || !writes)
        };
        let published =
            if is_last_writer { self.publish(&open, Cause::Call(0)).await } else { Ok(()) };
        {
            let mut draft = open.draft.lock();
            draft.state.handles.remove(&handle).ok_or(FileError::Errno(libc::ESTALE))?;
            draft.state.users.openers.remove(&handle);
            draft.note();
        }
        self.close_if_unused(instance);
        published
    }

    pub(super) fn close_if_unused(&self, instance: Instance) {
        let mut all = self.open.lock();
        let Some(open) = all.get(&instance).cloned() else { return };
        let (writer, mut draft) = (open.writer.try_lock(), open.draft.lock());
        if writer.is_ok() && draft.state.handles.is_empty() && !draft.state.is_unpublished() {
            if draft.state.change == Change::None && open.cache.lock().may_be_kept() {
                self.cached_versions.lock().insert(instance, draft.state.entry.version);
            }
            draft.discard();
            all.remove(&instance);
        }
    }

    /// Shows the newest version through this instance, with what programs on this node have written on top of it.
    pub async fn refresh(&self, instance: Instance) -> Result<()> {
        let open = self.usable(instance)?;
        let newer = |draft: &Draft| {
            self.tree.read(|tables| {
                let entry = tables.named(instance.file)?;
                let entry = entry.filter(|entry| entry.version > draft.state.entry.version);
                entry.map(|entry| Ok((entry, tables.pieces(instance.file)?))).transpose()
            })
        };
        let version = open.draft.lock().state.entry.version;
        if self.tree.named(instance.file)?.is_some_and(|entry| entry.version > version) {
            self.publish(&open, Cause::Writeback).await?;
            let _writer = open.writer.lock().await;
            let mut draft = open.draft.lock();
            if draft.state.change == Change::None
                && !draft.state.handles.is_empty()
                && let Some((entry, pieces)) = newer(&draft)?
            {
                let earlier = draft.rebase(entry, pieces);
                self.changed_beneath_kernel(&open, &draft, Some(earlier));
            }
        }
        let is_cached = open.cache.lock().is_behind();
        if is_cached { self.drop_cache(&open).await } else { Ok(()) }
    }
}

/// As on a disk, the next `close` or `fsync` reports a writeback that failed.
fn report_lost_writes(open: &OpenFile) -> Result<()> {
    let mut draft = open.draft.lock();
    if !draft.state.users.has_lost_writes {
        return Ok(());
    }
    draft.state.users.has_lost_writes = draft.state.is_fenced;
    draft.note();
    Err(FileError::Errno(libc::EIO))
}
