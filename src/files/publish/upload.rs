//! The way to publish a draft that always works: upload its content, and commit a transaction that resolves conflicts.
//!
//! A *draft* holds the writes to an open file that only this node has. Its content is a list of *pieces* of 64 KiB, and
//! it shares the unchanged ones with the version that it began with, its *base*. This file has the upload and its
//! retries, and [`super::next_version`] has the transaction. Two failures are retried:
//!
//! - `VotersChanged`: the Raft voters have changed since the upload, so a quorum of the new ones may lack it.
//! - `PieceGone`: a piece of the draft has *expired*, which means that the cluster has deleted it because no version
//!   uses it. That also follows when the leader *packs* a large file in the background, which gives its pieces new ids.

use std::sync::Arc;
use std::time::Instant;

use super::Publisher;
use super::attempt::Attempt;
use super::outcome::Outcome;
use crate::error::{FileError, Result};
use crate::merge::DraftChanges;
use crate::open::{OpenFile, Origin, SentParts, WriterGuard};
use crate::queue::ChangeKind;
use crate::salvage::{follow_packing, salvage};
use crate::tables::PIECE_BYTES;

/// After this many failures with `PieceGone`, the pieces that are still missing are given up.
const EXPIRY_FAILURES_MAX: u32 = 2;

impl Publisher {
    /// Uploads and commits the draft. If expired pieces cannot be recovered, a last attempt has zeros in their place.
    pub(super) async fn send_upload(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: &Arc<Attempt>,
    ) -> Result<Outcome> {
        let Attempt { open, state, .. } = &**attempt;
        let mut expiry_failures = 0;
        let mut voters_deadline = None;
        let mut lost = Vec::new();
        while expiry_failures < EXPIRY_FAILURES_MAX {
            match self.upload_and_commit(attempt).await {
                Err(FileError::PieceGone) => expiry_failures += 1,
                // The timeout begins with the first retry, because sending a large file may take longer than that.
                Err(FileError::VotersChanged)
                    if voters_deadline.is_none_or(|deadline| Instant::now() < deadline) =>
                {
                    voters_deadline =
                        voters_deadline.or_else(|| Some(self.context.tree.deadline()));
                }
                outcome => return outcome,
            }
            lost = self.prepare_retry(writer, open).await?;
        }
        if !lost.is_empty() {
            // This also fences the draft, so the last attempt stores it in `lost+found`, and not as the next version.
            open.draft.lock().give_up_pieces(&lost)?;
            tracing::warn!(
                path = %String::from_utf8_lossy(&state.handle_details.path),
                bytes = lost.len() as u64 * PIECE_BYTES,
                "unchanged parts of a file with unreplicated writes have expired; its copy in lost+found has zeros in their place"
            );
        }
        self.upload_and_commit(attempt).await
    }

    /// Forgets the failed upload, and repairs the draft's expired pieces. Returns the indices of those that it cannot.
    async fn prepare_retry(
        &self,
        writer: &WriterGuard<'_>,
        open: &Arc<OpenFile>,
    ) -> Result<Vec<usize>> {
        open.draft.lock().sent = SentParts::default();
        // Packing may be why the pieces have expired. If so, switch to their new ids.
        follow_packing(&self.context.tree, writer, open)?;
        // Copy the remaining expired pieces into the draft, if this node's disk still has them.
        let tree = Arc::clone(&self.context.tree);
        let open = Arc::clone(open);
        self.context.tree.block_pool.run(move || salvage(&tree, &open)).await?
    }

    /// Makes one attempt: uploads what the cluster still lacks, and commits [`Self::make_version`].
    async fn upload_and_commit(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Outcome> {
        let state = &attempt.state;
        let upload = self.context.sender.upload_rest(&attempt.open).await?;
        // What the draft has changed in its base, in case it has to be merged into a newer version.
        let difference = {
            let mut draft = attempt.open.draft.lock();
            DraftChanges {
                base: draft.base.clone(),
                base_copies: draft.base_copies.clone(),
                written: draft.written()?,
                truncated_to: state.edits.truncated_to,
                base_size: state.base_size,
                size: state.entry.size,
            }
        };
        let is_only_a_name = state.origin == Origin::NewName && state.entry.size == 0;
        let kind = if is_only_a_name {
            ChangeKind::NewName
        } else {
            ChangeKind::Content(upload.unstored_bytes())
        };
        let attempt = Arc::clone(attempt);
        let this = Arc::clone(self);
        self.context
            .queue
            .submit_and_fetch(kind, move |tables| {
                this.make_version(tables, &attempt, &upload, &difference)
            })
            .await
    }
}
