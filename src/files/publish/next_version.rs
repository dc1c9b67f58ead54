//! The transaction that makes a file's next version from an uploaded *draft*, the writes that only this node had.
//!
//! The draft began with one version of the file, its *base*. A version is a list of *pieces* of 64 KiB. Another node may
//! have committed a version meanwhile, so [`choose`] picks one of four ways:
//!
//! - **Publish:** the file still has the base, and the draft becomes the next version.
//! - **Merge:** the bytes that the draft has changed are written onto the other node's version.
//! - **Discard:** the draft has nothing to add to that version.
//! - **[Set aside](super::set_aside):** the draft is stored as a separate file in `lost+found`.

use super::Publisher;
use super::attempt::Attempt;
use super::outcome::{Outcome, Version};
use super::set_aside::Afterwards;
use crate::choice::{
    Choice, Loser, NewestOrigin, PublishFacts, WritePattern, choose, choose_in_conflict,
};
use crate::error::Result;
use crate::merge::{DraftChanges, Upload};
use crate::tables::{Entry, HOLE, PieceId, Tables};

impl Publisher {
    /// Runs the transaction. `upload` has the draft's content, and `difference` says where that differs from the base.
    pub(super) fn make_version(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        upload: &Upload,
        difference: &DraftChanges,
    ) -> Result<Outcome> {
        let state = &attempt.state;
        let set_draft_aside = |afterwards| self.set_draft_aside(tables, state, upload, afterwards);
        // There is no such entry if the file is gone, or if the draft has lost a lock or the right to write the file.
        let Some(entry) = self.publishable_entry(tables, attempt)? else {
            return set_draft_aside(Afterwards::FailWithEio);
        };
        let facts = attempt.facts(&entry, tables.now_ns());
        let newest = Version { pieces: tables.entries().pieces(entry.id)?, entry };
        match choose(facts) {
            Choice::Publish => {
                let mut pieces = upload.store(tables)?;
                use_present_ids(&mut pieces, difference, &newest.pieces);
                store_next_version(tables, attempt, newest.entry, pieces, state.entry.size)
                    .map(Outcome::Published)
            }
            Choice::Merge => {
                match self.merge_into(tables, attempt, upload, difference, newest, facts)? {
                    Some(outcome) => Ok(outcome),
                    None => set_draft_aside(Afterwards::FailWithEio),
                }
            }
            // The draft has only emptied the file, which another writer has filled since. The programs go on with that
            // version, as after a merge.
            Choice::Discard => {
                Ok(Outcome::Merged { version: newest, unread_pieces: None, loser_path: None })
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
        difference: &DraftChanges,
        newest: Version,
        facts: PublishFacts,
    ) -> Result<Option<Outcome>> {
        let Version { entry: their_entry, pieces: their_pieces } = newest;
        // If both sides have written the file from scratch, the draft replaces theirs completely. But a draft that
        // began with an empty file may never have truncated it, and a merge would keep the end of theirs. So merge as
        // if it had truncated to zero.
        let replaces_all = facts.are_both_whole() && difference.base_size == 0;
        let truncating =
            replaces_all.then(|| DraftChanges { truncated_to: Some(0), ..difference.clone() });
        let difference = truncating.as_ref().unwrap_or(difference);
        let merged = difference.merge(tables, upload, &their_pieces, their_entry.size)?;
        let loser_path = match choose_in_conflict(facts, merged.overlap) {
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
        // A program that changes the file in place may compute its next write from bytes that theirs has replaced. That
        // does not apply if "theirs" is only an earlier attempt of this same draft.
        let has_unread_changes =
            facts.pattern == WritePattern::InPlace && facts.newest != NewestOrigin::Own;
        let version = store_next_version(tables, attempt, their_entry, merged.pieces, merged.size)?;
        let unread_pieces = has_unread_changes.then_some(their_pieces);
        Ok(Some(Outcome::Merged { version, unread_pieces, loser_path }))
    }
}

/// Gives each piece that the draft has not changed the id that it has in the file now. The leader *packs* large files in
/// the background, which changes the ids of their pieces without changing the version, and the old ids are deleted.
fn use_present_ids(pieces: &mut [PieceId], difference: &DraftChanges, present_ids: &[PieceId]) {
    let base = difference.base.iter().flatten();
    for ((id, base_id), present_id) in pieces.iter_mut().zip(base).zip(present_ids) {
        if id == base_id && *id != HOLE {
            *id = *present_id;
        }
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
    tables.contents().set_new_version(&mut entry, &pieces, size).map(|()| Version { entry, pieces })
}
