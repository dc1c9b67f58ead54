//! *Publishes* a draft: commits what programs on this node have written to a file as the file's next version.
//!
//! A *draft* holds the writes to an open file that only this node has. It is published by `close`, `fsync`, a rename or
//! an unlock, and by the periodic writeback. One transaction of the *tree*, the replicated SQLite database of all
//! ordinary files, switches a file to its next version, so other nodes see only whole versions.
//!
//! [`Publisher::publish`] locks out further writes, and then goes through these steps:
//!
//! 1. It copies the draft's metadata into an [`Attempt`].
//! 2. It sends the draft to the cluster by the cheapest of the [`routes`]. The most general one, [`upload`], also
//!    resolves a conflict with a version that another node has committed meanwhile.
//! 3. It applies the [`outcome`] to the open file, which usually gets a new, unchanged draft of the new version.
//!
//! # Rules
//!
//! - **A draft is never dropped.** A draft stays until it is published or stored in `lost+found`, or its file is
//!   removed. Otherwise data would be lost, because a shell ignores the error of `close`.

mod attempt;
mod outcome;
mod routes;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use self::attempt::Attempt;
use crate::context::Context;
use crate::error::Result;
use crate::instance::FileInstance;
use crate::open::{Change, Draft, OpenFile, SplitAppend, WriterGuard};

/// How long publishing waits for the second request of an append that the kernel has split, and how often it checks.
const SPLIT_APPEND_TIMEOUT: Duration = Duration::from_secs(1);
const SPLIT_APPEND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why a draft is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The thread with this id closes, renames or unlocks. In the directory of an application that is set to
    /// write-behind, the call may return before a quorum has the change.
    Call(u32),
    /// The thread with this id syncs, and always waits for a quorum.
    Sync(u32),
    /// No program has asked for it.
    Writeback,
}

/// Commits drafts, and updates them to the versions that other nodes have committed. It holds the file's writer's lock
/// (`OpenFile::writer`) meanwhile, so a draft does not change while it is on its way.
pub struct Publisher {
    context: Arc<Context>,
}

impl Publisher {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    /// Publishes the draft of an open file, if it has changes. After an error the draft stays, and the writeback tries
    /// again, because programs ignore the errors of `close`.
    pub(crate) async fn publish(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        cause: Cause,
    ) -> Result<()> {
        if !open.draft.lock().state.is_unpublished() {
            return Ok(());
        }
        let writer = self.lock_between_appends(open, cause).await;
        self.publish_locked(&writer, open, cause).await
    }

    /// Like [`Self::publish`], for a caller that holds the writer's lock already.
    pub(crate) async fn publish_locked(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        open: &Arc<OpenFile>,
        cause: Cause,
    ) -> Result<()> {
        let state = open.draft.lock().state.clone();
        if !state.is_unpublished() {
            return Ok(());
        }
        let attempt = Arc::new(Attempt::new(&self.context.open_files, open, state, cause));
        // Another node may replace the new version right after the commit. This guard keeps the version's content from
        // being deleted until `apply_outcome` has made a draft that refers to it.
        let _hold = self.context.tree.holds.take();
        let outcome = self.send(writer, attempt).await;
        if outcome.as_ref().is_err_and(|error| error.errno() == libc::ENOSPC) {
            // The name of a new file may be uncommitted too. `fold` stores such names in the tree, which needs less
            // room. The file can then be removed on any node.
            let _ = self.context.queue.fold().await;
        }
        self.apply_outcome(open, outcome)
    }

    /// Takes the writer's lock at a moment when no append is half written. The kernel can split one write(2) into two
    /// requests, and another node's append must not come between the halves.
    async fn lock_between_appends<'a>(&self, open: &'a OpenFile, cause: Cause) -> WriterGuard<'a> {
        loop {
            let writer = open.writer.lock().await;
            let split = open.draft.lock().split_append;
            let Some(SplitAppend { thread, at: began }) = split else { return writer };
            // If the appending thread has made another call, its write(2) is over.
            let is_same_thread = [Cause::Call(thread), Cause::Sync(thread)].contains(&cause);
            if is_same_thread || began.elapsed() > SPLIT_APPEND_TIMEOUT {
                return writer;
            }
            drop(writer);
            self.context.tree.sleep(SPLIT_APPEND_POLL_INTERVAL).await;
        }
    }

    /// Updates an open file to the newest version, for a program that has just got a lock. Any local writes are
    /// published first, so the program sees them on top of that version.
    pub async fn refresh(self: &Arc<Self>, instance: FileInstance) -> Result<()> {
        // This fails with EIO if the draft must not be published, for example because its file lock may be lost.
        let open = self.context.leases.open_unless_fenced(instance)?;
        let read_newer_version = |draft: &Draft| {
            self.context.tree.read(|tables| {
                let entry = tables.entries().named(instance.file)?;
                let entry = entry.filter(|entry| entry.version > draft.state.entry.version);
                entry.map(|entry| Ok((entry, tables.entries().pieces(instance.file)?))).transpose()
            })
        };
        let version = open.draft.lock().state.entry.version;
        if self.context.tree.named(instance.file)?.is_some_and(|entry| entry.version > version) {
            self.publish(&open, Cause::Writeback).await?;
            let _writer = open.writer.lock().await;
            let mut draft = open.draft.lock();
            // Check again under the lock. A program may have written or closed the file, or the publishing above may
            // have brought the newest version already.
            if draft.state.change == Change::None
                && !draft.state.handles.is_empty()
                && let Some((entry, pieces)) = read_newer_version(&draft)?
            {
                let old_draft = draft.rebase(entry, pieces);
                self.context.notifier.changed_beneath_kernel(&open, &draft, Some(old_draft));
            }
        }
        // A program that takes a lock is expected to read again, so it may overwrite what other nodes have changed.
        open.draft.lock().unread_changes.clear();
        let has_outdated_pages = open.cache.lock().is_behind();
        if has_outdated_pages { self.context.notifier.drop_cache(&open).await } else { Ok(()) }
    }
}
