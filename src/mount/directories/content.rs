//! Requests about the content and the attributes of one entry.

use rustix::fs::FallocateFlags;

use super::call::{Answer, Call, Result, errno};
use crate::nodes::attributes::of_entry;
use crate::nodes::inodes::node_of;
use crate::open::is_like_sqlite;
use crate::process;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{Asked, Instance, NewAttributes, Opener, ROOT, Subject, Writing};
use litefs_py_fuse::{Attributes, FileHandle, OpenFlags, Operation};

/// Whether the kernel would look the name of an `open` up once more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    First,
    Last,
}

impl Call<'_> {
    pub async fn on_content(&self, instance: Instance) -> Result<Answer> {
        let files = self.files;
        let thread = self.request.thread;
        let done = match self.request.operation {
            Operation::SetAttributes(wanted) => return self.set_attributes(instance, wanted).await,
            Operation::Open { flags } => {
                let attempt = if self.is_retry() { Attempt::Last } else { Attempt::First };
                let handle = self.open_instance(instance, flags, attempt).await?;
                // An inode that was made for a database has its own pages.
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
            Operation::Sync { .. } => {
                files.until_decided(|| files.content.sync(instance, thread)).await
            }
            // This does not wait for a quorum to return, because the kernel keeps the directory locked (`fuse_dir_fsync`,
            // fs/fuse/dir.c). It makes no change of its own, so its error is true.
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
                self.directories.executed.lock().remove(&handle.0);
                let released = files.content.release(instance, handle.0).await;
                released.and(self.unlock_handle(handle).await)
            }
            Operation::GetLock(asked) => return self.get_lock(instance.file, &asked).await,
            Operation::SetLock(asked) => return self.lock_file(instance, &asked).await,
            _ => return Ok(Answer::Database),
        };
        done.map(|()| Answer::Done)
    }

    /// The daemon itself calls `syncfs` every second while a file is mapped, only to get the changed pages.
    async fn sync_all(&self) -> Result<()> {
        let thread = self.request.thread;
        let connection = self.directories.connection.upgrade();
        if connection.is_some_and(|it| it.is_own_process(process::of_thread(thread))) {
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
        Ok(Answer::CachedAttributes(of_entry(instance, &stat), times.attributes))
    }

    pub async fn read(&self, instance: Instance, offset: u64, len: u32) -> Result<Answer> {
        self.note_opened(instance);
        self.files.content.read(instance, offset, len).await.map(Answer::Data)
    }

    fn note_opened(&self, instance: Instance) {
        if self.request.node == node_of(instance) {
            self.files.cache.note_opened(instance);
        }
    }

    pub async fn open_instance(
        &self,
        instance: Instance,
        flags: OpenFlags,
        attempt: Attempt,
    ) -> Result<FileHandle> {
        let files = self.files;
        let writes = flags.writes() || flags.truncates();
        // With `O_RDONLY`, the kernel would refuse `O_TRUNC` only after the file is empty (`handle_truncate`, fs/namei.c).
        let executed = &self.directories.executed;
        if writes && !flags.writes() && executed.lock().values().any(|it| *it == instance) {
            return errno(libc::ETXTBSY);
        }
        let is_unflushed =
            !writes && files.content.may_skip_flush(instance.file, is_like_sqlite(flags));
        let (handle, opener) = if is_unflushed {
            // Nothing changes beneath this reader, so it is not worth reading `/proc` for its process.
            (self.new_unflushed_handle(), Opener { pid: self.request.thread, ..Opener::default() })
        } else {
            (self.new_handle(), self.opener(flags))
        };
        // Rule 43: a writer starts from the newest version, so that it does not undo another node's changes. Appends and
        // `O_TRUNC` do not depend on what the file holds.
        let needs_newest = flags.writes() && !flags.truncates() && !flags.appends();
        if needs_newest {
            files.catch_up_with(instance.file).await;
        }
        // file-before-row: a node that catches up has missed the announcements that end cached names.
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

    async fn empty(&self, instance: Instance) -> Result<()> {
        if self.request.uid != 0 {
            self.clear_set_id(instance).await?;
        }
        self.files.content.empty(instance, self.request.thread).await
    }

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
