//! The transaction that makes a file's next version from a *draft*, the writes that only this node had.
//!
//! Ordinary files are stored in a replicated SQLite database, and `tables` is a transaction of it. A file has a row of
//! metadata there, its [`Entry`], and a list of the ids of its *pieces* of 64 KiB. The [`Publisher`] commits drafts. It
//! has uploaded most of the content already, and calls [`Publisher::make_version`] with these arguments:
//!
//! - `attempt` describes this try to commit the draft, and has the draft's metadata (`state`).
//! - `upload` has the draft's pieces: the ids of the uploaded ones, and the bytes of the rest.
//! - `difference` says which bytes the draft has changed since its *base*, the version that it began with.
//!
//! Another node may have committed a version meanwhile. So [`choose`] picks one of four ways, by the `facts`: how the
//! program has written the file (such as in place, or from scratch), and where the file's newest version comes from.
//!
//! - **Publish:** the newest version is still the base, and the draft becomes the next one.
//! - **Merge:** the bytes that the draft has changed are written onto the newest version ([`Publisher::merge_into`]).
//!   If two nodes have changed different parts of the file, both changes stay.
//! - **Discard:** the draft has nothing to add to the newest version.
//! - **[Set aside](super::set_aside):** the draft is stored as a separate file in `lost+found`. Its programs get an
//!   error, and then either go on with the newest version, or get EIO until they open the file again.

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
    /// Does the work of the transaction, and returns what has become of the draft.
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

    /// Merges the draft into `newest`, another writer's version ("theirs"). If the two conflict over the same bytes,
    /// one loses and goes to `lost+found`. If theirs loses, this function stores it there. If the draft loses, it
    /// returns `None`, and the caller does so.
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
        // If both sides have written the whole file from scratch, the draft has to replace theirs completely. A draft
        // that has truncated the file does that anyway. A draft whose base was empty had no need to truncate, so the
        // merge would keep the end of theirs if that is longer. Such a draft is treated as if it had truncated to zero.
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
        // A program that changes the file in place may compute its next write from bytes that it read before the merge.
        // So the outcome names their pieces, and the program must read their changes before it may overwrite them. That
        // is not needed if "theirs" is only an earlier attempt of this same draft (`Own`).
        let has_unread_changes =
            facts.pattern == WritePattern::InPlace && facts.newest != NewestOrigin::Own;
        let version = store_next_version(tables, attempt, their_entry, merged.pieces, merged.size)?;
        let unread_pieces = has_unread_changes.then_some(their_pieces);
        Ok(Some(Outcome::Merged { version, unread_pieces, loser_path }))
    }
}

/// Gives each piece that the draft has not changed the id that it has in the file now (`present_ids`).
///
/// The draft still has the ids of its base. But the leader reorganises the storage of large files in the background,
/// which gives their pieces new ids within the same version, and deletes the old ones. A [`HOLE`] is a piece of zeros
/// that is not stored, and so needs no new id.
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
    // The stamp also records whether this version has replaced the whole file, which a later merge has to know.
    entry.stamp = attempt.stamp_after(&entry);
    attempt.copy_attributes_to(&mut entry);
    tables.contents().set_new_version(&mut entry, &pieces, size).map(|()| Version { entry, pieces })
}
