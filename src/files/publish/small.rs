//! Commits a *draft* (the writes to an open file that only this node has) that is a [`SmallChange`], without an upload.
//!
//! Versions live in the *tree*, the replicated SQLite database of all ordinary files, as lists of *pieces* of 64 KiB.
//! [`Publisher::apply_small`] makes the next one, provided that the file still has the version that the draft began
//! with. It runs in one of two ways:
//!
//! 1. As a [record](crate::records), which is an entry of the Raft log that needs no transaction of the tree. That is
//!    possible only for a file of an application that runs on this node.
//! 2. Otherwise as one transaction. That is cheaper than an upload only if the change has *patches*, which are pieces
//!    that are stored as their differences from the old ones.

use std::sync::Arc;

use super::attempt::Attempt;
use super::outcome::{Outcome, Version};
use super::routes::RouteResult;
use super::{Cause, Publisher};
use crate::error::Result;
use crate::open::Change;
use crate::records::{ChangeScope, Durability};
use crate::small_change::SmallChange;
use crate::tables::{Action, Entry, HOLE, NewContent, PIECE_BYTES, Tables};

impl Publisher {
    /// Sends a small change as a record if one can be made, and otherwise as patches.
    pub(super) async fn send_small(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        change: SmallChange,
    ) -> Result<RouteResult> {
        match self.send_record(attempt, &change).await? {
            Some(result) => Ok(result),
            None => self.send_patches(attempt, change).await,
        }
    }

    /// Runs [`Self::apply_small`] as a record, and returns its result. `None` means that no record can be made now.
    async fn send_record(
        &self,
        attempt: &Attempt,
        change: &SmallChange,
    ) -> Result<Option<RouteResult>> {
        let draft_entry = &attempt.state.entry;
        let Some(sole_writer) = self.context.recorder.writer_of(draft_entry.id) else {
            // The file belongs to no application that runs here.
            return Ok(None);
        };
        // A late draft needs the conflict checks of a transaction. And a record could overtake the transaction that
        // publishes another open version of the file.
        if attempt.began_late || !attempt.is_only_writer {
            return Ok(None);
        }
        let durability = match attempt.cause {
            // If the application has the setting write-behind, the call may return before a quorum has the record.
            Cause::Call(_) => Durability::WriteBehind,
            Cause::Sync(_) | Cause::Writeback => Durability::Awaited,
        };
        let kind = attempt.change_kind(change);
        // The new version must get a number above that of the old one.
        let scope = ChangeScope {
            entries: &[draft_entry.id],
            kind,
            durability,
            numbers_above: draft_entry.version,
        };
        let publish = |tables: &Tables<'_>| self.apply_small(tables, attempt, change);
        self.context.recorder.record_or_decline(&sole_writer, &scope, &publish).await
    }

    /// Runs [`Self::apply_small`] as a transaction, if the change has patches.
    async fn send_patches(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        change: SmallChange,
    ) -> Result<RouteResult> {
        let draft_entry = &attempt.state.entry;
        let is_opened_version = |entry: Entry| entry.version == draft_entry.version;
        if !change.has_patches()
            || !self.context.tree.get_unless_removed(draft_entry.id)?.is_some_and(is_opened_version)
        {
            return Ok(RouteResult::Declined);
        }
        let kind = attempt.change_kind(&change);
        let (this, attempt) = (Arc::clone(self), Arc::clone(attempt));
        self.context
            .queue
            .submit(kind, move |tables| this.apply_small(tables, &attempt, &change))
            .await
    }

    /// Makes the change the file's next version. It declines if the file has a newer version than the draft began with,
    /// or if the draft must not be published.
    fn apply_small(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        change: &SmallChange,
    ) -> Result<RouteResult> {
        let state = &attempt.state;
        let draft_entry = &state.entry;
        let Some(old) = self
            .publishable_entry(tables, attempt)?
            .filter(|old| old.version == draft_entry.version)
        else {
            return Ok(RouteResult::Declined);
        };
        let mut entry = Entry { size: draft_entry.size, stamp: attempt.stamp_after(&old), ..old };
        attempt.copy_attributes_to(&mut entry);
        let mut pieces = tables.entries().pieces(draft_entry.id)?;
        pieces.resize(draft_entry.size.div_ceil(PIECE_BYTES) as usize, HOLE);
        // This puts the ids of the changed pieces into `pieces`, and returns those pieces with their content.
        let changed = change.assign_ids(tables, &mut pieces)?;
        entry.version = tables.next_number()?;
        tables.perform(Action::Content(NewContent {
            entry: entry.clone(),
            previous_version: draft_entry.version,
            sets_permissions: state.new_permissions.is_some(),
            is_appended: state.change == Change::Appended,
            pieces: changed,
            path: tables.entries().path(draft_entry.id)?,
        }))?;
        // The action has stored this change time in the tree.
        entry.ctime_ns = tables.now_ns();
        Ok(RouteResult::Done(Outcome::Published(Version { entry, pieces })))
    }
}
