//! Hard links, and the first name of a file that was created without one (`O_TMPFILE`).

use std::sync::Arc;

use super::error::FileError::{self, Errno};
use super::error::Result;
use super::finding::{Found, find_to_change};
use super::instance::Instance;
use super::names::RequestId;
use super::open::{OpenFile, Sent};
use super::open_files::OpenFiles;
use super::publish::{Cause, Publisher};
use super::queue::{CommitQueue, Kind};
use super::records::{Recorder, Scope};
use super::sending::Sender;
use super::tables::{Action, Entry, FileId, Name, Tables, join};
use super::tree::Tree;

/// Gives files further names.
pub struct Links {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    recorder: Arc<Recorder>,
    open_files: Arc<OpenFiles>,
    sender: Arc<Sender>,
    publisher: Arc<Publisher>,
}

impl Links {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        recorder: &Arc<Recorder>,
        open_files: &Arc<OpenFiles>,
        sender: &Arc<Sender>,
        publisher: &Arc<Publisher>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            recorder: Arc::clone(recorder),
            open_files: Arc::clone(open_files),
            sender: Arc::clone(sender),
            publisher: Arc::clone(publisher),
        }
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
        let tree = Arc::clone(&self.tree);
        let link = move |tables: &Tables<'_>| {
            let file = tables.entries().named(instance.file)?.ok_or(Errno(libc::ENOENT))?;
            tree.check_grant_of(tables, file.id)?;
            if !matches!(file.kind(), libc::S_IFREG | libc::S_IFLNK)
                || tree.database_at(&tables.entries().path(file.id)?)?.is_some()
            {
                return Err(Self::no_link());
            }
            match find_to_change(&tree, tables, parent, &name)? {
                Found::Nothing => {
                    tree.check_link(tables, &file, join(&tables.entries().path(parent)?, &name))?;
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
        self.recorder.change(Scope::of(&[parent, instance.file], Kind::NewName), link).await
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
        let _hold = self.tree.holds.take();
        let mut attempts = 0..3;
        let (entry, pieces, path) = loop {
            let upload = self.sender.send_ahead(open).await?;
            let own = own.clone();
            let name = name.to_vec();
            let kind = Kind::Content(upload.bytes());
            let tree = Arc::clone(&self.tree);
            let insert = move |tables: &Tables<'_>| {
                let found = find_to_change(&tree, tables, parent, &name)?;
                let mut entry = insert_once(tables, found, &own, (parent, &name))?;
                let pieces = upload.store(tables)?;
                entry.mtime_ns = own.mtime_ns;
                entry.stamp = own.stamp;
                tables.contents().set(&mut entry, &pieces, own.size)?;
                Ok((entry, pieces, tables.entries().path(own.id)?))
            };
            match self.queue.change_for_caller(kind, insert).await {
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

/// Gives the file `own` its first name, which now stands for `found`.
fn insert_once(
    tables: &Tables<'_>,
    found: Found,
    own: &Entry,
    (parent, name): (FileId, &[u8]),
) -> Result<Entry> {
    match found {
        Found::Nothing if tables.entries().get(own.id)?.is_none() => {
            tables.entries().insert_as(own.id, parent, name, own.permissions, b"")
        }
        // An earlier attempt was committed after all.
        Found::Entry(entry) if entry.id == own.id => Ok(entry),
        _ => Err(Errno(libc::EEXIST)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    #[test]
    fn a_repeated_attempt_finds_the_first_name_and_no_other_file_takes_it() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let insert = |id, found| {
            let own = Entry { id, permissions: FILE, ..Entry::default() };
            insert_once(&tables, found, &own, (ROOT, b"a")).map_err(|error| error.errno())
        };
        let named = insert(9, Found::Nothing).unwrap();
        assert_eq!(insert(9, Found::Entry(named.clone())), Ok(named.clone()));
        assert_eq!(insert(10, Found::Entry(named)), Err(libc::EEXIST));
    }
}
