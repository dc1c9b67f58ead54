//! Creates a file and opens it in one step: without a name (`O_TMPFILE`), or in an application's directory without a commit
//! of its own.
//!
//! Rule 86: the record of such a name waits for that of its first content. Each sync includes it, so that a file whose
//! directory was synced is not lost with its machine.

use std::sync::Arc;

use super::content::FileContent;
use super::error::{FileError, Result};
use super::instance::Instance;
use super::names::{NewEntry, RequestId, make_in};
use super::open::{Draft, OpenFile, Opener, Origin, Stage};
use super::open_files::OpenFiles;
use super::queue::{CommitQueue, Kind};
use super::records::{Committer, Promise, Recorder, Scope};
use super::tables::{Entry, FileId, Permissions, Tables, join};
use super::tree::Tree;

/// Makes files whose draft exists before a quorum has their name.
pub struct Creator {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    recorder: Arc<Recorder>,
    committer: Arc<Committer>,
    open_files: Arc<OpenFiles>,
    content: Arc<FileContent>,
}

impl Creator {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        recorder: &Arc<Recorder>,
        committer: &Arc<Committer>,
        open_files: &Arc<OpenFiles>,
        content: &Arc<FileContent>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            recorder: Arc::clone(recorder),
            committer: Arc::clone(committer),
            open_files: Arc::clone(open_files),
            content: Arc::clone(content),
        }
    }

    /// Creates a file and opens it for writing, without a commit of its own. Returns `None` if that is not possible, and
    /// the caller has to [`make`](crate::Names::make) the file.
    pub async fn create_ahead(
        &self,
        (parent, name): (FileId, &[u8]),
        new: &NewEntry,
        (handle, opener): (u64, Opener),
        thread: u32,
    ) -> Result<Option<Instance>> {
        if let Some(instance) = created_before(&self.open_files, new.request, handle) {
            return self.committer.commit_all().await.map(|()| Some(instance));
        }
        let Some(writer) = self.recorder.writer_of(parent).filter(|_| !new.request.is_resent)
        else {
            return Ok(None);
        };
        let path = join(&self.tree.path(parent)?, name);
        let entries = [parent];
        let scope = Scope { promise: Promise::Later, ..Scope::of(&entries, Kind::NewName) };
        let make = |tables: &Tables<'_>| make_in(&self.tree, tables, parent, name, new);
        let entry = match self.recorder.record(&writer, &scope, &make).await {
            Ok(Some(entry)) => entry,
            Ok(None) | Err(FileError::Errno(libc::EEXIST)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let instance = Instance { file: entry.id, number: 0 };
        let mut draft = self.new_draft(instance, entry, (handle, opener));
        draft.state.origin = Origin::NewName;
        draft.state.users.path = path;
        self.open_files.insert(draft);
        // From now on, a close, a sync and the writeback all publish the draft, and with it the name.
        if self.content.truncate(instance, 0, thread).await.is_err() {
            self.open_files.get(instance)?.draft.lock().note();
            if let Err(error) = self.committer.commit_all().await {
                return self.content.release(instance, handle).await.and(Err(error));
            }
        }
        Ok(Some(instance))
    }

    /// Makes a file that only this node has, and opens it. The tree only gives it an id.
    pub async fn make_unnamed(
        &self,
        directory: FileId,
        permissions: Permissions,
        (handle, opener): (u64, Opener),
        request: RequestId,
    ) -> Result<Instance> {
        if let Some(instance) = created_before(&self.open_files, request, handle) {
            return Ok(instance);
        }
        let tree = Arc::clone(&self.tree);
        let draw = move |tables: &Tables<'_>| {
            tree.check_grant(&tables.entries().path(directory)?)?;
            let id = tables.next_number()?;
            let permissions = tables.entries().inherit(directory, permissions)?;
            let mtime_ns = tables.now_ns();
            let ctime_ns = tables.now_ns();
            Ok(Entry { id, permissions, mtime_ns, ctime_ns, version: id, ..Entry::default() })
        };
        let entry = self.queue.change(Kind::NewName, draw).await?;
        let instance = Instance { file: entry.id, number: 0 };
        let mut draft = self.new_draft(instance, entry, (handle, opener));
        draft.state.stage = Stage::Nameless;
        draft.note();
        self.open_files.insert(draft);
        Ok(instance)
    }

    /// The draft of a new file, with the handle that writes it.
    fn new_draft(
        &self,
        instance: Instance,
        entry: Entry,
        (handle, opener): (u64, Opener),
    ) -> Draft {
        let mut draft = self.open_files.new_draft(instance, entry);
        draft.state.handles.insert(handle, true);
        draft.state.users.openers.insert(handle, opener);
        draft
    }
}

/// The file that the previous daemon has created and opened for this request.
fn created_before(open_files: &OpenFiles, request: RequestId, handle: u64) -> Option<Instance> {
    let has_handle = |open: &Arc<OpenFile>| open.draft.lock().state.handles.contains_key(&handle);
    let open_files = request.is_resent.then(|| open_files.all())?;
    open_files.into_iter().find(has_handle).map(|open| open.instance)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::start::Start;

    #[test]
    fn only_a_resent_request_finds_the_file_that_has_its_handle() {
        let directory = tempfile::tempdir().unwrap();
        let open_files = OpenFiles::load(directory.path(), Start::NewMount).unwrap();
        let instance = Instance { file: 5, number: 0 };
        let mut draft = open_files.new_draft(instance, Entry { id: 5, ..Entry::default() });
        draft.state.handles.insert(7, true);
        open_files.insert(draft);
        let found = |is_resent, handle| {
            created_before(&open_files, RequestId { number: 1, is_resent }, handle)
        };
        assert_eq!([found(true, 7), found(true, 8), found(false, 7)], [Some(instance), None, None]);
    }
}
