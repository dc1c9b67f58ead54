//! Creates a file and opens it in one step, before a quorum has its name.
//!
//! Normally, a new name is first committed to the *tree*, the replicated SQLite database of all ordinary files, and the
//! file is opened afterwards. Here the file starts as a *draft*, which holds what programs on this node write until it
//! is *published* (committed to a quorum). There are two such cases:
//!
//! - [`Creator::create_uncommitted`], in the directory of an application that runs on this node. No other node can
//!   write there, so none can take the name. The node makes a *record*, a small description of the change, which it
//!   applies locally at once and replicates later. So `open(O_CREAT)` needs no commit of its own.
//! - [`Creator::make_unnamed`], for `O_TMPFILE`. The file has no name until it is linked ([`crate::links`]).
//!
//! Both build a [`Draft`] with the caller's handle, and add it to the table of open files. Its key there is a
//! [`FileInstance`]: the file's id and a number for the open version, which is 0 for a new file.
//!
//! After a restart of the daemon, the kernel resends unanswered requests, so both cases first look for their result
//! ([`created_before`]). An [`Opener`] describes the process that opens the file, and `thread` is the id of its calling
//! thread.
//!
//! [`Context`] has the shared services. Its `recorder` makes records, its `committer` waits until a quorum has them,
//! and its `queue` commits transactions of the tree.
//!
//! # Rules
//!
//! - **A new name may wait for its content.** The record of a new file's name may stay on this node until the file's
//!   content is published. But any sync, and any transaction of this node, commits the name too. Otherwise a program
//!   could sync the directory, and still lose the file with its machine.

use std::sync::Arc;

use super::content::FileContent;
use super::context::Context;
use super::error::{FileError, Result};
use super::instance::FileInstance;
use super::names::{NewEntry, RequestId, make_in};
use super::open::{Draft, OpenFile, Opener, Origin, Stage};
use super::open_files::OpenFiles;
use super::queue::ChangeKind;
use super::records::{ChangeScope, Durability};
use super::tables::{Entry, FileId, Permissions, Tables, join};

/// Makes files whose draft exists before a quorum has their name.
pub struct Creator {
    context: Arc<Context>,
    content: Arc<FileContent>,
}

impl Creator {
    pub(crate) fn new(context: &Arc<Context>, content: &Arc<FileContent>) -> Self {
        Self { context: Arc::clone(context), content: Arc::clone(content) }
    }

    /// Creates a file in an application's directory and opens it for writing, without a commit of its own.
    ///
    /// Returns `None` if the caller has to [`make`](crate::Names::make) the file instead: if other nodes may write the
    /// directory, the request is a resent one, no record is possible now, or the name exists.
    pub async fn create_uncommitted(
        &self,
        (parent, name): (FileId, &[u8]),
        new: &NewEntry,
        (handle, opener): (u64, Opener),
        thread: u32,
    ) -> Result<Option<FileInstance>> {
        // If the previous daemon has done the work, commit all waiting records, so that the name is not left behind.
        if let Some(instance) = created_before(&self.context.open_files, new.request, handle) {
            return self.context.committer.wait_for_all().await.map(|()| Some(instance));
        }
        // `writer` is this node's role as the only one that may write the directory.
        let Some(writer) = self.context.recorder.writer_of(parent) else { return Ok(None) };
        // The previous daemon may have made the name without opening it. `make` handles that.
        if new.request.is_resent {
            return Ok(None);
        }
        // Make the name as a record, which is not sent by itself, but with the next record or sync.
        let path = join(&self.context.tree.path(parent)?, name);
        let changed_entries = [parent];
        let scope = ChangeScope {
            durability: Durability::WithNextRecord,
            ..ChangeScope::new(&changed_entries, ChangeKind::NewName)
        };
        let make = |tables: &Tables<'_>| make_in(&self.context.tree, tables, parent, name, new);
        let entry = match self.context.recorder.record_or_decline(&writer, &scope, &make).await {
            Ok(Some(entry)) => entry,
            // The change needs a transaction, or the name exists. Both are left to the ordinary way.
            Ok(None) | Err(FileError::Errno(libc::EEXIST)) => return Ok(None),
            Err(error) => return Err(error),
        };
        // Open the file.
        let instance = FileInstance { file: entry.id, number: 0 };
        let mut draft = self.new_draft(instance, entry, (handle, opener));
        // The committed tree lacks the name so far, which the draft must not take for a removal of the file.
        draft.state.origin = Origin::NewName;
        draft.state.handle_details.path = path;
        self.context.open_files.insert(draft);
        self.ensure_name_gets_committed(instance, handle, thread).await?;
        Ok(Some(instance))
    }

    /// Makes sure that a quorum gets the name, even if the program writes nothing.
    ///
    /// A changed draft is published at a close, a sync or the periodic writeback, and the name's record goes with it.
    /// So this marks the draft as changed. If that is refused, it commits the record now. If that fails too, it closes
    /// the handle again.
    async fn ensure_name_gets_committed(
        &self,
        instance: FileInstance,
        handle: u64,
        thread: u32,
    ) -> Result<()> {
        // Truncating the empty file only marks the draft as changed. Like any write, it can be refused.
        if self.content.truncate(instance, 0, thread).await.is_ok() {
            return Ok(());
        }
        // The next daemon needs the draft in order to go on with the handle.
        self.context.open_files.get(instance)?.draft.lock().save_best_effort();
        let committed = self.context.committer.wait_for_all().await;
        if committed.is_err() {
            self.content.release(instance, handle).await?;
        }
        committed
    }

    /// Creates and opens a file without a name (`O_TMPFILE`), which only this node has. A commit allocates its id.
    pub async fn make_unnamed(
        &self,
        directory: FileId,
        permissions: Permissions,
        (handle, opener): (u64, Opener),
        request: RequestId,
    ) -> Result<FileInstance> {
        if let Some(instance) = created_before(&self.context.open_files, request, handle) {
            return Ok(instance);
        }
        let tree = Arc::clone(&self.context.tree);
        // The transaction inserts no row. It only takes an id, and builds the entry for the draft.
        let allocate_entry = move |tables: &Tables<'_>| {
            // In an application's directory, only the node that runs the application may create files.
            tree.check_path_writable(&tables.entries().path(directory)?)?;
            let id = tables.next_number()?;
            let permissions = tables.entries().inherit(directory, permissions)?;
            let mtime_ns = tables.now_ns();
            let ctime_ns = tables.now_ns();
            // The first version of a file has the number of its id.
            Ok(Entry { id, permissions, mtime_ns, ctime_ns, version: id, ..Entry::default() })
        };
        let entry =
            self.context.queue.submit_and_fetch(ChangeKind::NewName, allocate_entry).await?;
        let instance = FileInstance { file: entry.id, number: 0 };
        let mut draft = self.new_draft(instance, entry, (handle, opener));
        // A nameless draft is never published. It is saved locally, so that the next daemon can go on with the handle.
        draft.state.stage = Stage::Nameless;
        draft.save_best_effort();
        self.context.open_files.insert(draft);
        Ok(instance)
    }

    /// Returns the draft of a new file, with the handle that writes it.
    fn new_draft(
        &self,
        instance: FileInstance,
        entry: Entry,
        (handle, opener): (u64, Opener),
    ) -> Draft {
        let mut draft = self.context.open_files.new_draft(instance, entry);
        let may_write = true;
        draft.state.handles.insert(handle, may_write);
        draft.state.handle_details.openers.insert(handle, opener);
        draft
    }
}

/// Returns the file that the previous daemon created and opened for this request, if the request is a resent one.
fn created_before(open_files: &OpenFiles, request: RequestId, handle: u64) -> Option<FileInstance> {
    if !request.is_resent {
        return None;
    }
    let has_handle = |open: &Arc<OpenFile>| open.draft.lock().state.handles.contains_key(&handle);
    open_files.all().into_iter().find(has_handle).map(|open| open.instance)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Start;

    #[test]
    fn only_a_resent_request_finds_the_file_that_has_its_handle() {
        let directory = tempfile::tempdir().unwrap();
        let open_files = OpenFiles::load(directory.path(), Start::NewMount).unwrap();
        let instance = FileInstance { file: 5, number: 0 };
        let mut draft = open_files.new_draft(instance, Entry { id: 5, ..Entry::default() });
        draft.state.handles.insert(7, true);
        open_files.insert(draft);
        let found = |is_resent, handle| {
            created_before(&open_files, RequestId { number: 1, is_resent }, handle)
        };
        assert_eq!([found(true, 7), found(true, 8), found(false, 7)], [Some(instance), None, None]);
    }
}
