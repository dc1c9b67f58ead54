//! Answers link(2): adds a hard link to a file, or gives a file from `O_TMPFILE` its first name.
//!
//! Names are rows of the *tree*, the replicated SQLite database of all directories and ordinary files. What a program
//! has written stays on its node as a *draft* until it is *published* (committed to a quorum). Other nodes must never
//! see the new name with old or partial content. So [`Links::link`] has two cases:
//!
//! 1. A file from `O_TMPFILE` exists only as a draft. [`Links::give_first_name`] uploads the content, and then commits
//!    the name and the content in one transaction of the tree.
//! 2. Any other file gets a hard link. Its drafts are published first, and then the name is added.
//!
//! Each change is written as a closure over the tree's [`Tables`]. It is handed to one of two services of the shared
//! [`Context`]:
//!
//! - The `queue` commits it as a transaction. Case 1 needs that, because only a transaction can store uploaded content.
//! - The `recorder` serves case 2. It also commits a transaction, except in the directory of an *application* that runs
//!   on this node. There it replicates only the [`Action`], a small description of the change, which is cheaper.
//!
//! An application is a service that the cluster runs on one node at a time. Only that node may write the application's
//! directory. On the other nodes, [`find_to_change`] refuses any new name there.

use std::sync::Arc;

use super::context::Context;
use super::error::FileError::{self, Errno};
use super::error::Result;
use super::finding::{Found, find_to_change};
use super::instance::FileInstance;
use super::names::RequestId;
use super::open::{OpenFile, SentParts};
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::records::ChangeScope;
use super::tables::{Action, Entry, FileId, Name, PieceId, Tables, join};
use super::upload::Upload;

/// How often the upload for a first name is started again.
const UPLOAD_RETRIES_MAX: u32 = 3;

/// The committed version of a file that has just got its first name.
struct NamedFile {
    entry: Entry,
    /// The id of each *piece* (64 KiB) of the content.
    pieces: Vec<PieceId>,
    path: Vec<u8>,
}

/// Gives files further names.
pub struct Links {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
}

impl Links {
    pub(crate) fn new(context: &Arc<Context>, publisher: &Arc<Publisher>) -> Self {
        Self { context: Arc::clone(context), publisher: Arc::clone(publisher) }
    }

    /// Gives a file the further name `name` in the directory `parent`. Returns its entry under the new name.
    ///
    /// `instance` is the version of the file that the kernel's inode stands for. `request` says whether the kernel has
    /// sent this call before, and `thread` is the calling thread.
    pub async fn link(
        &self,
        instance: FileInstance,
        (parent, name): (FileId, &[u8]),
        request: RequestId,
        thread: u32,
    ) -> Result<Entry> {
        if let Ok(open) = self.context.open_files.get(instance) {
            let is_tmpfile = open.draft.lock().state.is_unnamed();
            if is_tmpfile {
                // This needs no `request`: a repeated attempt recognizes the file by its id (`insert_once`).
                return self.give_first_name(&open, parent, name).await;
            }
        }
        // Publish the drafts first, or other nodes would see the new name with the old content.
        for open in self.context.open_files.of_file(instance.file) {
            self.publisher.publish(&open, Cause::Call(thread)).await?;
        }
        let name = name.to_vec();
        let tree = Arc::clone(&self.context.tree);
        let link = move |tables: &Tables<'_>| {
            let file =
                tables.entries().get_unless_removed(instance.file)?.ok_or(Errno(libc::ENOENT))?;
            tree.check_entry_writable(tables, file.id)?;
            // A database has a regular entry too, so only its path reveals it.
            if !matches!(file.kind(), libc::S_IFREG | libc::S_IFLNK)
                || tree.database_at(&tables.entries().path(file.id)?)?.is_some()
            {
                return Err(Self::unlinkable_kind_error());
            }
            match find_to_change(&tree, tables, parent, &name)? {
                Found::Nothing => {
                    // This refuses a file whose names would lie in the directories of two applications.
                    tree.check_link(tables, &file, join(&tables.entries().path(parent)?, &name))?;
                    let name = Name::new(parent, &name);
                    // Each further name is a row of its own, which needs an id.
                    let row = tables.next_number()?;
                    tables.perform(Action::Link { file: file.id, row, name: name.clone() })?;
                    tables.entries().existing_by_name(&name)
                }
                // The kernel has resent the request after a restart of the daemon, which had made the link already.
                Found::Entry(entry) if request.is_resent && entry.id == file.id => Ok(entry),
                _ => Err(Errno(libc::EEXIST)),
            }
        };
        // The recorder runs `link` on the newest tree.
        self.context
            .recorder
            .change(ChangeScope::new(&[parent, instance.file], ChangeKind::NewName), link)
            .await
    }

    /// Returns the error for a kind of file that cannot have hard links.
    pub fn unlinkable_kind_error() -> FileError {
        let why = "a database, a socket or a pipe cannot have hard links; copy it, or use a symbolic link";
        FileError::refused(libc::EPERM, why)
    }

    /// Commits the name and the content of a file from `O_TMPFILE` together, so that no node shows a part of it.
    ///
    /// Most of the content is uploaded before that transaction. The transaction fails if the cluster has meanwhile
    /// deleted some of the upload as unused, or if the Raft voters have changed, because a quorum of the new ones may
    /// lack it. The upload then starts again.
    async fn give_first_name(
        &self,
        open: &Arc<OpenFile>,
        parent: FileId,
        name: &[u8],
    ) -> Result<Entry> {
        // No write may change the draft while it is uploaded and committed.
        let _writer = open.writer.lock().await;
        let unnamed = open.draft.lock().state.entry.clone();
        // Another node may replace the file right after the commit, which leaves the committed content unused. But the
        // draft will refer to that content at the end of this function. This hold keeps it from being deleted until
        // then.
        let _hold = self.context.tree.holds.take();
        let mut retries = 0;
        let NamedFile { entry, pieces, path } = loop {
            // The upload leaves the last few pieces for the transaction to store.
            let upload = self.context.sender.upload_rest(open).await?;
            match self.commit_name_and_content(upload, &unnamed, (parent, name)).await {
                Err(FileError::PieceGone | FileError::VotersChanged)
                    if retries < UPLOAD_RETRIES_MAX =>
                {
                    retries += 1;
                    // Forget what was uploaded, so that the next round sends it again.
                    open.draft.lock().sent = SentParts::default();
                }
                result => break result?,
            }
        };
        // The open handles go on with a new, unchanged draft of the committed version.
        let mut draft = open.draft.lock();
        draft.state.handle_details.path = path;
        draft.rebase(entry.clone(), pieces);
        Ok(entry)
    }

    /// Commits one attempt of [`Self::give_first_name`]. `unnamed` is the entry that the file has in its draft.
    async fn commit_name_and_content(
        &self,
        upload: Upload,
        unnamed: &Entry,
        (parent, name): (FileId, &[u8]),
    ) -> Result<NamedFile> {
        let (unnamed, name) = (unnamed.clone(), name.to_vec());
        let kind = ChangeKind::Content(upload.unstored_bytes());
        let tree = Arc::clone(&self.context.tree);
        let insert = move |tables: &Tables<'_>| {
            let at_name = find_to_change(&tree, tables, parent, &name)?;
            let mut entry = insert_once(tables, at_name, &unnamed, (parent, &name))?;
            let pieces = upload.store(tables)?;
            entry.mtime_ns = unnamed.mtime_ns;
            // The stamp is a number that the draft has chosen. After a timeout, the draft finds it in the entry if its
            // commit has succeeded.
            entry.stamp = unnamed.stamp;
            tables.contents().set_new_version(&mut entry, &pieces, unnamed.size)?;
            Ok(NamedFile { entry, pieces, path: tables.entries().path(unnamed.id)? })
        };
        self.context.queue.submit_and_await_verdict(kind, insert).await
    }
}

/// Inserts the `unnamed` entry under its first name, unless an earlier attempt has. `at_name` is what has that name
/// now.
fn insert_once(
    tables: &Tables<'_>,
    at_name: Found,
    unnamed: &Entry,
    (parent, name): (FileId, &[u8]),
) -> Result<Entry> {
    match at_name {
        Found::Nothing if tables.entries().get(unnamed.id)?.is_none() => {
            let no_symlink_target = b"";
            tables.entries().insert_as(
                unnamed.id,
                parent,
                name,
                unnamed.permissions,
                no_symlink_target,
            )
        }
        // An earlier attempt was committed after all.
        Found::Entry(entry) if entry.id == unnamed.id => Ok(entry),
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
