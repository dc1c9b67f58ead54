//! Chooses how a *draft*, the writes to an open file that only this node has, is committed as the file's next version.
//!
//! Versions live in the *tree*, the replicated SQLite database of all ordinary files, as lists of *pieces* of 64 KiB.
//! The draft of a removed file is dropped. For any other, [`Publisher::send`] tries these routes in order:
//!
//! | Route | It is tried if the draft | It declines if |
//! |---|---|---|
//! | [`small`](super::small) | Is a [`SmallChange`] | The file has a newer version, or the route saves nothing |
//! | [`append`](super::append) | Only appends | The draft is late, and another node has written since |
//! | [`upload`](super::upload) | Is still not committed | Never |
//!
//! The first two also decline a draft that must not become the next version ([`Publisher::publishable_entry`]). Only an
//! upload can *set a draft aside*, which means to store it in `lost+found`.
//!
//! # Rules
//!
//! - **The commit checks the draft's locks.** A draft lists the file locks that it was written under, and the
//!   transaction that publishes it checks that the tree still has them. Otherwise a lost lock would go unnoticed if
//!   a node is paused between checking the clock and committing, or if the holder writes to another file than the one
//!   that it has locked.

use std::sync::Arc;

use super::Publisher;
use super::attempt::Attempt;
use super::outcome::Outcome;
use crate::choice::WritePattern;
use crate::error::Result;
use crate::open::{Change, Origin, WriterGuard};
use crate::queue::ChangeKind;
use crate::small_change::SmallChange;
use crate::tables::{Entry, FileId, Tables};
use crate::tree::Tree;

/// The result of trying a route.
pub(super) enum RouteResult {
    Done(Outcome),
    /// The next route has to be tried.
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
    // Such a file has no entry either, but nobody has removed it, so its draft has to be kept.
    let was_committed = origin != Origin::NewName && !tree.own_records.has_lost_file(file);
    Ok(match tables.entries().get(file)? {
        Some(entry) => entry.is_removed(),
        // The entry of a removed file stays in the tree only for a moment.
        None => was_committed,
    })
}

impl Publisher {
    /// Gets the draft to the cluster by the cheapest route that works.
    pub(super) async fn send(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: Arc<Attempt>,
    ) -> Result<Outcome> {
        if self.can_drop_with_its_file(&attempt).await? {
            return Ok(Outcome::Discarded);
        }
        // A file that two nodes use as shared memory is always set aside.
        if attempt.state.write_pattern() == WritePattern::SharedMemory {
            return self.send_upload(writer, &attempt).await;
        }
        let small_change =
            SmallChange::from_draft(&self.context.tree, &mut attempt.open.draft.lock())
                .ok()
                .flatten();
        if let Some(change) = small_change
            && let RouteResult::Done(outcome) = self.send_small(&attempt, change).await?
        {
            return Ok(outcome);
        }
        if attempt.state.change == Change::Appended
            && let RouteResult::Done(outcome) = self.send_appended(&attempt).await?
        {
            return Ok(outcome);
        }
        self.send_upload(writer, &attempt).await
    }

    /// Whether the file was removed, and no failed attempt has destined the draft for `lost+found`.
    async fn can_drop_with_its_file(&self, attempt: &Attempt) -> Result<bool> {
        let state = &attempt.state;
        let file = state.entry.id;
        let origin = state.origin;
        let tree = Arc::clone(&self.context.tree);
        let is_gone = move |tables: &Tables<'_>| was_removed(&tree, tables, file, origin);
        // This node's copy of the tree may lag, so a transaction confirms the removal.
        Ok(!state.stage.is_set_aside_on_removal()
            && self.context.tree.get_unless_removed(file)?.is_none()
            && self.context.queue.submit(ChangeKind::Small, is_gone).await?)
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
        // A draft is fenced if it is known in advance that it has to be set aside. That can happen during the attempt,
        // so this reads the draft itself, and not the attempt's snapshot.
        let is_fenced = attempt.open.draft.lock().state.stage.is_fenced();
        let Some(entry) = tables.entries().get_unless_removed(attempt.state.entry.id)? else {
            return Ok(None);
        };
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
        let is_granted =
            paths.iter().all(|path| self.context.tree.check_path_writable(path).is_ok());
        Ok((!is_hidden && is_granted).then_some(entry))
    }
}
