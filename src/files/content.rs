//! Opening, reading, writing and closing ordinary files.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, select};

use super::error::{FileError, Result};
use super::instance::{Instance, inode_of};
use super::kernel::Notifier;
use super::leases::Leases;
use super::open::{Change, Draft, DraftState, OpenFile, Opener, Origin, Stage};
use super::open_files::{InTree, OpenFiles};
use super::process::can_write;
use super::publish::{Cause, Publisher};
use super::records::Committer;
use super::salvage::follow_packing;
use super::shared_memory;
use super::space::check_room;
use super::tables::{FileId, HOLE, PIECE_BYTES, PieceId, check_size};
use super::tree::Tree;
use super::writeback::Writeback;
use litefs_py_base::procfs::process_and_parent;
use litefs_py_commit::file_api::Access;

/// The unit in which the kernel splits writes. Larger pages end at multiples of it, too.
const PAGE_BYTES: u64 = 4096;

/// The size of a SQLite database is a multiple of this.
const PAGE_BYTES_MIN: u64 = 512;

/// How long a `close` waits for `/proc`. A process that closes a file in `execve` holds locks that a reader there may need.
const DESCRIPTORS_TIMEOUT: Duration = Duration::from_secs(1);

/// How the offset of a write is determined.
#[derive(Debug, Clone, Copy)]
pub enum Writing {
    AtOffset,
    /// The file was opened with `O_APPEND`. The request's number identifies a resent write.
    Append(u64),
    /// The kernel writes back pages of a mapping of this handle.
    Mapped(u64),
}

/// Answers the calls on the handles of ordinary files.
pub struct FileContent {
    tree: Arc<Tree>,
    committer: Arc<Committer>,
    open_files: Arc<OpenFiles>,
    notifier: Arc<Notifier>,
    leases: Arc<Leases>,
    publisher: Arc<Publisher>,
    writeback: Arc<Writeback>,
}

impl FileContent {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        committer: &Arc<Committer>,
        open_files: &Arc<OpenFiles>,
        notifier: &Arc<Notifier>,
        leases: &Arc<Leases>,
        publisher: &Arc<Publisher>,
        writeback: &Arc<Writeback>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            committer: Arc::clone(committer),
            open_files: Arc::clone(open_files),
            notifier: Arc::clone(notifier),
            leases: Arc::clone(leases),
            publisher: Arc::clone(publisher),
            writeback: Arc::clone(writeback),
        }
    }

    /// Whether a program that looked the name up again would get another instance.
    pub fn is_superseded(&self, instance: Instance) -> Result<bool> {
        let Some(entry) = self.tree.named(instance.file)? else { return Ok(true) };
        Ok(self.open_files.get(instance).is_ok_and(|open| {
            let state = &open.draft.lock().state;
            state.stage.is_fenced()
                || (!state.is_unpublished() && state.entry.version < entry.version)
        }))
    }

    pub fn open(
        &self,
        instance: Instance,
        handle: u64,
        access: Access,
        opener: Opener,
    ) -> Result<()> {
        let writes = access == Access::Write;
        if writes {
            self.tree.check_writable()?;
        }
        self.open_files.open(instance, handle, writes, opener, || {
            let Some((entry, pieces)) = self.tree.version(instance.file)? else { return Ok(None) };
            let path = (!entry.is_removed()).then(|| self.tree.path_of(&entry)).transpose()?;
            if let Some(path) = &path {
                if let Some(name) = self.tree.database_at(path)? {
                    return Err(FileError::IsDatabase(name));
                }
                if writes {
                    self.tree.check_grant(path)?;
                }
                if writes && entry.hard_links > 0 {
                    self.tree.read(|tables| self.tree.check_grant_of(tables, entry.id))?;
                }
            }
            Ok(Some(InTree { entry, pieces, path }))
        })
    }

    /// Whether the kernel need not report each `close` of a reader of this file. That would release the process's record
    /// locks, which no program has now, and for which no other node waits in this directory. Rule 127: a conflicting
    /// request waits for the RELEASE, so that it does not find a closed file locked.
    pub fn may_skip_flush(&self, file: FileId, may_be_sqlite: bool) -> bool {
        let Ok(Some((entry, _))) = self.tree.version(file) else { return false };
        // The handle would stay when the file becomes a database, and SQLite relies on what `close` does.
        let may_be_database = may_be_sqlite && entry.size.is_multiple_of(PAGE_BYTES_MIN);
        !may_be_database
            && self.tree.is_sole_writer(entry.parent)
            && !self.leases.held().has_lock(|locker, _| locker.file == file)
    }

    pub async fn read(&self, instance: Instance, offset: u64, len: u32) -> Result<Vec<u8>> {
        let open = self.leases.usable(instance)?;
        let len = u64::from(len);
        let mut fetched = Vec::new();
        let mut may_follow = true;
        open.draft.lock().unseen.forget(&(offset..offset.saturating_add(len)));
        loop {
            let reads_blocks = open.draft.lock().reads_blocks(offset, len);
            let read = if reads_blocks {
                // The disk may take long, and the FUSE workers are needed for commits.
                let open = Arc::clone(&open);
                let tree = Arc::clone(&self.tree);
                self.tree.block_pool.run(move || open.draft.lock().read(&tree, offset, len)).await?
            } else {
                open.draft.lock().read(&self.tree, offset, len)
            };
            match read {
                Err(FileError::PieceGone) if std::mem::take(&mut may_follow) => {
                    let writer = open.writer.lock().await;
                    follow_packing(&self.tree, &writer, &open)?;
                }
                Err(error) => Box::pin(self.tree.fetch_missing(error, &mut fetched)).await?,
                read => return read,
            }
        }
    }

    /// lseek(2): finds the next hole or the next data from `offset` on. The end of the file counts as a hole.
    pub async fn seek(&self, instance: Instance, offset: u64, wants_hole: bool) -> Result<u64> {
        let open = self.leases.usable(instance)?;
        let may_have_filled_holes = {
            let draft = open.draft.lock();
            draft.state.may_be_mapped() && draft.pieces.contains(&HOLE)
        };
        if may_have_filled_holes {
            // Only the kernel has what programs have just stored through a mapping, and a copy must not skip that.
            self.notifier.drop_cache(&open).await?;
        }
        let draft = open.draft.lock();
        let size = draft.state.entry.size;
        seek_in(&draft.pieces, size, offset, wants_hole).ok_or(FileError::Errno(libc::ENXIO))
    }

    /// `thread` is the thread that makes the change.
    async fn edit(
        &self,
        instance: Instance,
        thread: u32,
        edit: impl Fn(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        let open = self.open_files.get(instance)?;
        let mut fetched = Vec::new();
        let parts = (&*self.tree, &*self.open_files, &**self.leases.held(), &*self.notifier);
        let checked = shared_memory::check_write(parts, &open, thread).await;
        checked.inspect_err(|_| open.cache.lock().has_failed_write = true)?;
        let writer = open.writer.lock().await;
        self.writeback.throttle(&writer, &open).await;
        // An edit reads all that it needs before it changes anything.
        while let Err(error) = self.try_edit(&open, thread, &edit) {
            let fetching = self.tree.fetch_missing(error, &mut fetched);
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
        self.leases.usable(open.instance)?;
        let mut draft = open.draft.lock();
        // A database has taken its handles meanwhile.
        if draft.state.handles.is_empty() {
            return Err(FileError::Errno(libc::ESTALE));
        }
        self.tree.check_grant(&draft.state.users.path)?;
        self.leases.held().note_guards(&mut draft, thread)?;
        draft.split_append = None;
        draft.writers.insert(thread);
        self.tree.databases.cluster().add_draft_write(&draft.state.users.path);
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
        tree.keep_pace(bytes.len()).await;
        match how {
            Writing::AtOffset => {
                self.edit(instance, thread, |_, draft| draft.write(tree, offset, bytes)).await
            }
            Writing::Append(request) => {
                let append = |open: &Arc<OpenFile>, draft: &mut Draft| {
                    // The kernel has not heard yet what other nodes appended.
                    if draft.append(tree, request, bytes)? != offset {
                        self.notifier.changed_beneath_kernel(open, draft, None);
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
                self.publish_before_sync(&self.open_files.get(instance)?, thread).await;
                Ok(())
            }
            Writing::Mapped(handle) => {
                let opener = self
                    .open_files
                    .get(instance)?
                    .draft
                    .lock()
                    .state
                    .users
                    .openers
                    .get(&handle)
                    .copied();
                let write = |open: &Arc<OpenFile>, draft: &mut Draft| {
                    let first =
                        draft.write_mapped(tree, offset, bytes, &open.cache.lock().earlier)?;
                    first.map_or(Ok(()), |byte| shared_memory::note_store(tree, draft, byte))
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
        let is_ready =
            |draft: &Draft| draft.split_append.is_none() && !draft.state.stage.is_overdue();
        if is_expected && is_ready(&open.draft.lock()) {
            // The `fsync` reports a failure.
            let _ = self.publisher.publish(open, Cause::Call(thread)).await;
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
                check_size(range.end)?;
                check_room(
                    &self.tree.directory,
                    range.end - range.start.max(draft.state.entry.size),
                )?;
                draft.truncate(&self.tree, range.end, Change::Rewritten)?;
            }
            if zeroes { draft.punch_hole(&self.tree, range.clone()) } else { Ok(()) }
        };
        self.edit(instance, thread, allocate).await
    }

    pub async fn sync(&self, instance: Instance, thread: u32) -> Result<()> {
        let open = self.open_files.get(instance)?;
        {
            let mut habit = open.appends.lock();
            habit.syncs_each = std::mem::take(&mut habit.since_sync) == 1;
        }
        let published = self.publisher.publish(&open, Cause::Sync(thread)).await;
        published.and(report_lost_writes(&open, |state| handles_of(state, thread)))?;
        // The file may have been moved since it was opened.
        let opened_at = || open.draft.lock().state.users.path.clone();
        self.committer
            .commit_before(&self.tree.path(instance.file).unwrap_or_else(|_| opened_at()))
            .await?;
        self.leases.usable(instance).map(drop)
    }

    /// A process closes a descriptor of a handle.
    pub async fn flush(&self, instance: Instance, handle: u64, thread: u32) -> Result<()> {
        let open = self.open_files.get(instance)?;
        let writes = open.draft.lock().state.handles.get(&handle) == Some(&true);
        if !writes || self.awaits_content(&open, handle, thread).await {
            return Ok(());
        }
        let published = self.publisher.publish(&open, Cause::Call(thread)).await;
        let must_wait = published.as_ref().is_err_and(FileError::is_temporary);
        if must_wait && self.is_left_to_writers(&open, thread).await {
            return Ok(());
        }
        published.and(report_lost_writes(&open, |_| vec![handle]))
    }

    /// Whether only other processes have changed the draft, and each of them still has the file to close. A new child closes
    /// the log that it has inherited, and need not wait for a quorum to take its parent's lines.
    async fn is_left_to_writers(&self, open: &OpenFile, thread: u32) -> bool {
        let writers = open.draft.lock().writers.clone();
        if writers.is_empty() || writers.contains(&thread) {
            return false;
        }
        let inode = inode_of(open.instance.file);
        self.ask_proc(move || {
            let process_of = |thread| process_and_parent(thread).map(|(process, _)| process);
            let processes: BTreeSet<_> = writers.into_iter().map(process_of).collect();
            let closer = process_of(thread);
            processes
                .into_iter()
                .all(|it| it != closer && it.is_some_and(|pid| can_write(pid, inode)))
        })
        .await
    }

    /// Returns false if `/proc` does not answer in time.
    async fn ask_proc(&self, question: impl FnOnce() -> bool + Send + 'static) -> bool {
        let found = pin!(self.tree.block_pool.run(question));
        let timeout = pin!(self.tree.sleep(DESCRIPTORS_TIMEOUT));
        matches!(select(found, timeout).await, Either::Left((Ok(true), _)))
    }

    /// Whether the file was only emptied, and the handle has another descriptor, whose `close` is still to come. A shell closes
    /// one before its command writes to `> file`. The kernel takes a descriptor out of the process before it flushes it
    /// (`close`, fs/open.c).
    async fn awaits_content(&self, open: &OpenFile, handle: u64, thread: u32) -> bool {
        let opener = {
            let state = &open.draft.lock().state;
            let is_emptied = state.change == Change::Emptied
                && state.origin == Origin::Tree
                && state.stage == Stage::Live;
            state.users.openers.get(&handle).filter(|_| is_emptied).map(|opener| opener.pid)
        };
        let Some(opener) = opener else { return false };
        // `/proc` does not say to which handle a descriptor belongs.
        let has_other_writer = self.open_files.of_file(open.instance.file).iter().any(|open| {
            open.draft
                .lock()
                .state
                .handles
                .iter()
                .any(|(other, writes)| *other != handle && *writes)
        });
        if has_other_writer {
            return false;
        }
        let inode = inode_of(open.instance.file);
        self.ask_proc(move || [opener, thread].into_iter().any(|pid| can_write(pid, inode))).await
    }

    /// The last close of a handle. What a program stored through a mapping may have come after its last flush.
    pub async fn release(&self, instance: Instance, handle: u64) -> Result<()> {
        let open = self.open_files.get(instance)?;
        let is_last_writer = {
            let handles = &open.draft.lock().state.handles;
            handles.get(&handle) == Some(&true)
                && handles.iter().all(|(other, writes)| *other == handle || !writes)
        };
        let published = if is_last_writer {
            self.publisher.publish(&open, Cause::Call(0)).await
        } else {
            Ok(())
        };
        {
            let mut draft = open.draft.lock();
            draft.state.handles.remove(&handle).ok_or(FileError::Errno(libc::ESTALE))?;
            draft.state.users.openers.remove(&handle);
            draft.state.users.untold.remove(&handle);
            draft.note();
        }
        self.open_files.close_if_unused(instance);
        published
    }
}

/// The next hole or the next data from `offset` on, in a file with these pieces.
fn seek_in(pieces: &[PieceId], size: u64, offset: u64, wants_hole: bool) -> Option<u64> {
    let mut rest = pieces.iter().enumerate().skip((offset / PIECE_BYTES) as usize);
    rest.find(|(_, id)| (**id == HOLE) == wants_hole)
        .map(|(index, _)| offset.max(index as u64 * PIECE_BYTES))
        .or(wants_hole.then_some(size))
        .filter(|_| offset < size)
}

/// The handles that this thread's process has opened. If there are none, it may be using any of the others.
fn handles_of(state: &DraftState, thread: u32) -> Vec<u64> {
    let process = process_and_parent(thread).map(|(process, _)| process);
    let is_own = |handle: &u64| state.users.openers.get(handle).map(|it| it.pid) == process;
    let (own, others): (Vec<_>, Vec<_>) = state.handles.keys().copied().partition(is_own);
    if own.is_empty() { others } else { own }
}

/// As on a disk, the next `close` or `fsync` of each handle reports a writeback that failed. `handles` gives the caller's.
fn report_lost_writes(
    open: &OpenFile,
    handles: impl FnOnce(&DraftState) -> Vec<u64>,
) -> Result<()> {
    let mut draft = open.draft.lock();
    if draft.state.users.untold.is_empty() {
        return Ok(());
    }
    let handles = handles(&draft.state);
    if !handles.iter().any(|handle| draft.state.users.untold.contains(handle)) {
        return Ok(());
    }
    if !draft.state.stage.is_fenced() {
        draft.state.users.untold.retain(|handle| !handles.contains(handle));
        draft.note();
    }
    Err(FileError::Errno(libc::EIO))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::new_open_file;

    #[test]
    fn the_end_of_a_file_is_a_hole_and_nothing_follows_it() {
        let size = 2 * PIECE_BYTES + 9;
        let seek = |wants_hole| {
            [7, PIECE_BYTES + 7, size - 1, size]
                .map(|at| seek_in(&[5, HOLE, 6], size, at, wants_hole))
        };
        assert_eq!(seek(true), [Some(PIECE_BYTES), Some(PIECE_BYTES + 7), Some(size), None]);
        assert_eq!(seek(false), [Some(7), Some(2 * PIECE_BYTES), Some(size - 1), None]);
    }

    #[test]
    fn lost_writes_are_reported_once_to_each_handle_unless_the_file_is_fenced() {
        let directory = tempfile::tempdir().unwrap();
        let open = new_open_file(directory.path());
        open.draft.lock().state.handles = [(1, true), (2, true)].into();
        for stage in [Stage::Live, Stage::Dead] {
            open.draft.lock().state.note_lost_writes();
            open.draft.lock().state.stage = stage;
            let fails = |handle| report_lost_writes(&open, |_| vec![handle]).is_err();
            let again = stage.is_fenced();
            assert_eq!([1, 1, 2, 2].map(fails), [true, again, true, again]);
        }
    }
}
