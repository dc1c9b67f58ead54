//! Creates a file in an application's directory without a commit of its own. It has a [new name](super::new_names) until
//! its first content is published.

use super::error::Result;
use super::instance::Instance;
use super::names::{Found, NewEntry};
use super::open::Opener;
use super::queue::Kind;
use super::state::Files;
use super::tables::{Entry, FileId, Tables, join};

/// How many ids one commit draws for later files.
const RESERVED_IDS: i64 = 256;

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
            return self.commit_new_names().await.map(|()| Some(instance));
        }
        let path = join(&self.tree.path(parent)?, name);
        let Some(epoch) = self.tree.own_epoch(&path) else { return Ok(None) };
        if new.request.is_resent || !self.tree.databases.hears_majority() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        if self.tree.new_names.lock().needs_ids() {
            let reserve = |tables: &Tables<'_>| tables.next_numbers(RESERVED_IDS);
            let reserved = self.queue.submit(Kind::Small, reserve).await?;
            self.tree.new_names.lock().reserve(reserved);
        }
        // The kernel has locked the directory, so the name stays free.
        let entry = self.tree.read(|tables| {
            let is_free = matches!(self.find_in(tables, parent, name)?, Found::Nothing);
            if !is_free || tables.check_insert(parent, name).is_err() {
                return Ok(None);
            }
            Ok(Some(Entry {
                parent,
                name: name.to_vec(),
                permissions: tables.inherit(parent, new.permissions)?,
                mtime_ns: tables.now_ns,
                ctime_ns: tables.now_ns,
                stamp: self.stamp_of(new.request),
                ..Entry::default()
            }))
        })?;
        let Some(entry) = entry.and_then(|entry| self.tree.new_names.lock().add(entry, epoch))
        else {
            return Ok(None);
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
            if let Err(error) = self.commit_new_names().await {
                return self.release(instance, handle).await.and(Err(error));
            }
        }
        Ok(Some(instance))
    }

    /// Returns when a quorum has the names of all files that were created before the call.
    pub async fn commit_new_names(&self) -> Result<()> {
        self.queue.commit_new_names().await
    }
}
