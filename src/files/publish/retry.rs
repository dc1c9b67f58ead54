//! Keeps a *draft*, the writes that only this node has, after an attempt to publish it has failed.
//!
//! The draft becomes *overdue*: it is synced to the local disk, and tried again. The kind of failure decides what
//! happens to it if its file is removed before the retry:
//!
//! | Failure | The draft of the removed file |
//! |---|---|
//! | [`Failure::NoRoom`] | Is dropped, because removing the file is the cure for a full disk |
//! | [`Failure::Other`] | Is *set aside*: stored as a separate file in `lost+found` |

use super::Publisher;
use crate::error::{FileError, Result};
use crate::open::{Draft, Failure};
use crate::salvage::copy_tree_pieces;
use crate::tables::Locker;

impl Publisher {
    /// Makes the draft overdue after an attempt that has failed with this error, so that it survives a power loss.
    pub(super) fn keep_for_retry(&self, draft: &mut Draft, error: &FileError) -> Result<()> {
        self.fence_if_it_blocks_a_lock(draft, error);
        let is_first_failure = !draft.state.stage.is_overdue();
        let failure = self.classify_failure(draft, error, is_first_failure);
        if is_first_failure && failure != Failure::NoRoom {
            // The cluster may delete the draft's unchanged pieces before the retry, so keep local copies.
            copy_tree_pieces(&self.context.tree, draft);
        }
        Ok(draft.mark_overdue_and_sync(failure)?)
    }

    /// Fences the draft, so that it may only be set aside, if it could otherwise hold up a file lock for long.
    ///
    /// When a program releases a lock, other nodes get it only after the drafts that were written under it are published
    /// or fenced. They may as well wait through a temporary error, which is a missing quorum. But another error, such as
    /// a full disk, may last.
    fn fence_if_it_blocks_a_lock(&self, draft: &mut Draft, error: &FileError) {
        let is_released_by_program =
            |locker: &Locker| self.context.leases.local_locks().holder(*locker).is_none();
        if !error.is_temporary() && draft.state.edits.lock_owners.iter().any(is_released_by_program)
        {
            draft.state.stage = draft.state.stage.fenced();
        }
    }

    /// Returns [`Failure::NoRoom`] for a full disk, with one exception. If a retry finds the file removed, the draft is
    /// on its way to `lost+found`. It must not be dropped merely because that write has found the disk full.
    fn classify_failure(
        &self,
        draft: &Draft,
        error: &FileError,
        is_first_failure: bool,
    ) -> Failure {
        let file_has_name =
            || matches!(self.context.tree.get_unless_removed(draft.instance().file), Ok(Some(_)));
        if error.errno() == libc::ENOSPC && (is_first_failure || file_has_name()) {
            Failure::NoRoom
        } else {
            Failure::Other
        }
    }
}
