//! Updates an open file after an attempt to publish its *draft*, the writes that only this node has.
//!
//! If the attempt has reached the cluster, it has an [`Outcome`], and the open file usually gets a new draft of the
//! newest version. If it has failed, the draft becomes *overdue*: it is synced to the local disk, and tried again. The
//! kind of failure decides what happens to an overdue draft if its file is removed before the retry:
//!
//! | Failure | The draft of the removed file |
//! |---|---|
//! | [`Failure::NoRoom`] | Is dropped, because removing the file is the cure for a full disk |
//! | [`Failure::Other`] | Is *set aside*: stored as a separate file in `lost+found` |

use std::sync::Arc;

use super::Publisher;
use crate::error::{FileError, Result};
use crate::open::{Draft, Failure, OpenFile, Stage};
use crate::salvage::copy_tree_pieces;
use crate::tables::{Entry, Locker, PieceId};

/// One committed version of a file, with the ids of its *pieces* (64 KiB of content each).
pub(super) struct Version {
    pub entry: Entry,
    pub pieces: Vec<PieceId>,
}

/// What has become of a draft that reached the cluster.
pub(super) enum Outcome {
    /// The draft is the newest version.
    Published(Version),
    /// The draft was merged into another writer's version, or has yielded to it. So the open file has to switch to
    /// content that its programs did not write.
    Merged {
        /// The newest version after the transaction.
        version: Version,
        /// The pieces of the other writer's version, if the draft has changed the file in place. The local programs
        /// must not overwrite that writer's changes before they have read them.
        their_pieces: Option<Vec<PieceId>>,
        /// The path in `lost+found` of the other writer's version, if that lost a conflict.
        their_path: Option<String>,
    },
    /// The draft is at `path` in `lost+found`. Its programs continue with `newest`, or get EIO if that is `None`.
    SetAside { path: String, newest: Option<Version> },
    /// Nothing had to be stored, usually because the file was removed.
    Discarded,
}

impl Publisher {
    /// Updates the open file after an attempt, and returns the result for the program's call.
    pub(super) fn apply_outcome(
        &self,
        open: &Arc<OpenFile>,
        outcome: Result<Outcome>,
    ) -> Result<()> {
        let mut draft = open.draft.lock();
        // The new version has another change time. It is safe to invalidate the attributes before the draft is updated,
        // because the kernel's next request for them waits for the draft's lock.
        self.context.notifier.drop_attributes(open.instance);
        match outcome {
            Ok(Outcome::Published(Version { entry, pieces })) => {
                draft.advance(entry, pieces);
                Ok(())
            }
            Ok(Outcome::Merged {
                version: Version { entry, pieces },
                their_pieces,
                their_path,
            }) => {
                if let Some(path) = their_path {
                    tracing::warn!(
                        kept = path,
                        "two programs have changed a file at once; the earlier version is set aside"
                    );
                }
                let old_draft = draft.rebase(entry, pieces);
                if let (Some(base), Some(their_pieces)) = (&old_draft.base, their_pieces) {
                    draft.unread_changes.add(base, &their_pieces);
                }
                self.context.notifier.changed_beneath_kernel(open, &draft, Some(old_draft));
                Ok(())
            }
            Ok(Outcome::Discarded) => {
                draft.mark_removed();
                Ok(())
            }
            Ok(Outcome::SetAside { path, newest }) => {
                tracing::warn!(
                    kept = path,
                    "what a program wrote cannot become the file's next version, and is set aside"
                );
                draft.state.note_lost_writes();
                if let Some(Version { entry, pieces }) = newest {
                    let old_draft = draft.rebase(entry, pieces);
                    self.context.notifier.changed_beneath_kernel(open, &draft, Some(old_draft));
                } else {
                    // The handles get EIO from now on, and nothing is left to publish.
                    draft.state.stage = Stage::Dead;
                    draft.save_best_effort();
                }
                Err(FileError::Errno(libc::EIO))
            }
            Err(error) => {
                self.keep_for_retry(&mut draft, &error)?;
                Err(error)
            }
        }
    }

    /// Makes the draft overdue after an attempt that has failed with this error, so that it survives a power loss.
    fn keep_for_retry(&self, draft: &mut Draft, error: &FileError) -> Result<()> {
        // A file lock that its program has released stays in force until the drafts that were written under it are
        // published. Waiting for a quorum is worth that. But another error, such as a full disk, could block the lock
        // for long. So the draft is fenced: it may only be set aside from now on, which lets the lock go.
        let is_released = |locker: &Locker| self.context.leases.held().holder(*locker).is_none();
        if !error.is_temporary() && draft.state.edits.lock_owners.iter().any(is_released) {
            draft.state.stage = draft.state.stage.fenced();
        }
        let is_first_failure = !draft.state.stage.is_overdue();
        // If the file of an overdue draft is gone, the retry was setting the draft aside. `NoRoom` would drop it
        // instead.
        let file_has_name =
            || matches!(self.context.tree.named(draft.instance().file), Ok(Some(_)));
        let lacks_room = error.errno() == libc::ENOSPC && (is_first_failure || file_has_name());
        if is_first_failure && !lacks_room {
            // The cluster may delete the draft's unchanged pieces before the retry, so keep local copies.
            copy_tree_pieces(&self.context.tree, draft);
        }
        let failure = if lacks_room { Failure::NoRoom } else { Failure::Other };
        Ok(draft.mark_overdue_and_sync(failure)?)
    }
}
