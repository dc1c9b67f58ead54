//! Answers the FUSE calls that make an open ordinary file's writes safe: fsync, flush (`close`) and release.
//!
//! Writes collect on their node in a *draft*. These calls *publish* it: they commit it to a quorum as the file's next
//! version. They are methods of [`FileContent`], which answers all calls on the handles of ordinary files. Its
//! `publisher` does the committing, and its `context` has the table of the open files, each with its draft.
//!
//! | Method | The kernel calls it for | It publishes |
//! |---|---|---|
//! | [`FileContent::sync`] | `fsync` | always |
//! | [`FileContent::flush`] | each `close` of a descriptor | if the handle can write |
//! | [`FileContent::release`] | the end of a handle, which duplicated descriptors share | for the last writing handle |
//!
//! If the draft loses a conflict with another node, its writes go to `lost+found` instead. The next `close` or `fsync`
//! of each writing handle then fails with EIO, once ([`report_lost_writes`]). A draft that must never be published, for
//! example because its program has lost a file lock, is *fenced*. For such a draft the error is repeated each time.
//!
//! An `instance` argument names one open version of a file, and `thread` is the id of the program's calling thread.

use super::{FileContent, UNKNOWN_THREAD};
use crate::error::{FileError, Result};
use crate::instance::FileInstance;
use crate::open::{DraftState, OpenFile};
use crate::publish::Cause;
use litefs_py_base::procfs::process_and_parent;

impl FileContent {
    /// fsync(2). It publishes the draft, and then waits for one more kind of change. In the directory of an
    /// *application*, a service that this node runs for the cluster, a change may return before a quorum has it. If the
    /// file lies in such a directory, the call waits for those changes too.
    pub async fn sync(&self, instance: FileInstance, thread: u32) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        // If the program syncs after each append, later appends are published without waiting for the call.
        open.appends.lock().note_sync();
        let published = self.publisher.publish(&open, Cause::Sync(thread)).await;
        let reported = report_lost_writes(&open, |state| handles_to_report_to(state, thread));
        // If both fail, the program gets the first error, and the lost writes still count as reported.
        published.and(reported)?;
        // The file may have been moved since it was opened, so the path of that time is only the fallback.
        let path_when_opened = || open.draft.lock().state.handle_details.path.clone();
        self.context
            .committer
            .wait_before_fsync(
                &self.context.tree.path(instance.file).unwrap_or_else(|_| path_when_opened()),
            )
            .await?;
        // The draft may have been fenced during these waits.
        self.context.leases.check_not_fenced(instance)
    }

    /// Handles the `close` of one descriptor, which publishes the draft if the handle can write.
    pub async fn flush(&self, instance: FileInstance, handle: u64, thread: u32) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        let writes = open.draft.lock().state.is_writing_handle(handle);
        // For `command > file`, a shell empties the file and closes one descriptor before the command writes through
        // another. That `close` must not publish an empty file.
        if !writes || self.awaits_content(&open, handle, thread).await {
            return Ok(());
        }
        let published = self.publisher.publish(&open, Cause::Call(thread)).await;
        // A temporary error, such as a missing quorum, is not reported to a process that has written nothing, such as a
        // new child that closes its parent's log. The processes that have written must still have the file open, so
        // that they learn of an error themselves.
        let failed_temporarily = published.as_ref().is_err_and(FileError::is_temporary);
        if failed_temporarily && self.is_left_to_writers(&open, thread).await {
            return Ok(());
        }
        published.and(report_lost_writes(&open, |_| vec![handle]))
    }

    /// Handles the last close of a handle. The last writer publishes once more, because what a program stored through a
    /// mapping may have arrived after its last flush.
    pub async fn release(&self, instance: FileInstance, handle: u64) -> Result<()> {
        let open = self.context.open_files.get(instance)?;
        let is_last_writer = {
            let state = &open.draft.lock().state;
            state.is_writing_handle(handle) && !state.has_writer_besides(handle)
        };
        let published = if is_last_writer {
            self.publisher.publish(&open, Cause::Call(UNKNOWN_THREAD)).await
        } else {
            Ok(())
        };
        {
            let mut draft = open.draft.lock();
            draft.state.handles.remove(&handle).ok_or(FileError::Errno(libc::ESTALE))?;
            draft.state.handle_details.openers.remove(&handle);
            draft.state.handle_details.unreported_handles.remove(&handle);
            draft.save_best_effort();
        }
        self.context.open_files.close_if_unused(instance);
        published
    }
}

/// Returns the handles for which an `fsync` by this thread reports lost writes: those that its process has opened. A
/// process that has opened none may have inherited any of them, so all handles are returned then.
fn handles_to_report_to(state: &DraftState, thread: u32) -> Vec<u64> {
    let process = process_and_parent(thread).map(|(process, _)| process);
    let is_own = |handle: &u64| state.opener_pid(*handle) == process;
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
    if draft.state.handle_details.unreported_handles.is_empty() {
        return Ok(());
    }
    let handles = handles(&draft.state);
    if !handles.iter().any(|handle| draft.state.handle_details.unreported_handles.contains(handle))
    {
        return Ok(());
    }
    if !draft.state.stage.is_fenced() {
        draft.state.handle_details.unreported_handles.retain(|handle| !handles.contains(handle));
        draft.save_best_effort();
    }
    Err(FileError::Errno(libc::EIO))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::Stage;
    use crate::open::new_open_file;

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
