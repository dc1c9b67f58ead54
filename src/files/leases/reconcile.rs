//! Makes this node's locks in the *tree*, the replicated database of all ordinary files, agree with its local list.
//!
//! - A listed lock that the tree lacks is *lost*: another node has freed it.
//! - A lock that only the tree has was *released* by its program, and its row can be deleted.
//!
//! Both concern the *drafts*, the writes to open files that this node has not *published* (committed) yet. A draft that
//! depends on a lost lock is *fenced*: it goes to `lost+found`, and its handles get EIO. A released lock keeps its row
//! until the drafts that were written under it are published, because the next holder must find those writes.

use std::collections::BTreeSet;

use super::Leases;
use crate::error::Result;
use crate::held_locks::Holder;
use crate::open::DraftState;
use crate::tables::{Locker, Tables};

/// Whether a draft has unpublished writes that were made under a lock which is not `in_tree`.
fn has_writes_under_lost_lock(draft: &DraftState, in_tree: &BTreeSet<Locker>) -> bool {
    draft.is_unpublished() && !draft.edits.lock_owners.is_subset(in_tree)
}

impl Leases {
    /// Marks the lost locks, fences their drafts, and deletes the rows of released locks that no draft needs. Returns
    /// whether it has deleted any.
    pub(super) fn reconcile(&self, tables: &Tables<'_>) -> Result<bool> {
        let in_tree: BTreeSet<Locker> = tables.locks().lockers()?.into_iter().collect();
        let newly_lost = self.mark_lost_locks(&in_tree);
        // This comes before the drafts are read. Otherwise a program could write and unlock in between, and the lock
        // would be removed ahead of that write.
        let mut removable = self.held.released_among(&in_tree);
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            if draft.state.stage.is_fenced() {
                continue;
            }
            let has_lost_own_lock =
                newly_lost.iter().any(|(locker, _)| locker.file == open.instance.file);
            if has_writes_under_lost_lock(&draft.state, &in_tree) || has_lost_own_lock {
                draft.fence();
            } else if draft.state.is_unpublished() {
                let written_under = &draft.state.edits.lock_owners;
                removable.retain(|locker| !written_under.contains(locker));
            }
        }
        removable.iter().try_for_each(|locker| tables.locks().unlock(*locker))?;
        Ok(!removable.is_empty())
    }

    /// Marks the listed locks that are not `in_tree` as lost, and returns them. That is not undone if the transaction
    /// fails, and need not be: another node's commit has freed them.
    fn mark_lost_locks(&self, in_tree: &BTreeSet<Locker>) -> Vec<(Locker, Holder)> {
        let lost = self.held.mark_lost_except(in_tree);
        for (_, holder) in &lost {
            tracing::warn!(
                pid = holder.pid,
                "a program has lost its lock of a file, because this node was away for too long"
            );
        }
        lost
    }
}
