//! Answers the FUSE calls on open ordinary files: open, read, write, truncate, fsync, flush and release.
//!
//! Each open version of a file, an *instance*, has a [`Draft`]: the version that was opened, and what programs on this
//! node have written since. A typical file goes through these calls:
//!
//! 1. [`FileContent::open`] registers the handle. The first one loads the version from the *tree*, the replicated
//!    SQLite database of all ordinary files.
//! 2. [`FileContent::read`] and [`FileContent::write`] use only the draft. All changes go through `edit`.
//! 3. [`FileContent::flush`] (`close`) and [`FileContent::sync`] *publish* the draft: they commit it to a quorum as the
//!    file's next version.
//! 4. [`FileContent::release`] publishes what is left, and removes the handle.
//!
//! A draft that must not be published, for example because its program has lost a file lock, is *fenced*. Its calls
//! fail with EIO, which `leases.usable` checks. `check_grant` fails with EROFS in the directory of an application that
//! runs on another node.
//!
//! Content is addressed in *pieces* of 64 KiB. Those of large files lie in *blocks*, immutable files of up to 4 MiB,
//! which this node may first have to fetch from another one. So reads and writes are retried after such a fetch.
//!
//! A `thread` argument is the id of the program's thread that makes the call.

use std::collections::BTreeSet;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, select};

use super::context::Context;
use super::error::{FileError, Result};
use super::instance::{FileInstance, inode_of};
use super::open::{Change, Draft, DraftState, OpenFile, Opener, Origin, SplitAppend, Stage};
use super::open_files::InTree;
use super::process::can_write;
use super::publish::{Cause, Publisher};
use super::salvage::follow_packing;
use super::shared_memory;
use super::space::check_room;
use super::tables::{FileId, HOLE, PIECE_BYTES, PieceId, check_size};
use super::writeback::Writeback;
use litefs_py_base::procfs::process_and_parent;
use litefs_py_commit::file_api::Access;

/// The unit in which the kernel splits writes. Larger pages end at multiples of it, too.
const PAGE_BYTES: u64 = 4096;

/// The size of a SQLite database is a multiple of this.
const PAGE_BYTES_MIN: u64 = 512;

/// How long a `close` waits for `/proc`. A process that closes a file in `execve` holds locks that a reader there may
/// need.
const DESCRIPTORS_TIMEOUT: Duration = Duration::from_secs(1);

/// Stands for the thread of a call if the kernel does not name one.
const UNKNOWN_THREAD: u32 = 0;

/// How the offset of a write is determined.
#[derive(Debug, Clone, Copy)]
pub enum WriteMode {
    /// An ordinary write, at the offset that the kernel gives.
    AtOffset,
    /// The file was opened with `O_APPEND`. The number of the FUSE request identifies a write that the kernel resends
    /// after a restart of the daemon.
    Append(u64),
    /// The kernel writes back pages of a mapping of this handle.
    Mapped(u64),
}

/// Answers the calls on the handles of ordinary files.
pub struct FileContent {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    writeback: Arc<Writeback>,
}

impl FileContent {
    pub(crate) fn new(
        context: &Arc<Context>,
        publisher: &Arc<Publisher>,
        writeback: &Arc<Writeback>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            publisher: Arc::clone(publisher),
            writeback: Arc::clone(writeback),
        }
    }

    /// Whether a program that looked the name up again would get another instance: because the file was removed, the
    /// draft is fenced, or the tree has a newer version and the draft has no writes.
    pub fn is_superseded(&self, instance: FileInstance) -> Result<bool> {
        let Some(entry) = self.context.tree.named(instance.file)? else { return Ok(true) };
        Ok(self.context.open_files.get(instance).is_ok_and(|open| {
            let state = &open.draft.lock().state;
            state.stage.is_fenced()
                || (!state.is_unpublished() && state.entry.version < entry.version)
        }))
    }

    /// Registers a new handle of an instance. It fails with [`FileError::IsDatabase`] if the file has become a
    /// database, and with EROFS if the handle would write and this node may not write the file.
    pub fn open(
        &self,
        instance: FileInstance,
        handle: u64,
        access: Access,
        opener: Opener,
    ) -> Result<()> {
        let writes = access == Access::Write;
        if writes {
            self.context.tree.check_writable()?;
        }
        // The closure loads the tree's present version of the file, and checks that it may be opened.
        self.context.open_files.open(instance, handle, writes, opener, || {
            let Some((entry, pieces)) = self.context.tree.version(instance.file)? else {
                return Ok(None);
            };
            let path =
                (!entry.is_removed()).then(|| self.context.tree.path_of(&entry)).transpose()?;
            if let Some(path) = &path {
                if let Some(name) = self.context.tree.database_at(path)? {
                    return Err(FileError::IsDatabase(name));
                }
                if writes {
                    self.context.tree.check_grant(path)?;
                }
                // Another name of the file may lie in an application's directory.
                if writes && entry.hard_links > 0 {
                    self.context
                        .tree
                        .read(|tables| self.context.tree.check_grant_of(tables, entry.id))?;
                }
            }
            Ok(Some(InTree { entry, pieces, path }))
        })
    }

    /// Whether the kernel may omit the FLUSH at each `close` of a read-only handle of this file.
    ///
    /// For such a handle, a FLUSH only has to release the process's `fcntl` locks. So it is skipped if the file has no
    /// lock now, and no other node can write in its directory. If the program takes a lock after all, that ends only
    /// with the RELEASE, which the kernel sends after `close` has returned. A conflicting request then waits for that
    /// RELEASE, so that it does not find a closed file locked.
    ///
    /// `may_be_sqlite` says that the file was opened with flags like SQLite's.
    pub fn may_skip_flush(&self, file: FileId, may_be_sqlite: bool) -> bool {
        let Ok(Some((entry, _))) = self.context.tree.version(file) else { return false };
        // If the file becomes a database, this handle stays open. SQLite relies on `close` releasing its locks at once.
        let may_be_database = may_be_sqlite && entry.size.is_multiple_of(PAGE_BYTES_MIN);
        !may_be_database
            && self.context.tree.is_sole_writer(entry.parent)
            && !self.context.leases.held().has_lock(|locker, _| locker.file == file)
    }

    /// Reads from the draft. It returns fewer than `len` bytes only at the end of the file.
    pub async fn read(&self, instance: FileInstance, offset: u64, len: u32) -> Result<Vec<u8>> {
        let open = self.context.leases.usable(instance)?;
        let len = u64::from(len);
        let mut fetched = Vec::new();
        // The leader moves pieces into blocks in the background ("packing"), and the old pieces then expire. If one is
        // gone, the draft switches to the block, and the read is tried once more.
        let mut may_follow = true;
        // Bytes that were merged in from another node may be overwritten only after a program has read them, as it does
        // now.
        open.draft.lock().unread_changes.forget(&(offset..offset.saturating_add(len)));
        loop {
            let reads_blocks = open.draft.lock().reads_blocks(offset, len);
            let read = if reads_blocks {
                // The disk may take long, so read on another thread. The FUSE workers are needed for commits.
                let open = Arc::clone(&open);
                let tree = Arc::clone(&self.context.tree);
                self.context
                    .tree
                    .block_pool
                    .run(move || open.draft.lock().read(&tree, offset, len))
                    .await?
            } else {
                open.draft.lock().read(&self.context.tree, offset, len)
            };
            match read {
                Err(FileError::PieceGone) if std::mem::take(&mut may_follow) => {
                    let writer = open.writer.lock().await;
                    follow_packing(&self.context.tree, &writer, &open)?;
                }
                Err(error) => {
                    // This fetches the block if the error names a missing one, and returns any other error.
                    Box::pin(self.context.tree.fetch_missing(error, &mut fetched)).await?;
                }
                read => return read,
            }
        }
    }

    /// lseek(2): finds the next hole or the next data from `offset` on. The end of the file counts as a hole.
    pub async fn seek(&self, instance: FileInstance, offset: u64, wants_hole: bool) -> Result<u64> {
        let open = self.context.leases.usable(instance)?;
        let may_have_filled_holes = {
            let draft = open.draft.lock();
            draft.state.may_be_mapped() && draft.pieces.contains(&HOLE)
        };
        if may_have_filled_holes {
            // Only the kernel has what programs have just stored through a mapping. Dropping its cache writes that
            // back, so that a program like `cp` does not skip the new data as a hole.
            self.context.notifier.drop_cache(&open).await?;
        }
        let draft = open.draft.lock();
        let size = draft.state.entry.size;
        seek_in(&draft.pieces, size, offset, wants_hole).ok_or(FileError::Errno(libc::ENXIO))
    }

    /// Applies `edit` to the draft. It first slows a fast writer down, and repeats the edit after fetching a block.
    async fn edit(
        &self,
        instance: FileInstance,
        thread: u32,
        edit: impl Fn(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        let mut fetched = Vec::new();
        // A write that fails may leave bytes in the kernel's page cache, which the next open must then drop.
        let note_failure = |_: &FileError| open.cache.lock().has_failed_write = true;
        // Refuse a program that relies on shared memory which is in use on another node.
        let checked = shared_memory::check_write(&self.context, &open, thread).await;
        checked.inspect_err(note_failure)?;
        let writer = open.writer.lock().await;
        self.writeback.throttle(&writer, &open).await;
        // An edit reads all that it needs before it changes anything, so it can be repeated after a missing block was
        // fetched.
        while let Err(error) = self.try_edit(&open, thread, &edit) {
            let fetching = self.context.tree.fetch_missing(error, &mut fetched);
            fetching.await.inspect_err(note_failure)?;
        }
        Ok(())
    }

    /// Makes one attempt at an edit, if the thread still may write. It also notes the file locks under which the thread
    /// writes (the draft's `guards`), because the draft must not be published without them.
    fn try_edit(
        &self,
        open: &Arc<OpenFile>,
        thread: u32,
        edit: impl FnOnce(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        self.context.leases.usable(open.instance)?;
        let mut draft = open.draft.lock();
        // The file has become a database meanwhile, which has taken over its handles.
        if draft.state.handles.is_empty() {
            return Err(FileError::Errno(libc::ESTALE));
        }
        self.context.tree.check_grant(&draft.state.users.path)?;
        self.context.leases.held().note_guards(&mut draft, thread)?;
        // If the last append was half of a write(2), this edit ends the wait for the other half: see `write`.
        draft.split_append = None;
        draft.writers.insert(thread);
        // If the application's answers to its clients are held back until its writes are safe, they now wait for this
        // one too.
        self.context.tree.databases.cluster().add_draft_write(&draft.state.users.path);
        let done = edit(open, &mut draft);
        // If the draft is still unchanged, it depends on no lock.
        if draft.state.change == Change::None {
            draft.noted_locks = None;
            draft.state.edits.guards.clear();
        }
        done
    }

    /// Writes to the draft. No quorum has the bytes when this returns, unless the program syncs after each append.
    pub async fn write(
        &self,
        instance: FileInstance,
        offset: u64,
        bytes: &[u8],
        how: WriteMode,
        thread: u32,
    ) -> Result<()> {
        let tree = &*self.context.tree;
        tree.wait_for_throttle(bytes.len()).await;
        match how {
            WriteMode::AtOffset => {
                self.edit(instance, thread, |_, draft| draft.write(tree, offset, bytes)).await
            }
            WriteMode::Append(request) => {
                let append = |open: &Arc<OpenFile>, draft: &mut Draft| {
                    let landed_at = draft.append(tree, request, bytes)?;
                    // The kernel has expected another offset if it does not know yet what other nodes have appended.
                    // Its cached pages are then wrong, and have to be invalidated.
                    if landed_at != offset {
                        let replaced_draft = None;
                        self.context.notifier.changed_beneath_kernel(open, draft, replaced_draft);
                    }
                    // The kernel splits a write(2) that begins within an uncached page at the end of that page
                    // (`fuse_fill_write_pages`). So if this request begins within a page and ends at a page boundary, a
                    // second one may follow. `split_append` keeps the draft from being published in between.
                    let offset_in_page = offset % PAGE_BYTES;
                    let may_continue = offset_in_page > 0
                        && (offset + bytes.len() as u64).is_multiple_of(PAGE_BYTES);
                    draft.split_append =
                        may_continue.then(|| SplitAppend { thread, at: Instant::now() });
                    Ok(())
                };
                self.edit(instance, thread, append).await?;
                self.publish_before_sync(&self.context.open_files.get(instance)?, thread).await;
                Ok(())
            }
            WriteMode::Mapped(handle) => {
                // No program's thread makes this request, so it counts as a write of the process that opened the
                // handle.
                let opener = self
                    .context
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
                    // The kernel sends whole pages, and only the bytes that a program has changed are written. To find
                    // those, the pages are also compared with the `earlier` drafts from which the kernel may have read
                    // them.
                    let first_changed =
                        draft.write_mapped(tree, offset, bytes, &open.cache.lock().earlier)?;
                    // A store through a mapping may show that the file is used as shared memory.
                    first_changed
                        .map_or(Ok(()), |byte| shared_memory::note_store(tree, draft, byte))
                };
                self.edit(instance, opener.map_or(UNKNOWN_THREAD, |opener| opener.pid), write).await
            }
        }
    }

    /// Publishes an append at once, if the program is in the habit of calling `fsync` after each one, which
    /// [`Self::sync`] detects. The program would wait for that commit in its `fsync` anyway. This way, the bytes are
    /// safe even if the machine is lost between the two calls.
    async fn publish_before_sync(&self, open: &Arc<OpenFile>, thread: u32) {
        let is_sync_expected = {
            let mut habit = open.appends.lock();
            habit.since_sync += 1;
            habit.syncs_each && habit.since_sync == 1
        };
        // Not in the middle of a write(2), and not if an earlier attempt to publish has failed ("overdue").
        let is_ready =
            |draft: &Draft| draft.split_append.is_none() && !draft.state.stage.is_overdue();
        if is_sync_expected && is_ready(&open.draft.lock()) {
            // The `fsync` reports a failure.
            let _ = self.publisher.publish(open, Cause::Call(thread)).await;
        }
    }

    /// Empties the file for `O_TRUNC`.
    pub async fn empty(&self, instance: FileInstance, thread: u32) -> Result<()> {
        self.edit(instance, thread, |_, draft| {
            draft.truncate(&self.context.tree, 0, Change::Emptied)
        })
        .await
    }

    pub async fn truncate(&self, instance: FileInstance, size: u64, thread: u32) -> Result<()> {
        self.edit(instance, thread, |_, draft| {
            draft.truncate(&self.context.tree, size, Change::Rewritten)
        })
        .await
    }

    /// fallocate(2). It reserves no space, but fails if this node has none. With `zeroes` it discards what the range
    /// holds, and with `grows` it extends the file to the end of the range.
    pub async fn allocate(
        &self,
        instance: FileInstance,
        range: Range<u64>,
        zeroes: bool,
        grows: bool,
        thread: u32,
    ) -> Result<()> {
        let allocate = |_: &Arc<OpenFile>, draft: &mut Draft| {
            if grows && range.end > draft.state.entry.size {
                check_size(range.end)?;
                check_room(
                    &self.context.tree.directory,
                    range.end - range.start.max(draft.state.entry.size),
                )?;
                draft.truncate(&self.context.tree, range.end, Change::Rewritten)?;
            }
            if zeroes { draft.punch_hole(&self.context.tree, range.clone()) } else { Ok(()) }
        };
        self.edit(instance, thread, allocate).await
    }

    /// fsync(2). It publishes the draft, and also waits for the earlier changes of the file's application that no
    /// quorum has yet.
    pub async fn sync(&self, instance: FileInstance, thread: u32) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        // Exactly one append since the last `fsync` suggests that the program syncs each of them.
        {
            let mut habit = open.appends.lock();
            habit.syncs_each = std::mem::take(&mut habit.since_sync) == 1;
        }
        let published = self.publisher.publish(&open, Cause::Sync(thread)).await;
        // Lost writes count as reported even if publishing has failed, whose error comes first.
        published.and(report_lost_writes(&open, |state| handles_of(state, thread)))?;
        // Wait for the earlier changes of the application that owns this path. The file may have been moved since it
        // was opened, so the path of that time is only the fallback.
        let path_when_opened = || open.draft.lock().state.users.path.clone();
        self.context
            .committer
            .commit_before(
                &self.context.tree.path(instance.file).unwrap_or_else(|_| path_when_opened()),
            )
            .await?;
        // The draft may have been fenced during these waits.
        self.context.leases.usable(instance).map(drop)
    }

    /// Handles the `close` of one descriptor, which publishes the draft if the handle can write.
    pub async fn flush(&self, instance: FileInstance, handle: u64, thread: u32) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        let writes = open.draft.lock().state.handles.get(&handle) == Some(&true);
        if !writes || self.awaits_content(&open, handle, thread).await {
            return Ok(());
        }
        let published = self.publisher.publish(&open, Cause::Call(thread)).await;
        // After a temporary error, such as a missing quorum, the call would have to wait for the cluster.
        let must_wait = published.as_ref().is_err_and(FileError::is_temporary);
        if must_wait && self.is_left_to_writers(&open, thread).await {
            return Ok(());
        }
        published.and(report_lost_writes(&open, |_| vec![handle]))
    }

    /// Whether only other processes have changed the draft, and each of them still has the file open for writing. The
    /// closing process then need not wait for a quorum. An example is a new child that closes its parent's log.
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
                .all(|writer| writer != closer && writer.is_some_and(|pid| can_write(pid, inode)))
        })
        .await
    }

    /// Runs a `question` that reads `/proc` on another thread. Returns false if it does not finish in time.
    async fn ask_proc(&self, question: impl FnOnce() -> bool + Send + 'static) -> bool {
        let answer = pin!(self.context.tree.block_pool.run(question));
        let timeout = pin!(self.context.tree.sleep(DESCRIPTORS_TIMEOUT));
        matches!(select(answer, timeout).await, Either::Left((Ok(true), _)))
    }

    /// Whether this `close` should not publish, because the file was only emptied and its content is still to come.
    ///
    /// For `command > file`, a shell opens the file with `O_TRUNC`, duplicates the descriptor and closes the original.
    /// To publish then would show an empty file to the other nodes. So this looks in `/proc` for another descriptor of
    /// the handle. The one that is being closed is not listed there, because the kernel removes it before the FLUSH
    /// (`close`, fs/open.c).
    async fn awaits_content(&self, open: &OpenFile, handle: u64, thread: u32) -> bool {
        let opener = {
            let state = &open.draft.lock().state;
            // `Tree` means that the file's name is committed already, and `Live` that nothing has gone wrong with the
            // draft.
            let is_emptied = state.change == Change::Emptied
                && state.origin == Origin::Tree
                && state.stage == Stage::Live;
            match state.users.openers.get(&handle) {
                Some(opener) if is_emptied => opener.pid,
                _ => return false,
            }
        };
        // `/proc` does not say to which handle a descriptor belongs, so its answer counts only if no other handle can
        // write.
        let has_other_writer =
            self.context.open_files.of_file(open.instance.file).iter().any(|open| {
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

    /// Handles the last close of a handle. The last writer publishes once more, because what a program stored through a
    /// mapping may have arrived after its last flush.
    pub async fn release(&self, instance: FileInstance, handle: u64) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        let is_last_writer = {
            let handles = &open.draft.lock().state.handles;
            handles.get(&handle) == Some(&true)
                && handles.iter().all(|(other, writes)| *other == handle || !writes)
        };
        let published = if is_last_writer {
            self.publisher.publish(&open, Cause::Call(UNKNOWN_THREAD)).await
        } else {
            Ok(())
        };
        {
            let mut draft = open.draft.lock();
            draft.state.handles.remove(&handle).ok_or(FileError::Errno(libc::ESTALE))?;
            draft.state.users.openers.remove(&handle);
            draft.state.users.unreported_handles.remove(&handle);
            draft.save_best_effort();
        }
        self.context.open_files.close_if_unused(instance);
        published
    }
}

/// Returns the offset of the next hole or the next data from `offset` on, or `None` if there is none.
fn seek_in(pieces: &[PieceId], size: u64, offset: u64, wants_hole: bool) -> Option<u64> {
    if offset >= size {
        return None;
    }
    let mut rest = pieces.iter().enumerate().skip((offset / PIECE_BYTES) as usize);
    rest.find(|(_, id)| (**id == HOLE) == wants_hole)
        .map(|(index, _)| offset.max(index as u64 * PIECE_BYTES))
        .or(wants_hole.then_some(size))
}

/// Returns the handles that this thread's process has opened. If there are none, it may be using any, so all count.
fn handles_of(state: &DraftState, thread: u32) -> Vec<u64> {
    let process = process_and_parent(thread).map(|(process, _)| process);
    let is_own = |handle: &u64| state.users.openers.get(handle).map(|opener| opener.pid) == process;
    let (own, others): (Vec<_>, Vec<_>) = state.handles.keys().copied().partition(is_own);
    if own.is_empty() { others } else { own }
}

/// Fails with EIO if writes through one of the caller's `handles` went to `lost+found` instead of into the file, as
/// after a conflict with another node. `unreported_handles` are the handles that have not been told of such a loss yet.
///
/// As on a local disk, the next `close` or `fsync` of each handle reports that once. A fenced draft always reports it.
fn report_lost_writes(
    open: &OpenFile,
    handles: impl FnOnce(&DraftState) -> Vec<u64>,
) -> Result<()> {
    let mut draft = open.draft.lock();
    if draft.state.users.unreported_handles.is_empty() {
        return Ok(());
    }
    let handles = handles(&draft.state);
    if !handles.iter().any(|handle| draft.state.users.unreported_handles.contains(handle)) {
        return Ok(());
    }
    if !draft.state.stage.is_fenced() {
        draft.state.users.unreported_handles.retain(|handle| !handles.contains(handle));
        draft.save_best_effort();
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
