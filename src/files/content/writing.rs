//! Answers the FUSE calls that change an open ordinary file: write, truncate and fallocate.
//!
//! [`FileContent`] serves the open files of this node. An `instance` identifies one of them, an [`OpenFile`] that all
//! its handles share, and `thread` is the id of the program's thread that makes the call. The `tree` is the replicated
//! database that stores all ordinary files.
//!
//! The calls change only the file's *draft*, the opened version plus this node's writes. No quorum has the change until
//! the draft is *published* (committed as the next version), usually by `close` or `fsync`.
//!
//! Each call describes its change as a closure, and passes it to [`FileContent::edit`], which takes these steps:
//!
//! 1. It takes the file's `writer` lock, and waits if the program writes faster than the draft is uploaded.
//! 2. [`FileContent::try_edit`] checks that the program may still write the file, and runs the closure.
//! 3. The closure may need old content from a *block*, a 4 MiB part of a large file that this node may lack. The block
//!    is then fetched, and step 2 is repeated.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::{FileContent, UNKNOWN_THREAD};
use crate::error::{FileError, Result};
use crate::instance::FileInstance;
use crate::open::{Change, Draft, OpenFile, SplitAppend};
use crate::publish::Cause;
use crate::shared_memory;
use crate::space::check_room;
use crate::tables::check_size;

/// The unit in which the kernel splits writes. Larger pages end at multiples of it, too.
const KERNEL_PAGE_BYTES: u64 = 4096;

/// How the offset of a write is determined.
#[derive(Debug, Clone, Copy)]
pub enum WriteMode {
    /// An ordinary write, at the offset that the kernel gives.
    AtOffset,
    /// The file was opened with `O_APPEND`. The number of the FUSE request identifies a write that the kernel resends
    /// after a restart of the daemon.
    Append { request: u64 },
    /// The kernel writes back pages of a memory mapping of this handle.
    Mapped { handle: u64 },
}

/// Whether an append of `len` bytes may be only the first half of a write(2). The kernel splits a write(2) that begins
/// within an uncached page at the end of that page (`fuse_fill_write_pages`).
fn may_be_split(offset: u64, len: usize) -> bool {
    !offset.is_multiple_of(KERNEL_PAGE_BYTES)
        && (offset + len as u64).is_multiple_of(KERNEL_PAGE_BYTES)
}

impl FileContent {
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
        // This waits only while old content, which is deleted with a delay, threatens to fill a disk.
        tree.wait_for_throttle(bytes.len()).await;
        match how {
            WriteMode::AtOffset => {
                self.edit(instance, thread, |_, draft| draft.write(tree, offset, bytes)).await
            }
            WriteMode::Append { request } => {
                self.append(instance, offset, bytes, request, thread).await
            }
            WriteMode::Mapped { handle } => {
                self.write_mapped(instance, offset, bytes, handle).await
            }
        }
    }

    /// Appends to the draft. `offset` is where the kernel believes the file to end.
    async fn append(
        &self,
        instance: FileInstance,
        offset: u64,
        bytes: &[u8],
        request: u64,
        thread: u32,
    ) -> Result<()> {
        let tree = &*self.context.tree;
        let append = |open: &Arc<OpenFile>, draft: &mut Draft| {
            let landed_at = draft.append(tree, request, bytes)?;
            // The kernel has expected another offset if it does not know yet what other nodes have appended.
            // Its cached pages are then wrong, and have to be invalidated.
            if landed_at != offset {
                let replaced_draft = None;
                self.context.notifier.changed_beneath_kernel(open, draft, replaced_draft);
            }
            // If a second half may follow, `split_append` delays publishing, so that both halves are committed
            // together.
            draft.split_append = may_be_split(offset, bytes.len())
                .then(|| SplitAppend { thread, at: Instant::now() });
            Ok(())
        };
        self.edit(instance, thread, append).await?;
        self.publish_before_sync(&self.context.open_files.get(instance)?, thread).await;
        Ok(())
    }

    /// Publishes an append at once, if the program is in the habit of calling `fsync` after each one, which
    /// [`Self::sync`] detects. The program would wait for that commit in its `fsync` anyway. This way, the bytes are
    /// safe even if the machine is lost between the two calls.
    async fn publish_before_sync(&self, open: &Arc<OpenFile>, thread: u32) {
        let is_sync_expected = open.appends.lock().note_append();
        // Do not publish in the middle of a write(2), or if an earlier attempt has failed and left the draft "overdue".
        let is_ready =
            |draft: &Draft| draft.split_append.is_none() && !draft.state.stage.is_overdue();
        if is_sync_expected && is_ready(&open.draft.lock()) {
            // The `fsync` reports a failure.
            let _ = self.publisher.publish(open, Cause::Call(thread)).await;
        }
    }

    /// Writes the pages that the kernel writes back from a memory mapping of `handle`.
    async fn write_mapped(
        &self,
        instance: FileInstance,
        offset: u64,
        bytes: &[u8],
        handle: u64,
    ) -> Result<()> {
        let tree = &*self.context.tree;
        // No program's thread makes this request, so it counts as a write of the process that opened the handle.
        let opener_pid =
            self.context.open_files.get(instance)?.draft.lock().state.opener_pid(handle);
        let write = |open: &Arc<OpenFile>, draft: &mut Draft| {
            // The kernel sends whole pages, but only the bytes that a program has changed may be written. They are
            // found by a comparison with the draft. A merge with another node's version replaces the draft, and a page
            // may stem from before that. So it is also compared with the replaced drafts (`superseded_drafts`).
            let first_changed =
                draft.write_mapped(tree, offset, bytes, &open.cache.lock().superseded_drafts)?;
            // The program may be using the mapping as shared memory, which cannot work between machines. If a program
            // on another node does the same with this file, the draft is never published.
            first_changed.map_or(Ok(()), |byte| shared_memory::note_store(tree, draft, byte))
        };
        self.edit(instance, opener_pid.unwrap_or(UNKNOWN_THREAD), write).await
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
            draft.truncate(&self.context.tree, size, Change::Other)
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
                draft.truncate(&self.context.tree, range.end, Change::Other)?;
            }
            if zeroes { draft.punch_hole(&self.context.tree, range.clone()) } else { Ok(()) }
        };
        self.edit(instance, thread, allocate).await
    }

    /// Applies `change` to the draft. It first slows a fast writer down, and repeats the edit after fetching a block.
    async fn edit(
        &self,
        instance: FileInstance,
        thread: u32,
        change: impl Fn(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        let mut fetched = Vec::new();
        // A write that fails may leave bytes in the kernel's page cache, which the next open must then drop.
        let note_failure = |_: &FileError| open.cache.lock().has_failed_write = true;
        // Refuse a program that relies on shared memory which is in use on another node.
        let checked = shared_memory::check_write(&self.context, &open, thread).await;
        checked.inspect_err(note_failure)?;
        let writer_guard = open.writer.lock().await;
        self.writeback.let_upload_catch_up(&writer_guard, &open).await;
        // An edit reads all that it needs before it changes anything, so it can be repeated after a missing block was
        // fetched.
        while let Err(error) = self.try_edit(&open, thread, &change) {
            let fetching = self.context.tree.fetch_block_or_fail(error, &mut fetched);
            fetching.await.inspect_err(note_failure)?;
        }
        Ok(())
    }

    /// Makes one attempt at an edit.
    fn try_edit(
        &self,
        open: &Arc<OpenFile>,
        thread: u32,
        change: impl FnOnce(&Arc<OpenFile>, &mut Draft) -> Result<()>,
    ) -> Result<()> {
        // A draft is *fenced* if it must never be published, as after its program has lost a file lock. It then takes
        // no more writes either.
        self.context.leases.check_not_fenced(open.instance)?;
        let mut draft = open.draft.lock();
        self.begin_edit(&mut draft, thread)?;
        let result = change(open, &mut draft);
        // A draft without any change does not depend on the locks that `begin_edit` has noted.
        draft.forget_locks_if_unchanged();
        result
    }

    /// Fails if this node may not write the file any more, and otherwise notes that the thread is changing the draft.
    fn begin_edit(&self, draft: &mut Draft, thread: u32) -> Result<()> {
        // The file has become a database meanwhile, which has taken over its handles.
        if draft.state.handles.is_empty() {
            return Err(FileError::Errno(libc::ESTALE));
        }
        // In an application's directory, only the node that runs the application may write.
        self.context.tree.check_path_writable(&draft.state.handle_details.path)?;
        // Note the file locks that the thread holds now. If it loses one of them, the draft must not be published.
        self.context.leases.local_locks().note_locks_in_force(draft, thread)?;
        // If the last append was half of a write(2), this edit ends the wait for the other half.
        draft.split_append = None;
        draft.writers.insert(thread);
        // The node may delay an application's answers to its clients until a quorum has the application's writes. This
        // call adds the present edit to the writes that such an answer waits for.
        self.context.tree.databases.cluster().add_draft_write(&draft.state.handle_details.path);
        Ok(())
    }
}
