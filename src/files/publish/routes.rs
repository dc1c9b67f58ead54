//! Chooses how a *draft*, the writes to an open file that only this node has, is *published*: committed as the file's
//! next version.
//!
//! Ordinary files live in the *tree*, a replicated SQLite database in which each has a row, its [`Entry`]. The
//! [`Publisher`] commits drafts to it. For each try it makes an [`Attempt`], in which `state` is a snapshot of the
//! draft's state, and `open.draft` is the draft itself. [`Publisher::send`] takes the first of these ways that works:
//!
//! 1. If a program has removed the file ([`was_removed`]), the draft is dropped.
//! 2. `send_small` commits a draft that changes little (a [`SmallChange`]) in one step. It declines if the file has got
//!    a newer version meanwhile, or if an upload would be as cheap.
//! 3. `send_appended` adds a draft that only appends to the file's newest version. It declines if the draft should have
//!    been committed long ago, and another node has written since.
//! 4. `send_upload` sends the content ahead of the commit, and never declines.
//!
//! The last three are the *routes*, and each has a file of its own. [`Publisher::publishable_entry`] tells them whether
//! the draft may still become the next version. If it may not, it has to be *set aside*: stored in `lost+found`. Only
//! an upload can do that, so the other routes then decline.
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

/// Whether a program has removed the file, so that its draft may be dropped. `origin` says whether the file's name was
/// committed when the draft began (`Tree`) or not yet (`NewName`).
pub(super) fn was_removed(
    tree: &Tree,
    tables: &Tables<'_>,
    file: FileId,
    origin: Origin,
) -> Result<bool> {
    // A missing entry means a removal only if the file once had an entry. In an application's directory, `open` can
    // create a file before the name is committed, and that commit can be lost (`has_lost_file`). Nobody has removed
    // such a file, so its draft has to be kept.
    let was_committed = origin != Origin::NewName && !tree.own_records.has_lost_file(file);
    Ok(match tables.entries().get(file)? {
        Some(entry) => entry.is_removed(),
        // The entry of a removed file stays in the tree only for a moment.
        None => was_committed,
    })
}

impl Publisher {
    /// Gets the draft to the cluster by the cheapest route that works. `writer` is the lock that keeps programs from
    /// writing to the draft meanwhile.
    pub(super) async fn send(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: Arc<Attempt>,
    ) -> Result<Outcome> {
        if self.can_drop_with_its_file(&attempt).await? {
            return Ok(Outcome::Discarded);
        }
        // Programs use the file as shared memory, and those on another node did so first. Such a draft is always set
        // aside, which takes an upload.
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

    /// Whether the file was removed, and the draft may go with it. A draft that an earlier attempt has failed to
    /// publish is set aside instead, unless the cause was a full disk (`is_set_aside_on_removal`).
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

    /// Returns the file's entry if the draft may become its next version. Returns `None` if the draft has to be set
    /// aside, for one of these reasons, in the order of the checks:
    ///
    /// 1. A file lock under which it was written is lost.
    /// 2. The file was removed.
    /// 3. The draft is *fenced*: marked for `lost+found` already, as after the loss of the right to write its
    ///    directory.
    /// 4. A database hides the file.
    /// 5. This node may not write one of the file's paths.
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
        // The draft can be fenced during the attempt, so this reads the draft itself, and not the attempt's snapshot.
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
        // Only the node that runs an application may write its directory. A file with hard links (`extra_names`) has
        // several paths, and each has to be writable.
        let paths =
            if entry.extra_names == 0 { vec![path] } else { tables.entries().paths(&entry)? };
        let is_granted =
            paths.iter().all(|path| self.context.tree.check_path_writable(path).is_ok());
        Ok((!is_hidden && is_granted).then_some(entry))
    }
}
