//! Updates an open file after an attempt to publish its *draft*, the writes that only this node has.
//!
//! If the attempt has reached the cluster, it has an [`Outcome`], and the open file is usually *rebased*: it gets a new,
//! unchanged draft of the newest version. If the attempt has failed, the draft is kept for a [retry](super::retry).

use std::sync::Arc;

use super::Publisher;
use crate::error::{FileError, Result};
use crate::open::{Draft, OpenFile, Stage};
use crate::tables::{Entry, PieceId};

/// One committed version of a file, with the ids of its *pieces* (64 KiB of content each).
pub(super) struct Version {
    pub entry: Entry,
    pub pieces: Vec<PieceId>,
}

/// What has become of a draft that reached the cluster.
pub(super) enum Outcome {
    /// The draft is the newest version.
    Published(Version),
    /// The newest version has content of another writer, which the open file has to switch to. The draft was merged
    /// into that content, or had nothing to add to it.
    Merged {
        /// The newest version after the transaction.
        version: Version,
        /// The pieces of the other writer's version. They are set only if the local programs change the file in place,
        /// and so must not overwrite that writer's changes before they have read them.
        unread_pieces: Option<Vec<PieceId>>,
        /// The path in `lost+found` of the other writer's version. It is set only if that has lost a conflict.
        loser_path: Option<String>,
    },
    /// The draft is at `path` in `lost+found`, and the call that has published it fails with EIO. Later calls work on
    /// `newest`, or fail too if that is `None`.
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
                draft.rebase_after_own_commit(entry, pieces);
                Ok(())
            }
            Ok(Outcome::Merged { version, unread_pieces, loser_path }) => {
                if let Some(path) = loser_path {
                    tracing::warn!(
                        kept = path,
                        "two programs have changed a file at once; the earlier version is set aside"
                    );
                }
                let old_draft = draft.rebase(version.entry, version.pieces);
                // The other writer's changes are its differences from the version that the old draft began with.
                if let (Some(old_base), Some(unread_pieces)) = (&old_draft.base, unread_pieces) {
                    draft.unread_changes.add(old_base, &unread_pieces);
                }
                self.invalidate_kernel_cache(open, &draft, old_draft);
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
                    self.invalidate_kernel_cache(open, &draft, old_draft);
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

    /// Schedules dropping the kernel's pages of the file, which still show `old_draft`.
    fn invalidate_kernel_cache(&self, open: &Arc<OpenFile>, draft: &Draft, old_draft: Draft) {
        self.context.notifier.changed_beneath_kernel(open, draft, Some(old_draft));
    }
}
