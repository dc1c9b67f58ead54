//! Answers the requests about the content and the attributes of one file or directory.
//!
//! The handlers are methods of [`Call`], which is one FUSE `request` with the state that it needs. They translate the
//! request into calls on `self.tree` (`files` for short), the replicated store of directories and ordinary files. Its
//! part `content` reads and writes, `attributes` has the metadata, and `cache` decides what the kernel may cache. The
//! module `routing` picks a handler, and replies with the [`Answer`]. Most requests come to [`Call::on_content`], but
//! GETATTR and READ have handlers of their own. SQLite databases are served by other handlers.
//!
//! Each version of a file that is open on this node is a [`FileInstance`], and has its own inode in the kernel. So a
//! program keeps reading its version when another node replaces the content.
//!
//! A write first stays on this node. It is *published*, which means committed to a quorum, when the file is closed or
//! synced, or after a short time. Before a change returns to its program, its node *announces* it to the other nodes.
//! A handler that reads attributes first waits until this node has applied the announced changes (`await_announced`).
//! So a program never sees the old state after the change has returned on another node.

use rustix::fs::FallocateFlags;

use super::call::{Answer, Call, Result, errno};
use super::opening::Attempt;
use crate::nodes::attributes::entry_attributes;
use crate::nodes::inodes::kernel_inode_of;
use crate::process;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    EntryRequest, FileInstance, NewAttributes, Opener, ROOT, Subject, WriteMode,
};
use litefs_py_fuse::{Attributes, FileHandle, LockOwner, Operation};

impl Call<'_> {
    /// Whether the request has come through the instance's own inode.
    ///
    /// If an SQLite database has been turned into an ordinary file, the kernel goes on using the database's inode.
    /// `tree.cache` tracks only what is cached under the instance's own inode. So an answer for the database's inode
    /// must not let the kernel cache anything.
    fn uses_own_inode(&self, instance: FileInstance) -> bool {
        self.request.node == kernel_inode_of(instance)
    }

    /// Handles the requests about an open file for which `routing` has no handler of its own.
    pub async fn on_content(&self, instance: FileInstance) -> Result<Answer> {
        let files = self.tree;
        let thread = self.request.thread;
        let done = |()| Answer::Done;
        match self.request.operation {
            Operation::SetAttributes(wanted) => self.set_attributes(instance, wanted).await,
            Operation::Open { flags } => {
                // After ESTALE, the kernel looks the name up again and repeats the open, but only once. The thread that
                // got that error is marked, so that its second attempt is recognised.
                let attempt = if self.take_retry_mark() { Attempt::Last } else { Attempt::First };
                let handle = self.open_instance(instance, flags, attempt).await?;
                let keeps_cache =
                    files.cache.keeps_cache(instance) && self.uses_own_inode(instance);
                Ok(Answer::Opened { handle, keeps_cache })
            }
            Operation::Write { handle, offset, data, flags, is_mapped, clears_set_id, .. } => {
                if clears_set_id {
                    self.clear_set_id(instance).await?;
                }
                let mode = if is_mapped {
                    WriteMode::Mapped { handle: handle.0 }
                } else if flags.appends() {
                    // The kernel resends an unanswered request after a restart of the daemon. The request's number
                    // keeps it from appending twice.
                    WriteMode::Append { request: self.request.number() }
                } else {
                    WriteMode::AtOffset
                };
                files.content.write(instance, offset, data, mode, thread).await?;
                Ok(Answer::Written(data.len() as u32))
            }
            Operation::Allocate { offset, len, mode } => {
                self.allocate(instance, offset, len, mode).await.map(done)
            }
            Operation::Seek { offset, wants_hole } => {
                files.content.seek(instance, offset, wants_hole).await.map(Answer::Offset)
            }
            // `until_decided` repeats the call for as long as there is no quorum. Failing instead would mislead the
            // program, because the node keeps the writes and publishes them when the quorum is back.
            Operation::Sync { .. } => {
                files.until_decided(|| files.content.sync(instance, thread)).await.map(done)
            }
            // The sync of a directory is not repeated, because the kernel keeps the directory locked meanwhile
            // (`fuse_dir_fsync`, fs/fuse/dir.c). Failing is harmless here: the call has no change of its own that could
            // still be committed after the error.
            Operation::SyncDirectory => files.names.sync_directory(instance.file).await.map(done),
            Operation::SyncAll => self.sync_all().await.map(done),
            Operation::Flush { handle, owner } => {
                self.flush(instance, handle, owner).await.map(done)
            }
            Operation::Release { handle, .. } => self.release(instance, handle).await.map(done),
            Operation::GetLock(lock) => self.get_lock(instance.file, &lock).await,
            Operation::SetLock(lock) => self.lock_file(instance, &lock).await,
            // The handlers for databases also answer STATFS, and refuse the requests that the mount does not support.
            _ => Ok(Answer::PassToDatabase),
        }
    }

    /// Handles FLUSH, which the kernel sends for each `close`. The owner's locks end even if publishing fails.
    async fn flush(
        &self,
        instance: FileInstance,
        handle: FileHandle,
        owner: LockOwner,
    ) -> Result<()> {
        let files = self.tree;
        let thread = self.request.thread;
        let flush = || files.content.flush(instance, handle.0, thread);
        // A `close` cannot be repeated, so many programs take EINTR for a success (close(2), PEP 475). An interrupted
        // wait is therefore reported as EIO.
        let flushed = match files.until_decided(flush).await {
            Err(error) if error.errno() == libc::EINTR => errno(libc::EIO),
            flushed => flushed,
        };
        let unlocked = self.unlock_owner(instance.file, owner).await;
        flushed.and(unlocked)
    }

    /// Handles RELEASE, the last close of a handle. The handle's locks end even if that fails.
    async fn release(&self, instance: FileInstance, handle: FileHandle) -> Result<()> {
        self.note_open_finished(instance);
        // If `execve` has opened this handle, the file is no longer being executed through it.
        self.context.running_programs.lock().remove(&handle.0);
        let released = self.tree.content.release(instance, handle.0).await;
        let unlocked = self.unlock_handle(handle).await;
        released.and(unlocked)
    }

    /// Answers SYNCFS. The daemon itself calls `syncfs` every second while a file is mapped, only to make the kernel
    /// write the changed pages back. Those calls succeed at once.
    async fn sync_all(&self) -> Result<()> {
        let thread = self.request.thread;
        let connection = self.context.connection.upgrade();
        if connection
            .is_some_and(|connection| connection.is_own_process(process::of_thread(thread)))
        {
            return Ok(());
        }
        self.tree.syncer.sync_all(thread).await
    }

    /// Answers GETATTR.
    pub async fn get_attributes(&self, instance: FileInstance) -> Result<Answer> {
        self.tree.await_announced(Subject::Entry(instance.file)).await;
        // The root directory has a fixed cache time, which `routing` adds.
        if instance.file == ROOT || !self.uses_own_inode(instance) {
            return self.attributes(instance).map(Answer::Attributes);
        }
        // The revision is read before the `stat`, so that `allow_caching` notices if the tree changes in between.
        let revision = self.tree.revision();
        let stat = self.tree.attributes.stat(instance)?;
        let times = self.tree.cache.allow_caching(
            instance,
            &stat.entry,
            revision,
            EntryRequest::Attributes,
        );
        Ok(Answer::CachedAttributes(entry_attributes(instance, &stat), times.attributes))
    }

    pub async fn read(&self, instance: FileInstance, offset: u64, len: u32) -> Result<Answer> {
        self.note_open_finished(instance);
        self.tree.content.read(instance, offset, len).await.map(Answer::Data)
    }

    /// Records that the kernel has finished opening the instance, which a READ or a RELEASE proves. The kernel drops
    /// outdated pages only at the end of an open, so only from now on may a further open keep the cached pages.
    fn note_open_finished(&self, instance: FileInstance) {
        if self.uses_own_inode(instance) {
            self.tree.cache.note_open_has_finished(instance);
        }
    }

    /// Clears the set-user-ID and set-group-ID bits, as the kernel would without `FUSE_HANDLE_KILLPRIV_V2`
    /// (`setattr_should_drop_suidgid`).
    pub async fn clear_set_id(&self, instance: FileInstance) -> Result<()> {
        let mode = self.tree.attributes.mode(instance)?;
        // Without the group's execute bit, the set-group-ID bit gives no privilege, and stays.
        let group_bit = if mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
        let cleared_mode = mode & !(libc::S_ISUID | group_bit);
        if cleared_mode == mode {
            return Ok(());
        }
        let new = NewAttributes { mode: Some(cleared_mode), ..NewAttributes::default() };
        self.tree.attributes.set_attributes(instance, new).await?;
        self.tree.notifier.drop_attributes(instance);
        Ok(())
    }

    /// Handles fallocate(2).
    async fn allocate(
        &self,
        instance: FileInstance,
        offset: u64,
        len: u64,
        mode: u32,
    ) -> Result<()> {
        let mode = FallocateFlags::from_bits_retain(mode);
        let zeroing = FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
        if !(zeroing | FallocateFlags::KEEP_SIZE).contains(mode) {
            return errno(libc::EOPNOTSUPP);
        }
        if self.request.uid != 0 {
            self.clear_set_id(instance).await?;
        }
        let range = offset..offset.saturating_add(len);
        let grows = !mode.contains(FallocateFlags::KEEP_SIZE);
        self.tree
            .content
            .allocate(instance, range, mode.intersects(zeroing), grows, self.request.thread)
            .await
    }

    /// Answers SETATTR: first a new size, and then the mode, the owner and the modification time.
    async fn set_attributes(&self, instance: FileInstance, wanted: Attributes) -> Result<Answer> {
        let files = self.tree;
        let thread = self.request.thread;
        if wanted.clears_set_id {
            self.clear_set_id(instance).await?;
        }
        match (wanted.size, wanted.handle) {
            // This is ftruncate(2).
            (Some(size), Some(_)) => files.content.truncate(instance, size, thread).await?,
            // This is truncate(2), so no close follows that would publish the change. Open, truncate, sync and close
            // the file here, as a program would. `catch_up_with` and `refresh` make sure that it is the newest version.
            (Some(size), None) => {
                let handle = self.new_handle().0;
                files.catch_up_with(instance.file).await;
                files.content.open(instance, handle, Access::Write, Opener::default())?;
                let truncate = async {
                    files.publisher.refresh(instance).await?;
                    files.content.truncate(instance, size, thread).await?;
                    files.until_decided(|| files.content.sync(instance, thread)).await
                };
                let truncated = truncate.await;
                let released = files.content.release(instance, handle).await;
                truncated.and(released)?;
            }
            (None, _) => {}
        }
        let Attributes { mode, owner: uid, group: gid, mtime_ns, .. } = wanted;
        files
            .attributes
            .set_attributes(instance, NewAttributes { mode, uid, gid, mtime_ns })
            .await?;
        self.attributes(instance).map(Answer::Attributes)
    }
}
