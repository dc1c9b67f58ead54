//! What `stat` shows of an entry, and what `chmod`, `chown` and `touch` change.

use std::sync::Arc;

use super::database_entries::entry_beneath;
use super::error::{FileError, Result};
use super::finding::{Found, find_at};
use super::instance::Instance;
use super::link_counts::LinkCounts;
use super::lock_check::LockCheck;
use super::open::Change;
use super::open_files::OpenFiles;
use super::queue::{CommitQueue, Kind};
use super::records::{Recorder, Scope};
use super::tables::{
    Action, Entry, FileId, HOLE, NewAttributes, PIECE_BYTES, Permissions, PieceId, ROOT, Tables,
};
use super::tree::Tree;
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::DatabaseFiles;

/// The stamp of the root directory once a program has set its owner or mode. Until then the settings decide.
const HAS_OWN_PERMISSIONS: i64 = 1;

pub struct Stat {
    pub entry: Entry,
    pub links: u32,
    /// The size without the holes.
    pub stored_bytes: u64,
}

/// The time of a database's last change, which is the same on all nodes. It is the time of the last commit, unless a
/// program has set the entry's time since. In that case the entry's stamp is the time of that commit. A file that has
/// just become a database keeps its time.
pub fn database_mtime_ns(database: &dyn DatabaseFiles, entry: Option<&Entry>) -> Option<i64> {
    let committed_ms = database.committed_ms();
    let is_set = |entry: &&Entry| {
        committed_ms.is_none_or(|ms| ms == entry.stamp)
            || (entry.size > 0 && database.position().txid.0 == 1)
    };
    entry
        .filter(is_set)
        .map(|entry| entry.mtime_ns)
        .or(committed_ms.map(|ms| ms.saturating_mul(1_000_000)))
}

fn names_of(entry: &Entry) -> u32 {
    if entry.is_removed() { 0 } else { 1 + entry.hard_links }
}

fn stored_bytes(size: u64, pieces: &[PieceId]) -> u64 {
    let stored = (0..).zip(pieces).filter(|(_, id)| **id != HOLE);
    stored
        .map(|(index, _): (u64, _)| size.saturating_sub(index * PIECE_BYTES).min(PIECE_BYTES))
        .sum()
}

/// Shows and changes the attributes of entries, together with those that their drafts have.
pub struct Attributes {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    recorder: Arc<Recorder>,
    open_files: Arc<OpenFiles>,
    link_counts: LinkCounts,
}

impl Attributes {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        recorder: &Arc<Recorder>,
        open_files: &Arc<OpenFiles>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            recorder: Arc::clone(recorder),
            open_files: Arc::clone(open_files),
            link_counts: LinkCounts::default(),
        }
    }

    pub fn stat(&self, instance: Instance) -> Result<Stat> {
        self.stat_of(instance, self.tree.entry(instance.file)?)
    }

    /// The mode that [`Self::stat`] would show for a file, at a fraction of its cost.
    pub fn mode(&self, instance: Instance) -> Result<u32> {
        let entry = self.tree.entry(instance.file)?;
        let of_draft = self.open_files.get(instance).ok().and_then(|open| {
            let state = &open.draft.lock().state;
            state.new_permissions.or(entry.is_none().then_some(state.entry.permissions))
        });
        let permissions = of_draft.or(entry.map(|entry| entry.permissions));
        permissions.map(|permissions| permissions.mode).ok_or(FileError::Errno(libc::ESTALE))
    }

    /// The permissions of what is at a path, if that is there and the tree can be read.
    pub fn permissions_at(&self, path: &str) -> Option<Permissions> {
        if !path.is_empty() {
            return Some(self.tree.entry_at(path.as_bytes()).ok()??.permissions);
        }
        let own = self.tree.entry(ROOT).ok()?.filter(|root| root.stamp == HAS_OWN_PERMISSIONS);
        Some(own.map_or(self.tree.defaults.for_directory(), |root| root.permissions))
    }

    /// Rule 181: refuses to let a user remove or rename what another user has in the root directory. Once a program has
    /// set that directory's owner or mode, those alone decide.
    pub fn check_removal(&self, (directory, name): (FileId, &[u8]), uid: u32) -> Result<()> {
        if directory != ROOT || [0, self.tree.defaults.uid].contains(&uid) {
            return Ok(());
        }
        let is_set = self.tree.entry(ROOT)?.is_some_and(|root| root.stamp == HAS_OWN_PERMISSIONS);
        let entry = match find_at(&self.tree, name, || self.tree.child(ROOT, name))? {
            Found::Database(database) | Found::Companion(database, _) => {
                self.tree.entry_at(database.as_str().as_bytes())?
            }
            Found::Entry(entry) => Some(entry),
            Found::Nothing => None,
        };
        if is_set || entry.is_none_or(|entry| entry.permissions.let_remove(uid)) {
            return Ok(());
        }
        Err(FileError::refused(
            libc::EPERM,
            "this name in the root directory belongs to another user",
        ))
    }

    /// The entry as programs see it through this instance, with the size and the time of its draft.
    pub fn stat_of(&self, instance: Instance, entry: Option<Entry>) -> Result<Stat> {
        if let Ok(open) = self.open_files.get(instance) {
            let draft = open.draft.lock();
            let Entry { size, mtime_ns, version, .. } = draft.state.entry;
            let mut entry = match entry {
                Some(entry) if entry.version == version && draft.state.change == Change::None => {
                    entry
                }
                Some(entry) => Entry {
                    size,
                    mtime_ns,
                    ctime_ns: entry.ctime_ns.max(draft.state.edits.last_ns),
                    ..entry
                },
                None => Entry { parent: 0, ..draft.state.entry.clone() },
            };
            entry.permissions = draft.state.new_permissions.unwrap_or(entry.permissions);
            let links = names_of(&entry);
            return Ok(Stat { entry, links, stored_bytes: stored_bytes(size, &draft.pieces) });
        }
        let mut entry = entry.ok_or(FileError::Errno(libc::ESTALE))?;
        let mut links = names_of(&entry);
        let mut stored = entry.size;
        if entry.is_directory() && !entry.is_removed() {
            let count =
                || self.tree.read(|tables| Ok(tables.entries().links_of_directory(entry.id)));
            links = self.link_counts.of(&entry, count)?;
        } else if entry.is_file() && entry.size >= PIECE_BYTES {
            stored = stored_bytes(
                entry.size,
                &self.tree.read(|tables| tables.entries().pieces(entry.id))?,
            );
        }
        if entry.id == ROOT && entry.stamp != HAS_OWN_PERMISSIONS {
            entry.permissions = self.tree.defaults.for_directory();
        }
        Ok(Stat { entry, links, stored_bytes: stored })
    }

    pub async fn set_attributes(&self, instance: Instance, mut new: NewAttributes) -> Result<()> {
        if let Ok(open) = self.open_files.get(instance) {
            let _writer = open.writer.lock().await;
            LockCheck::of_call_now()?;
            let may_be_first = {
                let state = &open.draft.lock().state;
                state.is_unnamed()
                    || (state.is_unpublished() && state.entry.version == state.entry.id)
            };
            let in_tree = if may_be_first { self.tree.entry(instance.file)? } else { None };
            let mut draft = open.draft.lock();
            let state = &mut draft.state;
            // The first version of a new file gets its mode and its owner in the same commit as its content.
            let is_first = in_tree.as_ref().map_or(state.is_unnamed(), |entry| {
                entry.version == entry.id && state.is_unpublished() && !state.stage.is_fenced()
            });
            if is_first && !(state.stage.is_overdue() && new.sets_permissions()) {
                self.tree.check_grant(&state.users.path)?;
                if let Some(entry) = in_tree.filter(|_| state.new_permissions.is_none()) {
                    state.entry.permissions = entry.permissions;
                }
                if new.sets_permissions() {
                    state.new_permissions = Some(state.entry.permissions);
                }
                state.set_attributes(std::mem::take(&mut new));
                draft.note();
            } else if state.change != Change::None {
                // The time goes with the content, and the permissions in the draft must not undo this change.
                state.set_attributes(new);
                new.mtime_ns = None;
                draft.note();
            }
        }
        if new == NewAttributes::default() {
            return Ok(());
        }
        let tree = Arc::clone(&self.tree);
        let set = move |tables: &Tables<'_>| {
            let Some(old) = tables.entries().get(instance.file)? else { return Ok(()) };
            tree.check_grant_of(tables, old.id)?;
            let mut entry = old.clone();
            if entry.id == ROOT && entry.stamp != HAS_OWN_PERMISSIONS && new.sets_permissions() {
                // The root directory belongs to no application, so this is never a part of a record.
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
        self.recorder.change(Scope::of(&[instance.file], Kind::Small), set).await
    }

    pub async fn set_database_attributes(
        &self,
        name: DatabaseName,
        new: NewAttributes,
    ) -> Result<()> {
        let tree = Arc::clone(&self.tree);
        let set = move |tables: &Tables<'_>| {
            let database = tree.databases.find(&name).ok_or(FileError::Errno(libc::ESTALE))?;
            tree.check_grant(name.as_str().as_bytes())?;
            let old = entry_beneath(tree.defaults, tables, &name)?;
            let mut entry = old.clone();
            if new.mtime_ns.is_some() {
                entry.stamp = database.committed_ms().unwrap_or_default();
            }
            new.apply_to(&mut entry);
            if entry == old { Ok(()) } else { tables.entries().update(&mut entry) }
        };
        self.queue.change_for_caller(Kind::Small, set).await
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
        let links = |parent| names_of(&Entry { parent, hard_links: 2, ..Entry::default() });
        assert_eq!([ROOT, 0].map(links), [3, 0]);
    }
}
