//! Answers the requests about the content, the attributes and the extended attributes of one file or directory.
//!
//! The module `routing` calls these handlers for an entry of the *tree*, the replicated store of directories and ordinary
//! files (`self.files`). An [`Instance`] is one version of an entry that is open on this node, and has its own inode.
//!
//! A write first stays on this node. It is *published*, which means committed to a quorum, when the file is closed or
//! synced, or after a short time. A node *announces* each change to the others before its caller is answered. Handlers
//! that show state wait for the announced changes (`await_announced`), so that a program on another node sees them.
//!
//! A database that has become an ordinary file keeps the inode number that it had. For such an *alias*,
//! `self.request.node` differs from `node_of(instance)`, and the kernel is not allowed to keep anything cached.

use std::os::unix::ffi::OsStrExt;

use rustix::fs::{FallocateFlags, XattrFlags};

use super::call::{Answer, Call, Result, errno};
use crate::nodes::attributes::entry_attributes;
use crate::nodes::inodes::node_of;
use crate::open::is_like_sqlite;
use crate::process;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    Asked, FileId, Instance, NewAttributes, Opener, ROOT, Subject, Writing, is_stored_xattr,
};
use litefs_py_fuse::{Attributes, FileHandle, OpenFlags, Operation};

/// Which attempt of an `open` a request is. After ESTALE the kernel looks the name up again, but only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    First,
    Last,
}

impl Call<'_> {
    /// Handles the requests about an open file for which `routing` has no handler of its own.
    pub async fn on_content(&self, instance: Instance) -> Result<Answer> {
        let files = self.files;
        let thread = self.request.thread;
        let done = match self.request.operation {
            Operation::SetAttributes(wanted) => return self.set_attributes(instance, wanted).await,
            Operation::Open { flags } => {
                let attempt = if self.is_retry() { Attempt::Last } else { Attempt::First };
                let handle = self.open_instance(instance, flags, attempt).await?;
                // The pages that the kernel has cached of an alias are not those of the instance.
                let keeps =
                    files.cache.keeps_cache(instance) && self.request.node == node_of(instance);
                return Ok(Answer::Opened { handle, keeps_cache: keeps });
            }
            Operation::Write { handle, offset, data, flags, is_mapped, clears_set_id, .. } => {
                if clears_set_id {
                    self.clear_set_id(instance).await?;
                }
                let how = match (is_mapped, flags.appends()) {
                    (true, _) => Writing::Mapped(handle.0),
                    (false, true) => Writing::Append(self.request.number()),
                    (false, false) => Writing::AtOffset,
                };
                files.content.write(instance, offset, data, how, thread).await?;
                return Ok(Answer::Written(data.len() as u32));
            }
            Operation::Allocate { offset, len, mode } => {
                self.allocate(instance, offset, len, mode).await
            }
            Operation::Seek { offset, wants_hole } => {
                return files.content.seek(instance, offset, wants_hole).await.map(Answer::Offset);
            }
            // `until_decided` repeats the call while there is no quorum. An error would not be true, because the changes
            // are published later.
            Operation::Sync { .. } => {
                files.until_decided(|| files.content.sync(instance, thread)).await
            }
            // This does not wait for a quorum to return, because the kernel keeps the directory locked (`fuse_dir_fsync`,
            // fs/fuse/dir.c). It may fail instead, since it makes no change of its own that could still be committed.
            Operation::SyncDirectory => files.names.sync_directory(instance.file).await,
            Operation::SyncAll => self.sync_all().await,
            Operation::Flush { handle, owner } => {
                let flush = || files.content.flush(instance, handle.0, thread);
                // A `close` cannot be repeated, so many programs take EINTR for a success (close(2), PEP 475).
                let flushed = match files.until_decided(flush).await {
                    Err(error) if error.errno() == libc::EINTR => errno(libc::EIO),
                    flushed => flushed,
                };
                flushed.and(self.unlock_owner(instance.file, owner).await)
            }
            Operation::Release { handle, .. } => {
                self.note_opened(instance);
                self.context.executed.lock().remove(&handle.0);
                let released = files.content.release(instance, handle.0).await;
                released.and(self.unlock_handle(handle).await)
            }
            Operation::GetLock(asked) => return self.get_lock(instance.file, &asked).await,
            Operation::SetLock(asked) => return self.lock_file(instance, &asked).await,
            _ => return Ok(Answer::Database),
        };
        done.map(|()| Answer::Done)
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
        self.files.syncer.sync_all(thread).await
    }

    pub async fn get_attributes(&self, instance: Instance) -> Result<Answer> {
        self.files.await_announced(Subject::Entry(instance.file)).await;
        if instance.file == ROOT || self.request.node != node_of(instance) {
            return self.attributes(instance).map(Answer::Attributes);
        }
        let revision = self.files.revision();
        let stat = self.files.attributes.stat(instance)?;
        let times =
            self.files.cache.allow_caching(instance, &stat.entry, revision, Asked::Attributes);
        Ok(Answer::CachedAttributes(entry_attributes(instance, &stat), times.attributes))
    }

    pub async fn read(&self, instance: Instance, offset: u64, len: u32) -> Result<Answer> {
        self.note_opened(instance);
        self.files.content.read(instance, offset, len).await.map(Answer::Data)
    }

    /// Tells the cache that the kernel has finished an open, and has dropped the pages that it was not allowed to keep.
    fn note_opened(&self, instance: Instance) {
        if self.request.node == node_of(instance) {
            self.files.cache.note_opened(instance);
        }
    }

    /// Opens a file and returns the new handle. On the first attempt it may fail with ESTALE, so that the kernel looks
    /// the name up again and finds a newer version.
    pub async fn open_instance(
        &self,
        instance: Instance,
        flags: OpenFlags,
        attempt: Attempt,
    ) -> Result<FileHandle> {
        let files = self.files;
        let writes = flags.writes() || flags.truncates();
        // A program that is being executed must not be truncated. With `O_RDONLY | O_TRUNC`, the kernel would refuse that
        // only after the file is empty (`handle_truncate`, fs/namei.c).
        let executed = &self.context.executed;
        if writes && !flags.writes() && executed.lock().values().any(|it| *it == instance) {
            return errno(libc::ETXTBSY);
        }
        // Some readers need no FLUSH, which saves each `close` a request.
        let is_unflushed =
            !writes && files.content.may_skip_flush(instance.file, is_like_sqlite(flags));
        let (handle, opener) = if is_unflushed {
            // The file does not change beneath this reader, so it is not worth reading `/proc` to find its process.
            (self.new_unflushed_handle(), Opener { pid: self.request.thread, ..Opener::default() })
        } else {
            (self.new_handle(), self.opener(flags))
        };
        // A writer starts from the newest version, so that it does not undo another node's changes. Appends and
        // `O_TRUNC` do not depend on what the file holds.
        let needs_newest = flags.writes() && !flags.truncates() && !flags.appends();
        if needs_newest {
            files.catch_up_with(instance.file).await;
        }
        // The kernel may have found an outdated version by a cached name, because a node that catches up has missed the
        // announcements. A program that has read a row about the new version must not get the old one (file-before-row).
        let checks_name = flags.writes() || files.cache.has_older_name_cached(instance.file);
        if checks_name && attempt != Attempt::Last && files.content.is_superseded(instance)? {
            return self.retry_open();
        }
        files.content.open(instance, handle.0, Access::writing_if(writes), opener)?;
        if needs_newest {
            // Without a quorum the program gets what this node has, and its `close` fails.
            let _ = files.publisher.refresh(instance).await;
        }
        if flags.truncates()
            && let Err(error) = self.empty(instance).await
        {
            return files.content.release(instance, handle.0).await.and(Err(error));
        }
        if flags.executes() {
            executed.lock().insert(handle.0, instance);
        }
        Ok(handle)
    }

    /// Clears the set-user-ID and set-group-ID bits, as the kernel would without `FUSE_HANDLE_KILLPRIV_V2`
    /// (`setattr_should_drop_suidgid`).
    async fn clear_set_id(&self, instance: Instance) -> Result<()> {
        let mode = self.files.attributes.mode(instance)?;
        let group_bit = if mode & libc::S_IXGRP == 0 { 0 } else { libc::S_ISGID };
        let without = mode & !(libc::S_ISUID | group_bit);
        if without == mode {
            return Ok(());
        }
        let new = NewAttributes { mode: Some(without), ..NewAttributes::default() };
        self.files.attributes.set_attributes(instance, new).await?;
        self.files.notifier.drop_attributes(instance);
        Ok(())
    }

    /// Empties a file for `O_TRUNC`.
    async fn empty(&self, instance: Instance) -> Result<()> {
        if self.request.uid != 0 {
            self.clear_set_id(instance).await?;
        }
        self.files.content.empty(instance, self.request.thread).await
    }

    /// Handles fallocate(2).
    async fn allocate(&self, instance: Instance, offset: u64, len: u64, mode: u32) -> Result<()> {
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
        self.files
            .content
            .allocate(instance, range, mode.intersects(zeroing), grows, self.request.thread)
            .await
    }

    async fn set_attributes(&self, instance: Instance, wanted: Attributes) -> Result<Answer> {
        let files = self.files;
        let thread = self.request.thread;
        if wanted.clears_set_id {
            self.clear_set_id(instance).await?;
        }
        match (wanted.size, wanted.handle) {
            (Some(size), Some(_)) => files.content.truncate(instance, size, thread).await?,
            // This is truncate(2), so no close follows that would publish the change.
            (Some(size), None) => {
                let handle = self.new_handle().0;
                files.catch_up_with(instance.file).await;
                files.content.open(instance, handle, Access::Write, Opener::default())?;
                let truncate = async {
                    files.publisher.refresh(instance).await?;
                    files.content.truncate(instance, size, thread).await?;
                    files.until_decided(|| files.content.sync(instance, thread)).await
                };
                truncate.await.and(files.content.release(instance, handle).await)?;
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
    /// Answers a request about extended attributes. `file` is `None` for a file without an entry in the tree, which has
    /// no attributes.
    pub async fn on_xattrs(&self, file: Option<FileId>) -> Result<Answer> {
        let Some(file) = file else {
            return match self.request.operation {
                Operation::ListXattrs { len } => Ok(Answer::Xattr(Vec::new(), len)),
                Operation::GetXattr { .. } => errno(libc::ENODATA),
                _ => errno(libc::EOPNOTSUPP),
            };
        };
        self.files.await_announced(Subject::Entry(file)).await;
        match self.request.operation {
            Operation::GetXattr { name, len } => {
                Ok(Answer::Xattr(self.files.xattrs.xattr(file, name.as_bytes())?, len))
            }
            Operation::ListXattrs { len } => {
                let mut names = self.files.xattrs.xattr_names(file)?;
                // xattr(7): only privileged processes see these.
                names.retain(|name| self.request.uid == 0 || !name.starts_with(b"trusted."));
                let ended = names.into_iter().flat_map(|name| name.into_iter().chain([0]));
                Ok(Answer::Xattr(ended.collect(), len))
            }
            Operation::SetXattr { name, value, flags } => {
                let flags = XattrFlags::from_bits_retain(flags);
                // `Some` demands that the attribute exists, or that it does not. No value means a removal.
                let must_exist = if self.request.is_resent() {
                    // The previous daemon may have made the change already.
                    None
                } else if value.is_none() || flags.contains(XattrFlags::REPLACE) {
                    Some(true)
                } else if flags.contains(XattrFlags::CREATE) {
                    Some(false)
                } else {
                    None
                };
                let set = self.files.xattrs.set_xattr(file, name.as_bytes(), value, must_exist);
                set.await.map(|()| Answer::Done)
            }
            _ => errno(libc::EINVAL),
        }
    }
}
