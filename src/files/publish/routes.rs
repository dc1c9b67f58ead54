//! Chooses how a *draft*, the writes to an open file that only this node has, is committed as the file's next version.
//!
//! Versions live in the *tree*, the replicated SQLite database of all ordinary files, as lists of *pieces* of 64 KiB.
//! [`Publisher::send`] tries these routes in order, and takes the first whose condition holds:
//!
//! | Route | Condition | What is committed |
//! |---|---|---|
//! | Record | A [`SmallChange`] to a file of an application that runs here | An entry of the Raft log, with no transaction of the tree |
//! | Patches | A small change with *patches*, pieces that are stored as their differences from the old ones | One transaction |
//! | Append | The draft only appends | Transactions that append to the newest version, whoever has made it |
//! | Upload | None | See [`super::upload`] |
//!
//! The first two also require that the file still has the version that the draft began with. Only an upload can merge
//! a draft, or *set it aside*, which means to store it in `lost+found` because it must not become the next version.
//!
//! # Rules
//!
//! - **The commit checks the draft's locks.** A draft lists the file locks that it was written under, and the
//!   transaction that publishes it checks that the tree still has them. Otherwise a lost lock would go unnoticed if
//!   a node is paused between checking the clock and committing, or if the holder writes to another file than the one
//!   that it has locked.

use std::sync::Arc;

use super::attempt::Attempt;
use super::outcome::{Outcome, Version};
use super::{Cause, Publisher};
use crate::choice::WritePattern;
use crate::error::Result;
use crate::open::{Change, Origin, WriterGuard};
use crate::queue::ChangeKind;
use crate::records::{ChangeScope, Durability};
use crate::small_change::SmallChange;
use crate::tables::{Action, Entry, FileId, HOLE, NewContent, PIECE_BYTES, Tables};
use crate::tree::Tree;

/// Appends of up to this size are published in one transaction, so no other node's append comes between them.
const APPEND_BYTES_MAX: u64 = 2 << 20;

/// The result of trying one of the first three routes.
enum Tried {
    Done(Outcome),
    /// The draft has to be merged or set aside, or the route does not pay.
    Declined,
}

/// Whether a program has removed the file, so that its draft may be dropped.
pub(super) fn was_removed(
    tree: &Tree,
    tables: &Tables<'_>,
    file: FileId,
    origin: Origin,
) -> Result<bool> {
    // In an application's directory, `open` can create a file before the name is committed, and that commit can fail.
    let may_never_have_existed = origin == Origin::NewName || tree.own_records.has_lost_file(file);
    Ok(match tables.entries().get(file)? {
        Some(entry) => entry.is_removed(),
        // The entry of a removed file stays in the tree only for a moment.
        None => !may_never_have_existed,
    })
}

impl Publisher {
    /// Gets the draft to the cluster by the cheapest route that works.
    pub(super) async fn send(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: Arc<Attempt>,
    ) -> Result<Outcome> {
        let open = &attempt.open;
        let state = &attempt.state;
        let file = state.entry.id;
        let origin = state.origin;
        let tree = Arc::clone(&self.context.tree);
        let is_gone = move |tables: &Tables<'_>| was_removed(&tree, tables, file, origin);
        // The draft of a removed file is dropped, unless a failed attempt has destined it for `lost+found`. This
        // node's copy of the tree may lag, so a transaction confirms the removal.
        if !state.stage.outlives_its_file()
            && self.context.tree.named(file)?.is_none()
            && self.context.queue.submit(ChangeKind::Small, is_gone).await?
        {
            return Ok(Outcome::Discarded);
        }
        let pattern = state.write_pattern();
        let small_change = match pattern {
            // A file that two nodes use as shared memory is always set aside, which only an upload can do.
            WritePattern::SharedMemory => None,
            _ => SmallChange::from_draft(&self.context.tree, &mut open.draft.lock()).ok().flatten(),
        };
        if let Some(change) = small_change
            && let Tried::Done(outcome) = self.send_small(&attempt, change).await?
        {
            return Ok(outcome);
        }
        if pattern == WritePattern::FailedAppend
            && let Tried::Done(outcome) = self.send_appended(&attempt).await?
        {
            return Ok(outcome);
        }
        self.send_upload(writer, &attempt).await
    }

    /// Sends a small change as a record if one can be made, and otherwise as patches.
    async fn send_small(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        change: SmallChange,
    ) -> Result<Tried> {
        match self.send_record(attempt, &change).await? {
            Some(tried) => Ok(tried),
            None => self.send_patches(attempt, change).await,
        }
    }

    /// Logs a small change as a [record](crate::records). Returns `None` if no record can be made now.
    async fn send_record(&self, attempt: &Attempt, change: &SmallChange) -> Result<Option<Tried>> {
        let draft_entry = &attempt.state.entry;
        let Some(sole_writer) = self.context.recorder.writer_of(draft_entry.id) else {
            // The file belongs to no application that runs here.
            return Ok(None);
        };
        // A record could overtake the transaction that publishes another open version of the file.
        if attempt.is_late || !attempt.is_only_writer {
            return Ok(None);
        }
        // With write-behind, a call other than `fsync` may return before a quorum has the record.
        let is_call = matches!(attempt.cause, Cause::Call(_));
        let durability = if is_call { Durability::WriteBehind } else { Durability::Awaited };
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

    /// Commits a small change as one transaction of the tree, which pays only if it has patches.
    async fn send_patches(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        change: SmallChange,
    ) -> Result<Tried> {
        let draft_entry = &attempt.state.entry;
        let is_opened_version = |entry: Entry| entry.version == draft_entry.version;
        if !change.has_patches()
            || !self.context.tree.named(draft_entry.id)?.is_some_and(is_opened_version)
        {
            return Ok(Tried::Declined);
        }
        let kind = attempt.change_kind(&change);
        let (this, attempt) = (Arc::clone(self), Arc::clone(attempt));
        self.context
            .queue
            .submit(kind, move |tables| this.apply_small(tables, &attempt, &change))
            .await
    }

    /// Applies a small change as the file's next version, unless the draft has to be merged or set aside.
    fn apply_small(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        change: &SmallChange,
    ) -> Result<Tried> {
        let state = &attempt.state;
        let draft_entry = &state.entry;
        let Some(old) = self
            .publishable_entry(tables, attempt)?
            .filter(|old| old.version == draft_entry.version)
        else {
            return Ok(Tried::Declined);
        };
        let mut entry = Entry { size: draft_entry.size, stamp: attempt.stamp_after(&old), ..old };
        attempt.copy_attributes_to(&mut entry);
        let mut pieces = tables.entries().pieces(draft_entry.id)?;
        pieces.resize(draft_entry.size.div_ceil(PIECE_BYTES) as usize, HOLE);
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
        Ok(Tried::Done(Outcome::Published(Version { entry, pieces })))
    }

    /// Adds what the draft has appended to the newest version, in as many transactions as it needs.
    async fn send_appended(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Tried> {
        let size = attempt.state.entry.size;
        let kind =
            ChangeKind::Content(size.saturating_sub(attempt.state.base_size).min(APPEND_BYTES_MAX));
        loop {
            let attempt = Arc::clone(attempt);
            let this = Arc::clone(self);
            let append = move |tables: &Tables<'_>| this.append_next_part(tables, &attempt);
            match self.context.queue.submit_and_fetch(kind, append).await? {
                Some((end, outcome)) if end >= size => return Ok(Tried::Done(outcome)),
                Some(_) => {}
                None => return Ok(Tried::Declined),
            }
        }
    }

    /// Appends the draft's next [`APPEND_BYTES_MAX`] to the newest version, within a transaction. Returns the offset in
    /// the draft up to which all is appended, with the outcome so far. `None` means that the draft has to be set aside.
    fn append_next_part(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
    ) -> Result<Option<(u64, Outcome)>> {
        let draft_entry = &attempt.state.entry;
        let Some(mut entry) = self.publishable_entry(tables, attempt)? else { return Ok(None) };
        // The tree stores how much of the draft with this stamp (its random id) it has, so a retry appends nothing
        // twice.
        let mut end = tables
            .contents()
            .appended(draft_entry.id, draft_entry.stamp)?
            .unwrap_or(attempt.state.base_size);
        let is_merged = entry.version != draft_entry.version;
        if end < draft_entry.size {
            if attempt.facts(&entry, tables.now_ns()).is_too_late() {
                return Ok(None);
            }
            let bytes =
                attempt.open.draft.lock().read(&self.context.tree, end, APPEND_BYTES_MAX)?;
            end += bytes.len() as u64;
            attempt.copy_attributes_to(&mut entry);
            tables.contents().append(&mut entry, &bytes, (draft_entry.stamp, end))?;
        }
        let version = Version { entry, pieces: tables.entries().pieces(draft_entry.id)? };
        let outcome = if is_merged {
            Outcome::Merged { version, their_pieces: None, their_path: None }
        } else {
            Outcome::Published(version)
        };
        Ok(Some((end, outcome)))
    }

    /// Returns the file's entry if the draft may become its next version, and `None` if it has to be set aside.
    pub(super) fn publishable_entry(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
    ) -> Result<Option<Entry>> {
        // The check runs in the publishing transaction, so a paused node cannot publish under a lock that it has lost.
        for locker in &attempt.state.edits.lock_owners {
            if !tables.locks().has_lock(*locker)? {
                return Ok(None);
            }
        }
        // A draft is fenced if it is known in advance that it has to be set aside.
        let is_fenced = attempt.open.draft.lock().state.stage.is_fenced();
        let Some(entry) = tables.entries().named(attempt.state.entry.id)? else { return Ok(None) };
        if is_fenced {
            return Ok(None);
        }
        let path = tables.entries().path(entry.id)?;
        // A replicated database may have taken the file's place, and nobody would find the new version.
        let is_hidden = self.context.tree.is_hidden(tables, &entry, &path)?;
        // Only the node that runs an application has the *grant* to write its directory. That counts for each name of
        // the file.
        let paths =
            if entry.extra_names == 0 { vec![path] } else { tables.entries().paths(&entry)? };
        let is_granted = paths.iter().all(|path| self.context.tree.check_grant(path).is_ok());
        Ok((!is_hidden && is_granted).then_some(entry))
    }
}
