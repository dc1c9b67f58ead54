//! Answers rename(2) and renameat2(2).
//!
//! A rename is one change of the *tree*, the replicated SQLite database of all directories and ordinary files. But two
//! things lie outside the tree, and have to be brought into it first: a file's *drafts*, the writes that this node has
//! not *published* (committed) yet, and the SQLite databases of programs. So [`Names::prepare_rename`] treats both
//! names like this, and [`rename_in`] then changes the tree:
//!
//! | The name stands for            | If it moves                          | If it is replaced         |
//! |--------------------------------|--------------------------------------|---------------------------|
//! | an ordinary file               | its drafts are published             | nothing to prepare        |
//! | a directory                    | the databases below it are converted | nothing to prepare        |
//! | a database                     | it is converted                      | it is converted           |
//! | a `-wal`, `-shm` or `-journal` | its database is converted            | its database is converted |
//!
//! To *convert* a database is to turn it into an ordinary file. That fails while a program has it open. The exception
//! is the calling process, which may have a database open if the rename moves that database.
//!
//! [`Names`] answers the calls on the names in directories. Its `publisher` publishes drafts, its `to_file` converts
//! databases, and `context.recorder` runs a change of the tree and replicates it.

use std::sync::Arc;

use super::{Names, RequestId, find_removable, stamp_of};
use crate::error::FileError::Errno;
use crate::error::Result;
use crate::finding::{Found, POS_SUFFIX, file_if_last_link, remove_entry};
use crate::lost_locks::LockCheck;
use crate::publish::Cause;
use crate::queue::ChangeKind;
use crate::records::ChangeScope;
use crate::tables::{Action, ExpectedKind, FileId, Name, Tables};
use crate::tree::Tree;
use litefs_py_commit::IgnoredPrograms;

/// What a rename does if the new name exists (the flags of renameat2(2)).
#[derive(Clone, Copy)]
pub enum RenameMode {
    Replace,
    NoReplace,
    /// Swaps the two names. The id of the request keeps a resent one from swapping them back.
    Exchange(RequestId),
}

impl Names {
    /// Renames `from` to `to`, each given as a directory and a name. `thread` and `process` identify the caller.
    pub async fn rename(
        &self,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        how: RenameMode,
        (thread, process): (u32, u32),
    ) -> Result<()> {
        // Fail early if the caller has lost a file lock that it works under.
        LockCheck::check_current_call()?;
        self.prepare_rename(from, to, how, (thread, process)).await?;
        let ((from_parent, from_name), (to_parent, to_name)) = (from, to);
        let leaves_private_directory = self.leaves_private_directory(from_parent, to_parent, how);
        let from = Name::new(from_parent, from_name);
        let to = Name::new(to_parent, to_name);
        let tree = Arc::clone(&self.context.tree);
        let rename = move |tables: &Tables<'_>| rename_in(&tree, tables, &from, &to, how);
        let replaced_file = self
            .context
            .recorder
            .change(ChangeScope::new(&[from_parent, to_parent], ChangeKind::Small), rename)
            .await?;
        if leaves_private_directory {
            // The kernel caches the names in a private directory for longer, because no other node can change them.
            // A renamed name keeps that long cache time, although other nodes can change it from now on. So this node
            // holds back later changes of the tree until the cached name has expired.
            self.context.tree.databases.cluster().delay_file_changes_until_cache_expires();
        }
        if let Some(file) = replaced_file {
            self.forget_drafts(file);
        }
        Ok(())
    }

    /// Whether a name moves from a *private* directory, which only this node may write, into one that other nodes can
    /// change.
    fn leaves_private_directory(&self, from: FileId, to: FileId, how: RenameMode) -> bool {
        let is_from_private = self.context.tree.is_sole_writer(from);
        let is_to_private = self.context.tree.is_sole_writer(to);
        match (is_from_private, is_to_private) {
            (true, false) => true,
            (false, true) => matches!(how, RenameMode::Exchange(_)),
            _ => false,
        }
    }

    /// Brings all that a rename concerns into the tree, as the table above says.
    async fn prepare_rename(
        &self,
        from: (FileId, &[u8]),
        to: (FileId, &[u8]),
        how: RenameMode,
        (thread, process): (u32, u32),
    ) -> Result<()> {
        let mut databases = Vec::new();
        // The caller may move a database's *companion*: its `-wal`, `-shm` or `-journal`. The conversion then has to
        // leave an ordinary file with that suffix, or the rename would not find it.
        let mut suffixes_to_keep: &[&str] = &[];
        // What has the name `from` always moves. What has the name `to` moves in an exchange, and is otherwise
        // replaced.
        for ((parent, name), is_moved) in
            [(from, true), (to, matches!(how, RenameMode::Exchange(_)))]
        {
            // This fails in the directory of an application that another node runs.
            self.context
                .tree
                .read(|tables| self.context.tree.check_name_writable(tables, parent, name))?;
            match self.find(parent, name)? {
                Found::Entry(entry) if is_moved => {
                    // Publish first, or other nodes would see the new name with the old content.
                    for open in self.context.open_files.of_file(entry.id) {
                        self.publisher.publish(&open, Cause::Call(thread)).await?;
                    }
                    // A directory takes along all databases below it.
                    databases.extend(
                        self.context.tree.databases_below(&self.context.tree.path(entry.id)?)?,
                    );
                }
                // A database's `-pos` file is virtual, and gives way to an ordinary file of that name.
                Found::Entry(_) | Found::Nothing | Found::Companion(_, POS_SUFFIX) => {}
                Found::Database(database) => {
                    // A database that is replaced must not be open, not even in the calling process.
                    if !is_moved {
                        self.to_file.check_unused(&database, IgnoredPrograms::Nobody).await?;
                    }
                    databases.push(database);
                }
                Found::Companion(database, suffix) => {
                    if is_moved {
                        // A database in WAL mode has both a `-wal` and a `-shm`, and the caller may move each.
                        suffixes_to_keep =
                            if suffix == "-journal" { &["-journal"] } else { &["-wal", "-shm"] };
                    }
                    self.to_file.check_unused(&database, IgnoredPrograms::Nobody).await?;
                    databases.push(database);
                }
            }
        }
        self.to_file
            .turn_into_files(&databases, IgnoredPrograms::Process(process), suffixes_to_keep)
            .await
    }
}

/// Renames within a transaction. Returns the id of the replaced file, if that has lost its last name.
fn rename_in(
    tree: &Tree,
    tables: &Tables<'_>,
    from: &Name,
    to: &Name,
    how: RenameMode,
) -> Result<Option<FileId>> {
    // `find_removable` fails with the given error number if the name is a directory with databases below it.
    let source = find_removable(tree, tables, from.parent, &from.name, libc::EBUSY)?
        .ok_or(Errno(libc::ENOENT))?;
    let target = find_removable(tree, tables, to.parent, &to.name, libc::ENOTEMPTY)?;
    // This refuses a move after which a file would have hard links in the directories of two applications.
    tree.check_move(tables, &source, to)?;
    let rename = Action::Rename { from: Name::from_entry(&source), to: to.clone() };
    match (how, target) {
        // rename(2): two names of one file both stay.
        (RenameMode::Replace | RenameMode::Exchange(_), Some(target)) if target.id == source.id => {
            Ok(None)
        }
        (RenameMode::Exchange(request), target) => {
            let target = target.ok_or(Errno(libc::ENOENT))?;
            tree.check_move(tables, &target, &Name::from_entry(&source))?;
            // An exchange stores a *stamp*, a number that identifies the request, in the entry that it moves to the
            // name `to`. So a resent request finds its work done.
            let stamp = stamp_of(tree, request);
            let is_done_already = request.is_resent && target.stamp == stamp;
            if !is_done_already {
                tables.perform(Action::Exchange {
                    one: Name::from_entry(&source),
                    other: Name::from_entry(&target),
                    stamp,
                })?;
            }
            Ok(None)
        }
        (RenameMode::Replace, Some(target)) => {
            remove_entry(tables, &target, ExpectedKind::for_entry(&source))?;
            tables.perform(rename).map(|()| file_if_last_link(&target))
        }
        // The action fails with EEXIST if the name is taken.
        (RenameMode::Replace, None) | (RenameMode::NoReplace, _) => {
            tables.perform(rename).map(|()| None)
        }
    }
}
