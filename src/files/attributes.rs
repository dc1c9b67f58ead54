//! Answers `stat`, `chmod`, `chown` and `touch` for the files and directories of the mount.
//!
//! The attributes are stored in an [`Entry`], a row of the *tree*, which is the replicated SQLite database of all
//! directories and ordinary files. An open file also has a *draft*: what programs on this node have written and not
//! yet *published* (committed to a quorum). [`Attributes`] combines the two, so that a writer sees its own size and
//! time. A [`FileInstance`] is the kernel's inode for one version of a file, and each has its own draft.
//!
//! A SQLite database is stored outside the tree, but has an entry for its permissions and times. [`Entry::stamp`] is a
//! number whose meaning depends on the kind of entry. This file uses it for the root directory and for databases.
//!
//! # Rules
//!
//! - **Only owners remove names in the root directory.** In the mount's top directory, only its owner removes or
//!   renames a directory, or a file that no other user may write. Without it, one member of `mount.group` replaces
//!   another application's data.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::context::Context;
use super::database_entries::entry_beneath;
use super::error::{FileError, Result};
use super::finding::{Found, find_at};
use super::instance::FileInstance;
use super::lost_locks::LockCheck;
use super::open::Change;
use super::queue::ChangeKind;
use super::records::ChangeScope;
use super::tables::{
    Action, Entry, FileId, HOLE, NewAttributes, PIECE_BYTES, Permissions, PieceId, ROOT, Tables,
};
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::DatabaseFiles;

/// The root directory has this value in [`Entry::stamp`] once a program has set its owner or mode. Until then its
/// permissions come from the node's settings.
const HAS_OWN_PERMISSIONS: i64 = 1;

/// The attributes that `stat` reports for one entry.
pub struct Stat {
    pub entry: Entry,
    /// The link count (`st_nlink`).
    pub links: u32,
    /// The size without the holes.
    pub stored_bytes: u64,
}

/// Returns the modification time of a database, which is the same on all nodes. `None` means that it is unknown.
///
/// It is the time of the last commit, with two exceptions in which the time in the database's `entry` counts.
pub fn database_mtime_ns(database: &dyn DatabaseFiles, entry: Option<&Entry>) -> Option<i64> {
    let committed_ms = database.committed_ms();
    let has_valid_time = |entry: &&Entry| {
        // A program has set the time since the last commit: `set_database_attributes` notes that commit in the stamp.
        committed_ms.is_none_or(|ms| ms == entry.stamp)
            // Or an ordinary file with content has become this database, and nothing was committed after that import.
            || (entry.size > 0 && database.position().txid.0 == 1)
    };
    entry
        .filter(has_valid_time)
        .map(|entry| entry.mtime_ns)
        .or(committed_ms.map(|ms| ms.saturating_mul(1_000_000)))
}

/// Returns the link count of an entry that is not a directory, or that was removed.
fn link_count(entry: &Entry) -> u32 {
    if entry.is_removed() { 0 } else { 1 + entry.hard_links }
}

/// Returns the size of a file without its holes. `pieces` has one id for each 64 KiB of the file.
fn stored_bytes(size: u64, pieces: &[PieceId]) -> u64 {
    let stored = (0..).zip(pieces).filter(|(_, id)| **id != HOLE);
    stored
        .map(|(index, _): (u64, _)| size.saturating_sub(index * PIECE_BYTES).min(PIECE_BYTES))
        .sum()
}

/// Shows and changes the attributes of entries, together with those that their drafts have.
pub struct Attributes {
    context: Arc<Context>,
    link_counts: LinkCounts,
}

impl Attributes {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context), link_counts: LinkCounts::default() }
    }

    /// Returns the attributes of an instance, which is one version of a file as the kernel knows it.
    pub fn stat(&self, instance: FileInstance) -> Result<Stat> {
        self.stat_of(instance, self.context.tree.entry(instance.file)?)
    }

    /// The mode that [`Self::stat`] would show for a file, at a fraction of its cost.
    pub fn mode(&self, instance: FileInstance) -> Result<u32> {
        let entry = self.context.tree.entry(instance.file)?;
        // As in `stat_of`: an unpublished `chmod` comes first, then the tree, and then the draft of a file that the
        // tree lacks.
        let of_draft = self.context.open_files.get(instance).ok().and_then(|open| {
            let state = &open.draft.lock().state;
            state.new_permissions.or(entry.is_none().then_some(state.entry.permissions))
        });
        let permissions = of_draft.or(entry.map(|entry| entry.permissions));
        permissions.map(|permissions| permissions.mode).ok_or(FileError::Errno(libc::ESTALE))
    }

    /// Returns the permissions at `path`, or `None` if nothing is there or the tree cannot be read.
    pub fn permissions_at(&self, path: &str) -> Option<Permissions> {
        // The empty path is the root directory.
        if !path.is_empty() {
            return Some(self.context.tree.entry_at(path.as_bytes()).ok()??.permissions);
        }
        let changed_root =
            self.context.tree.entry(ROOT).ok()?.filter(|root| root.stamp == HAS_OWN_PERMISSIONS);
        Some(
            changed_root
                .map_or(self.context.tree.defaults.for_directory(), |root| root.permissions),
        )
    }

    /// Fails with EPERM if the user `uid` must not remove or rename this name of the root directory, because it belongs
    /// to another user. Once a program has set that directory's owner or mode, those alone decide.
    pub fn check_removal(&self, (directory, name): (FileId, &[u8]), uid: u32) -> Result<()> {
        // Root and the mount's owner may remove anything.
        if directory != ROOT || [0, self.context.tree.defaults.uid].contains(&uid) {
            return Ok(());
        }
        let root_has_own_permissions =
            self.context.tree.entry(ROOT)?.is_some_and(|root| root.stamp == HAS_OWN_PERMISSIONS);
        let entry = match find_at(&self.context.tree, name, || self.context.tree.child(ROOT, name))?
        {
            // A database's entry also decides for its companions, such as its `-wal` file.
            Found::Database(database) | Found::Companion(database, _) => {
                self.context.tree.entry_at(database.as_str().as_bytes())?
            }
            Found::Entry(entry) => Some(entry),
            Found::Nothing => None,
        };
        if root_has_own_permissions
            || entry.is_none_or(|entry| entry.permissions.allows_removal_by(uid))
        {
            return Ok(());
        }
        Err(FileError::refused(
            libc::EPERM,
            "this name in the root directory belongs to another user",
        ))
    }

    /// Like [`Self::stat`], for a caller that has read the tree's `entry` already. If the instance is open, the size
    /// and the time are those of its draft.
    pub fn stat_of(&self, instance: FileInstance, entry: Option<Entry>) -> Result<Stat> {
        if let Ok(open) = self.context.open_files.get(instance) {
            let draft = open.draft.lock();
            let Entry { size, mtime_ns, version, .. } = draft.state.entry;
            let mut entry = match entry {
                // The draft is the tree's version, unchanged.
                Some(entry) if entry.version == version && draft.state.change == Change::None => {
                    entry
                }
                // The draft has writes, or is of another version than the tree has.
                Some(entry) => Entry {
                    size,
                    mtime_ns,
                    ctime_ns: entry.ctime_ns.max(draft.state.edits.last_ns),
                    ..entry
                },
                // The tree lacks the file. The parent 0 marks an entry as removed, so its link count is 0.
                None => Entry { parent: 0, ..draft.state.entry.clone() },
            };
            entry.permissions = draft.state.new_permissions.unwrap_or(entry.permissions);
            let links = link_count(&entry);
            return Ok(Stat { entry, links, stored_bytes: stored_bytes(size, &draft.pieces) });
        }
        // The instance is not open, so the tree has all of its attributes.
        let mut entry = entry.ok_or(FileError::Errno(libc::ESTALE))?;
        let mut links = link_count(&entry);
        let mut stored = entry.size;
        if entry.is_directory() && !entry.is_removed() {
            let count = || {
                self.context.tree.read(|tables| Ok(tables.entries().links_of_directory(entry.id)))
            };
            links = self.link_counts.get_or_count(&entry, count)?;
        } else if entry.is_file() && entry.size >= PIECE_BYTES {
            // Only a file of at least one whole piece is checked for holes.
            stored = stored_bytes(
                entry.size,
                &self.context.tree.read(|tables| tables.entries().pieces(entry.id))?,
            );
        }
        if entry.id == ROOT && entry.stamp != HAS_OWN_PERMISSIONS {
            entry.permissions = self.context.tree.defaults.for_directory();
        }
        Ok(Stat { entry, links, stored_bytes: stored })
    }

    /// Changes the mode, the owner or the modification time of an entry.
    ///
    /// The change is committed to the tree now, with two exceptions for open files:
    ///
    /// - A new file whose content was never published keeps the whole change in its draft, which saves a commit.
    /// - A time that is set after unpublished writes is published together with those.
    pub async fn set_attributes(
        &self,
        instance: FileInstance,
        mut new: NewAttributes,
    ) -> Result<()> {
        // First give the draft its part of the change. What remains in `new` is committed afterwards.
        if let Ok(open) = self.context.open_files.get(instance) {
            let _writer = open.writer.lock().await;
            // The wait may have been long, and the caller may have lost a file lock meanwhile.
            LockCheck::check_current_call()?;
            // A file's version equals its id until its first content is published. An unnamed file is from `O_TMPFILE`.
            // The draft is asked first, to save reading the tree in most cases.
            let may_be_new = {
                let state = &open.draft.lock().state;
                state.is_unnamed()
                    || (state.is_unpublished() && state.entry.version == state.entry.id)
            };
            let in_tree = if may_be_new { self.context.tree.entry(instance.file)? } else { None };
            let mut draft = open.draft.lock();
            let state = &mut draft.state;
            // A fenced draft will never be published, so it cannot carry the change.
            let is_new = in_tree.as_ref().map_or(state.is_unnamed(), |entry| {
                entry.version == entry.id && state.is_unpublished() && !state.stage.is_fenced()
            });
            // A draft is overdue if an attempt to publish it has failed. Permissions do not wait for such a draft.
            if is_new && !(state.stage.is_overdue() && new.sets_permissions()) {
                // In an application's directory, only the node that runs the application may change anything.
                self.context.tree.check_grant(&state.users.path)?;
                // Start from the tree's permissions, unless the draft has changed them before.
                if state.new_permissions.is_none()
                    && let Some(entry) = in_tree
                {
                    state.entry.permissions = entry.permissions;
                }
                // Mark the permissions as changed, so that they are published. `set_attributes` fills in the new
                // values.
                if new.sets_permissions() {
                    state.new_permissions = Some(state.entry.permissions);
                }
                state.set_attributes(std::mem::take(&mut new));
                draft.save_best_effort();
            } else if state.change != Change::None {
                // The draft gets the new permissions too, so that publishing it does not bring the old ones back. Only
                // the draft gets the time, which is published with the content.
                state.set_attributes(new);
                new.mtime_ns = None;
                draft.save_best_effort();
            }
        }
        if new == NewAttributes::default() {
            return Ok(());
        }
        // Commit the rest to the tree.
        let tree = Arc::clone(&self.context.tree);
        let set = move |tables: &Tables<'_>| {
            let Some(old) = tables.entries().get(instance.file)? else { return Ok(()) };
            tree.check_grant_of(tables, old.id)?;
            let mut entry = old.clone();
            if entry.id == ROOT && entry.stamp != HAS_OWN_PERMISSIONS && new.sets_permissions() {
                // The root gets permissions of its own, starting from those of the settings. This writes the row
                // directly, unlike `perform` below, which also describes its change so that the recorder can replicate
                // it without a transaction. The recorder does that only in the directories of applications, and the
                // root is not one.
                entry.permissions = tree.defaults.for_directory();
                entry.stamp = HAS_OWN_PERMISSIONS;
                tables.entries().update(&mut entry)?;
            }
            new.apply_to(&mut entry);
            if entry == old {
                Ok(())
            } else {
                tables.perform(Action::Attributes { id: entry.id, new })
            }
        };
        self.context
            .recorder
            .change(ChangeScope::new(&[instance.file], ChangeKind::Small), set)
            .await
    }

    /// Changes the mode, the owner or the modification time of a database, in the entry that has its path.
    pub async fn set_database_attributes(
        &self,
        name: DatabaseName,
        new: NewAttributes,
    ) -> Result<()> {
        let tree = Arc::clone(&self.context.tree);
        let set = move |tables: &Tables<'_>| {
            let database = tree.databases.find(&name).ok_or(FileError::Errno(libc::ESTALE))?;
            tree.check_grant(name.as_str().as_bytes())?;
            // This creates the entry if the database has none yet.
            let old = entry_beneath(tree.defaults, tables, &name)?;
            let mut entry = old.clone();
            // The new time holds until the next commit: see `database_mtime_ns`.
            if new.mtime_ns.is_some() {
                entry.stamp = database.committed_ms().unwrap_or_default();
            }
            new.apply_to(&mut entry);
            if entry == old { Ok(()) } else { tables.entries().update(&mut entry) }
        };
        self.context.queue.change_for_caller(ChangeKind::Small, set).await
    }
}

/// The maximum number of directories whose link count is cached.
const COUNTS_MAX: usize = 4096;

/// The link count of a directory, which is valid while the directory has this change time.
#[derive(Clone, Copy)]
struct LinkCount {
    ctime_ns: i64,
    links: u32,
}

/// A cache of the link counts of directories. Each walk of a path asks for the attributes of the directories on it,
/// and counting subdirectories takes a query.
#[derive(Default)]
struct LinkCounts(Mutex<BTreeMap<FileId, LinkCount>>);

impl LinkCounts {
    /// Returns the cached count, or calls `count` if the directory has changed since.
    fn get_or_count(&self, directory: &Entry, count: impl FnOnce() -> Result<u32>) -> Result<u32> {
        let known = self.0.lock().get(&directory.id).copied();
        if let Some(known) = known
            && known.ctime_ns == directory.ctime_ns
        {
            return Ok(known.links);
        }
        let links = count()?;
        let mut all = self.0.lock();
        if all.len() >= COUNTS_MAX {
            all.clear();
        }
        all.insert(directory.id, LinkCount { ctime_ns: directory.ctime_ns, links });
        Ok(links)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_the_rest_of_the_last_piece_are_not_stored() {
        let size = 2 * PIECE_BYTES + 9;
        assert_eq!(stored_bytes(size, &[5, HOLE, 6]), PIECE_BYTES + 9);
        assert_eq!(stored_bytes(size, &[HOLE, 5, HOLE]), PIECE_BYTES);
    }

    #[test]
    fn a_removed_file_has_no_links() {
        let links = |parent| link_count(&Entry { parent, hard_links: 2, ..Entry::default() });
        assert_eq!([ROOT, 0].map(links), [3, 0]);
    }

    #[test]
    fn a_directory_is_counted_again_when_it_has_changed() {
        let counts = LinkCounts::default();
        let links = |ctime_ns, count| {
            counts
                .get_or_count(&Entry { id: 5, ctime_ns, ..Entry::default() }, || Ok(count))
                .unwrap()
        };
        assert_eq!([links(1, 2), links(1, 9), links(2, 3)], [2, 2, 3]);
    }
}
