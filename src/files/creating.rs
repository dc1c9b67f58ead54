//! Creates a file in an application's directory without a commit of its own. Rule 86: the record of its name
//! waits for that of its first content.

use super::error::{FileError, Result};
use super::instance::Instance;
use super::names::NewEntry;
use super::open::Opener;
use super::queue::Kind;
use super::records::{Promise, Scope};
use super::state::Files;
use super::tables::{FileId, Tables, join};

impl Files {
    /// Creates a file and opens it for writing, without a commit of its own. Returns `None` if that is not possible, and
    /// the caller has to [`make`](Self::make) the file.
    pub async fn create_ahead(
        &self,
        (parent, name): (FileId, &[u8]),
        new: &NewEntry,
        (handle, opener): (u64, Opener),
        thread: u32,
    ) -> Result<Option<Instance>> {
        if let Some(instance) = self.created_before(new.request, handle) {
            return self.committer.commit_all().await.map(|()| Some(instance));
        }
        let Some(writer) = self.recorder.writer_of(parent).filter(|_| !new.request.is_resent)
        else {
            return Ok(None);
        };
        let path = join(&self.tree.path(parent)?, name);
        let entries = [parent];
        let scope = Scope { promise: Promise::Later, ..Scope::of(&entries, Kind::NewName) };
        let make = |tables: &Tables<'_>| self.make_in(tables, parent, name, new);
        let entry = match self.recorder.record(&writer, &scope, &make).await {
            Ok(Some(entry)) => entry,
            Ok(None) | Err(FileError::Errno(libc::EEXIST)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let instance = Instance { file: entry.id, number: 0 };
        let mut draft = self.open_files.new_draft(self.tree.format(), instance, entry);
        draft.state.has_new_name = true;
        draft.state.handles.insert(handle, true);
        draft.state.users.openers.insert(handle, opener);
        draft.state.users.path = path;
        self.open_files.insert(draft);
        // From now on, a close, a sync and the writeback all publish the draft, and with it the name.
        if self.truncate(instance, 0, thread).await.is_err() {
            self.open_files.get(instance)?.draft.lock().note();
            if let Err(error) = self.committer.commit_all().await {
                return self.release(instance, handle).await.and(Err(error));
            }
        }
        Ok(Some(instance))
    }
}
