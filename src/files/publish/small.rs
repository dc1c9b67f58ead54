//! Commits a small change of a file in one step, without first uploading its content to the other nodes.
//!
//! Files live in the *tree*, a replicated SQLite database, as lists of *pieces* of 64 KiB. Writes to an open file first
//! collect on this node, in a *draft*. The [`Publisher`] *publishes* the draft, for example at `close`: it commits it
//! as the file's next version. A [`SmallChange`] has the pieces that the draft has changed, each either whole or as a
//! *patch*, its differences from the old piece. A write of 100 bytes into a large file is a typical patch.
//!
//! [`Publisher::apply_small`] makes the new version, and [`Publisher::send_small`] tries two ways to run it:
//!
//! 1. `send_record` runs it as a [record](crate::records): a description of the change that goes into the Raft log
//!    without a transaction of the tree. That needs this node to be the file's sole writer, which it is for the files
//!    of an application that runs here.
//! 2. `send_patches` runs it as one transaction. That is cheaper than an upload only if the change has patches.
//!
//! If neither works, the result is `Declined`, and the caller publishes the draft in another way.
//!
//! An [`Attempt`] is a snapshot of the draft for one try, with the [`Cause`] of the publishing. Its `state.entry` is
//! the file's [`Entry`], with the size that the draft has, but with the version that the draft began with.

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
        // A draft is *late* if it should have been committed long ago, as after a failed attempt. It then needs the
        // conflict checks of a transaction. `is_only_writer` is false if this node also writes to another open version
        // of the file. A record could overtake the transaction that publishes that version.
        if attempt.began_late || !attempt.is_only_writer {
            return Ok(None);
        }
        let durability = match attempt.cause {
            // The call is a `close`, a rename or an unlock. If the application has the setting write-behind, the call
            // may return before a quorum has the record.
            Cause::Call(_) => Durability::WriteBehind,
            // An `fsync` and the node's own periodic publishing always wait for a quorum.
            Cause::Sync(_) | Cause::Writeback => Durability::Awaited,
        };
        // The kind says how much free disk space the change needs.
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
    /// or if the draft must not be published, for example because a file lock under which it was written is lost.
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
        // By the stamp, a writer that retries after a timeout recognises that its change was committed.
        let mut entry = Entry { size: draft_entry.size, stamp: attempt.stamp_after(&old), ..old };
        attempt.copy_attributes_to(&mut entry);
        let mut pieces = tables.entries().pieces(draft_entry.id)?;
        pieces.resize(draft_entry.size.div_ceil(PIECE_BYTES) as usize, HOLE);
        // This puts the ids of the changed pieces into `pieces`, and returns those pieces with their content.
        let changed = change.assign_ids(tables, &mut pieces)?;
        entry.version = tables.next_number()?;
        // This writes the new version into the tables.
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
