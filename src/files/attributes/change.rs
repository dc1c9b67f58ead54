//! Answers `chmod`, `chown` and `touch`.
//!
//! A change is normally committed at once to the *tree*, the replicated SQLite database of all directories and ordinary
//! files. But an open file also has a *draft*, the writes that this node has not *published* (committed) yet. The draft
//! can carry a change along, which saves a commit:
//!
//! | The file                                          | The draft gets       | The tree gets now |
//! |---------------------------------------------------|----------------------|-------------------|
//! | is new, and none of its content was published yet | the whole change     | nothing           |
//! | has other unpublished writes                      | permissions and time | the permissions   |
//! | is unchanged, or not open                         | nothing              | the whole change  |
//!
//! [`Attributes`] is the part of the file system that handles attributes. [`Attributes::set_attributes`] lets
//! [`destination`] choose the row, and passes the two parts of the change to `apply_to_draft` and `commit_to_tree`.
//! *Permissions* are the mode, the owner and the group. [`Attributes::set_database_attributes`] handles a SQLite
//! database, which has no draft.
//!
//! An [`Entry`] is a file's row in the tree. A [`DraftState`] has its own copy of that `entry`, and these other fields:
//!
//! - `change` says whether programs have changed the file, and `stage` whether the draft can still be published.
//! - `new_permissions` is `Some` if publishing the draft also has to set the file's permissions.

use std::sync::Arc;

use super::Attributes;
use super::database_mtime::pin_mtime;
use super::root::{give_own_permissions, is_root_with_default_permissions};
use crate::database_entries::find_or_create_main_entry;
use crate::error::{FileError, Result};
use crate::instance::FileInstance;
use crate::lost_locks::LockCheck;
use crate::open::{Change, DraftState, OpenFile};
use crate::queue::ChangeKind;
use crate::records::ChangeScope;
use crate::tables::{Action, Entry, FileId, NewAttributes, Tables};
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::DatabaseFiles;

/// Where a change of an open file goes: one row of the table above.
enum Destination {
    DraftOnly,
    DraftAndTree,
    TreeOnly,
}

/// Whether content of this file was ever published. Until then, its version equals its id.
fn has_published_content(entry: &Entry) -> bool {
    entry.version != entry.id
}

/// Whether the draft alone suggests a new file. If not, the tree need not be read, which is the common case.
fn may_be_new_file(draft: &DraftState) -> bool {
    draft.is_unnamed() || (draft.is_unpublished() && !has_published_content(&draft.entry))
}

/// Returns the destination of a change. `in_tree` is the tree's entry, which the caller reads only if the file
/// [may be new](may_be_new_file). The draft alone cannot prove that it is new, because another node may have published
/// content meanwhile.
fn destination(draft: &DraftState, in_tree: Option<&Entry>, change: NewAttributes) -> Destination {
    let is_new_file = match in_tree {
        // A draft is fenced if its programs have lost the right to write. It never becomes the file's next version, so
        // it cannot carry the change.
        Some(entry) => {
            !has_published_content(entry) && draft.is_unpublished() && !draft.stage.is_fenced()
        }
        // A file from `O_TMPFILE` exists only as a draft.
        None => draft.is_unnamed(),
    };
    // Permissions do not wait for a draft that has failed to be published before.
    let cannot_wait = draft.stage.is_overdue() && change.sets_permissions();
    // Unlike `is_unpublished`, this includes writes that nobody will publish, as to a removed file.
    let has_writes = draft.change != Change::None;
    if is_new_file && !cannot_wait {
        Destination::DraftOnly
    } else if has_writes {
        Destination::DraftAndTree
    } else {
        Destination::TreeOnly
    }
}

/// Makes the draft track the permissions from now on, starting with its present ones, and publish them.
fn mark_permissions_changed(draft: &mut DraftState) {
    draft.new_permissions = Some(draft.entry.permissions);
}

impl Attributes {
    /// Changes the mode, the owner or the modification time of an entry.
    pub async fn set_attributes(
        &self,
        instance: FileInstance,
        change: NewAttributes,
    ) -> Result<()> {
        let for_tree = match self.context.open_files.get(instance) {
            Ok(open) => self.apply_to_draft(&open, change).await?,
            Err(_) => change,
        };
        if for_tree == NewAttributes::default() {
            return Ok(());
        }
        self.commit_to_tree(instance.file, for_tree).await
    }

    /// Gives the draft its part of the change, and returns the part for the tree.
    async fn apply_to_draft(
        &self,
        open: &OpenFile,
        change: NewAttributes,
    ) -> Result<NewAttributes> {
        let _writer = open.writer.lock().await;
        // The wait for that mutex may have been long. The call fails if its process has lost a file lock meanwhile.
        LockCheck::check_current_call()?;
        let needs_entry = may_be_new_file(&open.draft.lock().state);
        let in_tree = if needs_entry { self.context.tree.entry(open.instance.file)? } else { None };
        let mut draft = open.draft.lock();
        let state = &mut draft.state;
        match destination(state, in_tree.as_ref(), change) {
            Destination::DraftOnly => {
                // In an application's directory, only the node that runs the application may change anything.
                self.context.tree.check_path_writable(&state.handle_details.path)?;
                // Start from the tree's permissions, unless the draft has changed them before.
                if state.new_permissions.is_none()
                    && let Some(entry) = in_tree
                {
                    state.entry.permissions = entry.permissions;
                }
                if change.sets_permissions() {
                    mark_permissions_changed(state);
                }
                state.set_attributes(change);
                draft.save_best_effort();
                Ok(NewAttributes::default())
            }
            Destination::DraftAndTree => {
                // The draft gets the permissions too, so that publishing it does not bring the old ones back.
                state.set_attributes(change);
                draft.save_best_effort();
                Ok(NewAttributes { mtime_ns: None, ..change })
            }
            Destination::TreeOnly => Ok(change),
        }
    }

    /// Applies the change to the file's entry in the tree, and replicates it.
    ///
    /// In an application's directory, the `recorder` sends only the [`Action`], a description of the change that other
    /// nodes replay. Elsewhere it commits a transaction of the tree.
    async fn commit_to_tree(&self, file: FileId, change: NewAttributes) -> Result<()> {
        let tree = Arc::clone(&self.context.tree);
        let set = move |tables: &Tables<'_>| {
            let Some(old) = tables.entries().get(file)? else { return Ok(()) };
            tree.check_entry_writable(tables, old.id)?;
            let mut entry = old.clone();
            if is_root_with_default_permissions(&entry) && change.sets_permissions() {
                // The mount's root shows the permissions from the node's settings until the first `chmod` or `chown`,
                // which starts from those. It is no application's directory, so this step needs no `Action`.
                give_own_permissions(&mut entry, tree.defaults);
                tables.entries().update(&mut entry)?;
            }
            change.apply_to(&mut entry);
            if entry == old {
                Ok(())
            } else {
                tables.perform(Action::Attributes { id: entry.id, new: change })
            }
        };
        self.context.recorder.change(ChangeScope::new(&[file], ChangeKind::Small), set).await
    }

    /// Changes the mode, the owner or the modification time of a SQLite database. Its pages are stored outside the
    /// tree, but the entry with the same path holds its attributes.
    pub async fn set_database_attributes(
        &self,
        name: DatabaseName,
        change: NewAttributes,
    ) -> Result<()> {
        let tree = Arc::clone(&self.context.tree);
        let set = move |tables: &Tables<'_>| {
            let database = tree.databases.find(&name).ok_or(FileError::Errno(libc::ESTALE))?;
            tree.check_path_writable(name.as_str().as_bytes())?;
            let old = find_or_create_main_entry(tree.defaults, tables, &name)?;
            let mut entry = old.clone();
            if change.mtime_ns.is_some() {
                // The database shows this time until its next commit.
                pin_mtime(&mut entry, database.committed_ms().unwrap_or_default());
            }
            change.apply_to(&mut entry);
            if entry == old { Ok(()) } else { tables.entries().update(&mut entry) }
        };
        // This change has no `Action`, so it is always a transaction.
        self.context.queue.submit_and_await_verdict(ChangeKind::Small, set).await
    }
}
