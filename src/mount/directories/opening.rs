//! Opens an ordinary file.
//!
//! Each version of a file that is open on this node is a [`FileInstance`], and has its own inode. The kernel has chosen
//! the inode by an earlier lookup, so it may be outdated. A program gets the newest version in three steps:
//!
//! 1. This node applies all earlier commits (`catch_up_with`).
//! 2. If a lookup would now give another instance (`is_superseded`), the kernel is made to repeat it.
//! 3. If the instance is kept, it is switched to the newest version (`refresh`).

use super::call::{Call, Result, errno};
use crate::open::is_like_sqlite;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{FileInstance, Opener};
use litefs_py_fuse::{FileHandle, OpenFlags};

/// Which attempt of an `open` a request is. After ESTALE the kernel looks the name up again and retries, but only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attempt {
    First,
    Last,
}

impl Call<'_> {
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

    /// Empties a file for `O_TRUNC`.
    async fn truncate_on_open(&self, instance: FileInstance) -> Result<()> {
        if self.request.uid != 0 {
            self.clear_set_id(instance).await?;
        }
        self.tree.content.empty(instance, self.request.thread).await
    }
}
