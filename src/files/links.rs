//! Hard links, and files that are created without a name (`O_TMPFILE`).

use std::sync::Arc;

use super::error::FileError::{self, Errno};
use super::error::Result;
use super::instance::Instance;
use super::names::{Found, RequestId};
use super::open::{OpenFile, Opener, Sent};
use super::publish::Cause;
use super::queue::Kind;
use super::records::Scope;
use super::state::Files;
use super::tables::{Action, Entry, FileId, Name, Permissions, Tables};

impl Files {
    /// The file that the previous daemon has created and opened for this request.
    pub(super) fn created_before(&self, request: RequestId, handle: u64) -> Option<Instance> {
        let has_handle =
            |open: &Arc<OpenFile>| open.draft.lock().state.handles.contains_key(&handle);
        let open_files = request.is_resent.then(|| self.open_files.all())?;
        open_files.into_iter().find(has_handle).map(|open| open.instance)
    }

    /// Makes a file that only this node has, and opens it. The tree only gives it an id.
    pub async fn make_unnamed(
        &self,
        folder: FileId,
        permissions: Permissions,
        (handle, opener): (u64, Opener),
        request: RequestId,
    ) -> Result<Instance> {
        if let Some(instance) = self.created_before(request, handle) {
            return Ok(instance);
        }
        let draw = move |files: &Self, tables: &Tables<'_>| {
            files.tree.check_grant(&tables.entries().path(folder)?)?;
            let id = tables.next_number()?;
            let permissions = tables.entries().inherit(folder, permissions)?;
            let mtime_ns = tables.now_ns();
            let ctime_ns = tables.now_ns();
            Ok(Entry { id, permissions, mtime_ns, ctime_ns, version: id, ..Entry::default() })
        };
        let entry = self.change(Kind::NewName, draw).await?;
        let instance = Instance { file: entry.id, number: 0 };
        let mut draft = self.open_files.new_draft(self.tree.format(), instance, entry);
        draft.state.is_nameless = true;
        draft.state.handles.insert(handle, true);
        draft.state.users.openers.insert(handle, opener);
        draft.note();
        self.open_files.insert(draft);
        Ok(instance)
    }

    /// link(2). Returns the file under its new name.
    pub async fn link(
        &self,
        instance: Instance,
        (parent, name): (FileId, &[u8]),
        request: RequestId,
        thread: u32,
    ) -> Result<Entry> {
        let unnamed =
            self.open_files.get(instance).ok().filter(|open| open.draft.lock().state.is_unnamed());
        if let Some(open) = unnamed {
            return self.give_first_name(&open, parent, name).await;
        }
        // Otherwise other nodes would see the new name with the old content.
        for open in self.open_files.of_file(instance.file) {
            self.publisher.publish(&open, Cause::Call(thread)).await?;
        }
        let name = name.to_vec();
        let link = move |files: &Self, tables: &Tables<'_>| {
            let file = tables.entries().named(instance.file)?.ok_or(Errno(libc::ENOENT))?;
            files.tree.check_grant_of(tables, file.id)?;
            if !matches!(file.kind(), libc::S_IFREG | libc::S_IFLNK)
                || files.tree.database_at(&tables.entries().path(file.id)?)?.is_some()
            {
                return Err(Self::no_link());
            }
            match files.find_to_change(tables, parent, &name)? {
                Found::Nothing => {
                    let name = Name::new(parent, &name);
                    tables.perform(Action::Link {
                        file: file.id,
                        row: tables.next_number()?,
                        name: name.clone(),
                    })?;
                    tables.entries().existing(&name)
                }
                Found::Entry(entry) if request.is_resent && entry.id == file.id => Ok(entry),
                _ => Err(Errno(libc::EEXIST)),
            }
        };
        self.perform(Scope::of(&[parent, instance.file], Kind::NewName), link).await
    }

    pub fn no_link() -> FileError {
        let why = "a database, a socket or a pipe cannot have hard links; copy it, or use a symbolic link";
        FileError::refused(libc::EPERM, why)
    }

    /// The name and the content are committed together, so no node ever shows a part of the file.
    async fn give_first_name(
        &self,
        open: &Arc<OpenFile>,
        parent: FileId,
        name: &[u8],
    ) -> Result<Entry> {
        let _writer = open.writer.lock().await;
        let own = open.draft.lock().state.entry.clone();
        let mut attempts = 0..3;
        let (entry, pieces, path) = loop {
            let upload = self.sender.send_ahead(open).await?;
            let own = own.clone();
            let name = name.to_vec();
            let kind = Kind::Content(upload.bytes());
            let insert = move |files: &Self, tables: &Tables<'_>| {
                let mut entry = match files.find_to_change(tables, parent, &name)? {
                    Found::Nothing if tables.entries().get(own.id)?.is_none() => {
                        tables.entries().insert_as(own.id, parent, &name, own.permissions, b"")?
                    }
                    // An earlier attempt was committed after all.
                    Found::Entry(entry) if entry.id == own.id => entry,
                    _ => return Err(Errno(libc::EEXIST)),
                };
                let pieces = upload.store(tables)?;
                (entry.mtime_ns, entry.stamp) = (own.mtime_ns, own.stamp);
                tables.contents().set(&mut entry, &pieces, own.size)?;
                Ok((entry, pieces, tables.entries().path(own.id)?))
            };
            match self.change(kind, insert).await {
                Err(FileError::PieceGone | FileError::VotersChanged)
                    if attempts.next().is_some() =>
                {
                    open.draft.lock().sent = Sent::default();
                }
                named => break named?,
            }
        };
        let mut draft = open.draft.lock();
        draft.state.users.path = path;
        draft.rebase(entry.clone(), pieces);
        Ok(entry)
    }
}
