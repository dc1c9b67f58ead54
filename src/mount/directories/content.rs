//! Answers the requests about the content, the attributes and the extended attributes of one file or directory.
//!
//! The module `routing` calls these handlers for an entry of the *tree*, the replicated store of directories and
//! ordinary files (`self.tree`). Each version of a file that is open on this node is a [`FileInstance`], and has its
//! own inode in the kernel. So a program keeps reading its version when another node replaces the content.
//!
//! A write first stays on this node. It is *published*, which means committed to a quorum, when the file is closed or
//! synced, or after a short time. Before a change returns to its program, its node *announces* it to the other nodes.
//! A handler that reads attributes first waits until this node has applied the announced changes (`await_announced`).
//! So a program never sees the old state after the change has returned on another node.

use std::os::unix::ffi::OsStrExt;

use rustix::fs::{FallocateFlags, XattrFlags};

use super::call::{Answer, Call, Result, errno};
use crate::nodes::attributes::entry_attributes;
use crate::nodes::inodes::kernel_inode_of;
use crate::open::is_like_sqlite;
use crate::process;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    EntryRequest, FileId, FileInstance, NewAttributes, Opener, ROOT, Subject, WriteMode,
    is_stored_xattr,
};
use litefs_py_fuse::{Attributes, FileHandle, OpenFlags, Operation};

/// Which attempt of an `open` a request is. After ESTALE the kernel looks the name up again and retries, but only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    First,
    Last,
}

impl Call<'_> {
    /// Whether the request has come through the instance's own inode. It has not if the file used to be a database,
    /// because the kernel then keeps using the database's inode. The tree tracks the kernel's cache only for the
    /// instance's own inode, so nothing may stay cached under the other one.
    fn uses_own_inode(&self, instance: FileInstance) -> bool {
        self.request.node == kernel_inode_of(instance)
    }

    /// Handles the requests about an open file for which `routing` has no handler of its own.
    pub async fn on_content(&self, instance: FileInstance) -> Result<Answer> {
        let files = self.tree;
        let thread = self.request.thread;
        // An arm either returns its own answer, or yields a `Result<()>` that is answered with an empty reply.
        let outcome = match self.request.operation {
            Operation::SetAttributes(wanted) => return self.set_attributes(instance, wanted).await,
            Operation::Open { flags } => {
                let attempt = if self.take_retry_mark() { Attempt::Last } else { Attempt::First };
                let handle = self.open_instance(instance, flags, attempt).await?;
                let keeps_cache =
                    files.cache.keeps_cache(instance) && self.uses_own_inode(instance);
                return Ok(Answer::Opened { handle, keeps_cache });
            }
            Operation::Write { handle, offset, data, flags, is_mapped, clears_set_id, .. } => {
                if clears_set_id {
                    self.clear_set_id(instance).await?;
                }
                let mode = if is_mapped {
                    WriteMode::Mapped { handle: handle.0 }
                } else if flags.appends() {
                    // By its number, an append that the kernel resends after a restart is not made twice.
                    WriteMode::Append { request: self.request.number() }
                } else {
                    WriteMode::AtOffset
                };
                files.content.write(instance, offset, data, mode, thread).await?;
                return Ok(Answer::Written(data.len() as u32));
            }
            Operation::Allocate { offset, len, mode } => {
                self.allocate(instance, offset, len, mode).await
            }
            Operation::Seek { offset, wants_hole } => {
                return files.content.seek(instance, offset, wants_hole).await.map(Answer::Offset);
            }
            // `until_decided` repeats the call for as long as there is no quorum. Failing instead would mislead the
            // program, because the node keeps the writes and publishes them when the quorum is back.
            Operation::Sync { .. } => {
                files.until_decided(|| files.content.sync(instance, thread)).await
            }
            // The sync of a directory is not repeated, because the kernel keeps the directory locked meanwhile
            // (`fuse_dir_fsync`, fs/fuse/dir.c). Failing is harmless here: the call has no change of its own that could
            // still be committed after the error.
            Operation::SyncDirectory => files.names.sync_directory(instance.file).await,
            Operation::SyncAll => self.sync_all().await,
            Operation::Flush { handle, owner } => {
                let flush = || files.content.flush(instance, handle.0, thread);
                // A `close` cannot be repeated, so many programs take EINTR for a success (close(2), PEP 475).
                let flushed = match files.until_decided(flush).await {
                    Err(error) if error.errno() == libc::EINTR => errno(libc::EIO),
                    flushed => flushed,
                };
                // A close ends the locks even if it fails. The same holds for RELEASE.
                let unlocked = self.unlock_owner(instance.file, owner).await;
                flushed.and(unlocked)
            }
            Operation::Release { handle, .. } => {
                self.note_open_finished(instance);
                self.context.running_programs.lock().remove(&handle.0);
                let released = files.content.release(instance, handle.0).await;
                let unlocked = self.unlock_handle(handle).await;
                released.and(unlocked)
            }
            Operation::GetLock(lock) => return self.get_lock(instance.file, &lock).await,
            Operation::SetLock(lock) => return self.lock_file(instance, &lock).await,
            // The handlers for databases also answer STATFS, and refuse the requests that the mount does not support.
            _ => return Ok(Answer::PassToDatabase),
        };
        outcome.map(|()| Answer::Done)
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
        // The tree's revision is read first, so that `allow_caching` notices a change during the `stat`.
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

    /// Opens a file and returns the new handle. On the first attempt it may fail with ESTALE, so that the kernel looks
    /// the name up again and finds a newer version.
    pub async fn open_instance(
        &self,
        instance: FileInstance,
        flags: OpenFlags,
        attempt: Attempt,
    ) -> Result<FileHandle> {
        let files = self.tree;
        let changes_file = flags.writes() || flags.truncates();
        // A program that is being executed must not be truncated. With `O_RDONLY | O_TRUNC`, the kernel would refuse that
        // only after the file is empty (`handle_truncate`, fs/namei.c).
        let programs = &self.context.running_programs;
        let truncates_read_only = flags.truncates() && !flags.writes();
        if truncates_read_only && programs.lock().values().any(|program| *program == instance) {
            return errno(libc::ETXTBSY);
        }

        let (handle, opener) = self.choose_handle(instance, flags);

        // A writer has to start from the newest version, or it would undo another node's changes. So wait until this
        // node has applied all earlier commits. Appends and `O_TRUNC` do not depend on what the file holds.
        let needs_newest = flags.writes() && !flags.truncates() && !flags.appends();
        if needs_newest {
            files.catch_up_with(instance.file).await;
        }
        // If a lookup would by now give a newer instance, make the kernel repeat it. That is checked for each writer,
        // and for a reader if the kernel may have used an outdated cached name, as on a node that is catching up.
        // Otherwise a program could read a database row that refers to a new version of a file, and then get the old.
        let may_be_outdated = flags.writes() || files.cache.has_older_name_cached(instance.file);
        if may_be_outdated && attempt == Attempt::First && files.content.is_superseded(instance)? {
            return self.retry_open();
        }

        files.content.open(instance, handle.0, Access::writing_if(changes_file), opener)?;
        if needs_newest {
            // Bring the open instance up to the newest version. An error is ignored: without a quorum, the program gets
            // the version that this node has, and learns of the problem at its `close`.
            let _ = files.publisher.refresh(instance).await;
        }
        if flags.truncates()
            && let Err(error) = self.truncate_on_open(instance).await
        {
            files.content.release(instance, handle.0).await?;
            return Err(error);
        }
        if flags.executes() {
            programs.lock().insert(handle.0, instance);
        }
        Ok(handle)
    }

    /// Returns the handle for an `open`, and its opener. For a reader, FLUSH only releases locks. So if the file has none
    /// and no other node can write it, the kernel is told to send no FLUSH, which saves each `close` a request.
    fn choose_handle(&self, instance: FileInstance, flags: OpenFlags) -> (FileHandle, Opener) {
        let is_reader = !flags.writes() && !flags.truncates();
        if is_reader && self.tree.content.may_skip_flush(instance.file, is_like_sqlite(flags)) {
            // The thread id stands in for the process id. No other node can change the file beneath this reader, so it
            // is not worth reading `/proc` to find its process.
            (self.new_no_flush_handle(), Opener { pid: self.request.thread, ..Opener::default() })
        } else {
            (self.new_handle(), self.opener(flags))
        }
    }

    /// Clears the set-user-ID and set-group-ID bits, as the kernel would without `FUSE_HANDLE_KILLPRIV_V2`
    /// (`setattr_should_drop_suidgid`).
    async fn clear_set_id(&self, instance: FileInstance) -> Result<()> {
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

    /// Empties a file for `O_TRUNC`.
    async fn truncate_on_open(&self, instance: FileInstance) -> Result<()> {
        if self.request.uid != 0 {
            self.clear_set_id(instance).await?;
        }
        self.tree.content.empty(instance, self.request.thread).await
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
            // the file here, as a program would.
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

pub fn is_about_xattrs(operation: &Operation<'_>) -> bool {
    matches!(
        operation,
        Operation::GetXattr { .. } | Operation::ListXattrs { .. } | Operation::SetXattr { .. }
    )
}

/// Whether the request names an extended attribute that the mount never stores, so that the answer is EOPNOTSUPP for
/// every file. The kernel asks for `security.capability` before each write that goes through its cache
/// (`file_remove_privs`), so this has to be quick.
pub fn is_unsupported_xattr(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::GetXattr { name, .. } | Operation::SetXattr { name, .. } => {
            !is_stored_xattr(name.as_bytes())
        }
        _ => false,
    }
}

impl Call<'_> {
    /// Answers a request about extended attributes. `file` is `None` for a file without an entry in the tree, such as a
    /// database's `-wal`, which has no extended attributes.
    pub async fn on_xattrs(&self, file: Option<FileId>) -> Result<Answer> {
        let Some(file) = file else {
            return match self.request.operation {
                Operation::ListXattrs { len } => Ok(Answer::Xattr(Vec::new(), len)),
                Operation::GetXattr { .. } => errno(libc::ENODATA),
                _ => errno(libc::EOPNOTSUPP),
            };
        };
        self.tree.await_announced(Subject::Entry(file)).await;
        match self.request.operation {
            Operation::GetXattr { name, len } => {
                Ok(Answer::Xattr(self.tree.xattrs.xattr(file, name.as_bytes())?, len))
            }
            Operation::ListXattrs { len } => {
                let mut names = self.tree.xattrs.xattr_names(file)?;
                // xattr(7): only privileged processes see these.
                names.retain(|name| self.request.uid == 0 || !name.starts_with(b"trusted."));
                let terminated = names.into_iter().flat_map(|name| name.into_iter().chain([0]));
                Ok(Answer::Xattr(terminated.collect(), len))
            }
            Operation::SetXattr { name, value, flags } => {
                let flags = XattrFlags::from_bits_retain(flags);
                // A `value` of `None` removes the attribute. With `Some(true)` here, the attribute must exist already,
                // and with `Some(false)` it must not. With `None`, either is fine.
                let must_exist = if self.request.is_resent() {
                    // The kernel has resent the request after a restart, and the previous daemon may have made the
                    // change.
                    None
                } else if value.is_none() || flags.contains(XattrFlags::REPLACE) {
                    Some(true)
                } else if flags.contains(XattrFlags::CREATE) {
                    Some(false)
                } else {
                    None
                };
                let set = self.tree.xattrs.set_xattr(file, name.as_bytes(), value, must_exist);
                set.await.map(|()| Answer::Done)
            }
            _ => errno(libc::EINVAL),
        }
    }
}
