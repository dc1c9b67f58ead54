//! The way to publish a draft that always works: upload its content, and commit a transaction that resolves conflicts.
//!
//! A *draft* holds the writes to an open file that only this node has. It began with one version of the file, its
//! *base*. A version is a list of *pieces* of 64 KiB in the *tree*, the replicated database of all ordinary files.
//!
//! [`Publisher::make_version`] is the transaction. By the policy in [`crate::choice`], it does one of three things:
//!
//! - It makes the draft the next version, if the file still has the base.
//! - It merges the draft into the version that another node has committed meanwhile.
//! - It *sets the draft aside*: stores it as a separate file in `lost+found`.
//!
//! Pieces can vanish under an upload, because the cluster deletes those that no version uses (they *expire*). Also, the
//! leader *packs* large files in the background, which gives their pieces new ids. So an upload may need retries.

use std::sync::Arc;
use std::time::Instant;

use super::Publisher;
use super::attempt::Attempt;
use super::outcome::{Outcome, Version};
use super::routes::was_removed;
use crate::choice::{
    Choice, Loser, Newest, PublishFacts, WritePattern, choose, choose_in_conflict,
};
use crate::error::{FileError, Result};
use crate::merge::{Difference, Upload};
use crate::open::{Change, DraftState, Origin, SentParts, WriterGuard};
use crate::queue::ChangeKind;
use crate::salvage::{follow_packing, salvage};
use crate::tables::{Entry, HOLE, PIECE_BYTES, PieceId, Tables};

/// What the programs of a draft get after it was set aside.
enum Afterwards {
    ContinueWith(Version),
    FailWithEio,
}

impl Publisher {
    /// Uploads and commits the draft, and tries again after two kinds of failure:
    ///
    /// - `PieceGone`: the draft refers to a piece that has expired. After two such failures, the pieces that this node
    ///   lacks too are replaced by zeros.
    /// - `VotersChanged`: the Raft voters have changed since the upload, so a quorum of the new ones may lack it.
    pub(super) async fn send_upload(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: &Arc<Attempt>,
    ) -> Result<Outcome> {
        let Attempt { open, state, .. } = &**attempt;
        let mut expiry_failures = 0;
        let mut voters_deadline = None;
        let mut lost = Vec::new();
        while expiry_failures < 2 {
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
            // Forget what was uploaded, so that it is sent again.
            open.draft.lock().sent = SentParts::default();
            // Packing may be why the pieces have expired. If so, switch to their new ids.
            follow_packing(&self.context.tree, writer, open)?;
            // Copy the remaining expired pieces from this node's disk into the draft. `lost` lists those that it lacks.
            let tree = Arc::clone(&self.context.tree);
            let open = Arc::clone(open);
            lost = self.context.tree.block_pool.run(move || salvage(&tree, &open)).await??;
        }
        if !lost.is_empty() {
            // A draft with such gaps cannot become the next version, so the last attempt below sets it aside.
            open.draft.lock().give_up_pieces(&lost)?;
            tracing::warn!(
                path = %String::from_utf8_lossy(&state.users.path),
                bytes = lost.len() as u64 * PIECE_BYTES,
                "unchanged parts of a file with unreplicated writes have expired; its copy in lost+found has zeros in their place"
            );
        }
        self.upload_and_commit(attempt).await
    }

    /// Makes one attempt: uploads the content, and commits [`Self::make_version`].
    async fn upload_and_commit(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Outcome> {
        let state = &attempt.state;
        let upload = self.context.sender.upload_rest(&attempt.open).await?;
        let difference = {
            let mut draft = attempt.open.draft.lock();
            Difference {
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

    /// Publishes, merges or sets aside an uploaded draft, within a transaction on the newest tree.
    fn make_version(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        upload: &Upload,
        difference: &Difference,
    ) -> Result<Outcome> {
        let state = &attempt.state;
        let set_draft_aside = |afterwards| self.set_aside(tables, state, upload, afterwards);
        let Some(entry) = self.publishable_entry(tables, attempt)? else {
            return set_draft_aside(Afterwards::FailWithEio);
        };
        let facts = attempt.facts(&entry, tables.now_ns());
        let newest = Version { pieces: tables.entries().pieces(entry.id)?, entry };
        match choose(facts) {
            Choice::Publish => {
                let mut pieces = upload.store(tables)?;
                // Packing changes the ids of pieces without changing the version, and the old ids expire. So each piece
                // that the draft has not changed gets the id that the file has now.
                let base = difference.base.iter().flatten();
                for ((id, base_id), present_id) in pieces.iter_mut().zip(base).zip(&newest.pieces) {
                    if id == base_id && *id != HOLE {
                        *id = *present_id;
                    }
                }
                store_next_version(tables, attempt, newest.entry, pieces, state.entry.size)
                    .map(Outcome::Published)
            }
            Choice::Merge => {
                match self.merge_into(tables, attempt, upload, difference, newest, facts)? {
                    Some(outcome) => Ok(outcome),
                    None => set_draft_aside(Afterwards::FailWithEio),
                }
            }
            // The draft has only emptied the file, which another writer has filled since. That version stays as it is.
            Choice::Discard => {
                Ok(Outcome::Merged { version: newest, their_pieces: None, their_path: None })
            }
            Choice::SetAsideAndGoOn => set_draft_aside(Afterwards::ContinueWith(newest)),
            Choice::SetAsideAndFailHandles => set_draft_aside(Afterwards::FailWithEio),
        }
    }

    /// Merges the draft into `newest`, another writer's version. If both have changed the same bytes, one side loses
    /// and has to be set aside. Returns `None` if that is the draft.
    fn merge_into(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        upload: &Upload,
        difference: &Difference,
        newest: Version,
        facts: PublishFacts,
    ) -> Result<Option<Outcome>> {
        let Version { entry: their_entry, pieces: their_pieces } = newest;
        // If both sides have written the file from scratch, the draft replaces theirs completely. But a draft that
        // began with an empty file may never have truncated it, and a merge would keep the end of theirs. So merge as
        // if it had truncated to zero.
        let replaces_all = facts.are_both_whole() && difference.base_size == 0;
        let truncating =
            replaces_all.then(|| Difference { truncated_to: Some(0), ..difference.clone() });
        let difference = truncating.as_ref().unwrap_or(difference);
        let merged = difference.merge(tables, upload, &their_pieces, their_entry.size)?;
        let their_path = match choose_in_conflict(facts, merged.overlap) {
            Loser::Neither => None,
            Loser::Draft => return Ok(None),
            Loser::Newest => {
                let path = tables.entries().path(their_entry.id)?;
                Some(tables.contents().set_aside(
                    &their_entry,
                    &their_pieces,
                    &path,
                    self.context.tree.defaults,
                )?)
            }
        };
        // A program that changes the file in place may compute its next write from bytes that theirs has replaced.
        let has_unread_changes =
            facts.pattern == WritePattern::InPlace && facts.newest != Newest::Own;
        let version = store_next_version(tables, attempt, their_entry, merged.pieces, merged.size)?;
        let their_pieces = has_unread_changes.then_some(their_pieces);
        Ok(Some(Outcome::Merged { version, their_pieces, their_path }))
    }

    /// Stores the draft in `lost+found`, unless it has nothing worth keeping.
    fn set_aside(
        &self,
        tables: &Tables<'_>,
        state: &DraftState,
        upload: &Upload,
        afterwards: Afterwards,
    ) -> Result<Outcome> {
        let draft_entry = &state.entry;
        let pieces = upload.store(tables)?;
        let is_closed = state.handles.is_empty();
        let is_empty = draft_entry.size == 0;
        let (is_needless, path) = match tables.entries().named(draft_entry.id)? {
            // After a power loss, a draft may come back that was published already. The file then has its content.
            Some(entry) => {
                let was_appended =
                    state.change == Change::Appended && entry.stamp == draft_entry.stamp;
                let file_has_content = entry.size == draft_entry.size
                    && (was_appended || tables.entries().pieces(draft_entry.id)? == pieces);
                (
                    is_closed && (file_has_content || is_empty),
                    tables.entries().path(draft_entry.id)?,
                )
            }
            // The draft of a removed file is kept only if an earlier attempt has failed, and not for lack of room.
            None if was_removed(&self.context.tree, tables, draft_entry.id, state.origin)? => {
                (!state.stage.outlives_its_file(), state.users.path.clone())
            }
            // The file's name was never committed.
            None => (is_closed && is_empty, state.users.path.clone()),
        };
        if is_needless {
            return Ok(Outcome::Discarded);
        }
        let path =
            tables.contents().set_aside(draft_entry, &pieces, &path, self.context.tree.defaults)?;
        let newest = match afterwards {
            Afterwards::ContinueWith(version) => Some(version),
            Afterwards::FailWithEio => None,
        };
        Ok(Outcome::SetAside { path, newest })
    }
}

/// Makes these pieces the next version of the file whose newest version is `entry`.
fn store_next_version(
    tables: &Tables<'_>,
    attempt: &Attempt,
    mut entry: Entry,
    pieces: Vec<PieceId>,
    size: u64,
) -> Result<Version> {
    entry.stamp = attempt.stamp_after(&entry);
    attempt.copy_attributes_to(&mut entry);
    tables.contents().set(&mut entry, &pieces, size).map(|()| Version { entry, pieces })
}
