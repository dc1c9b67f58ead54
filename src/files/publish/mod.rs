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
//!    After a failure, it keeps the draft for a [`retry`].
//!
//! [`refresh`] goes the other way, and brings an open file up to a version that another node has published.
//!
//! # Rules
//!
//! - **A draft is never dropped.** A draft stays until it is published or stored in `lost+found`, or its file is
//!   removed. Otherwise data would be lost, because a shell ignores the error of `close`.

mod append;
mod attempt;
mod lateness;
mod next_version;
mod outcome;
mod refresh;
mod retry;
mod routes;
mod set_aside;
mod small;
mod upload;

use std::sync::Arc;
use std::time::Duration;

use self::attempt::Attempt;
use crate::context::Context;
use crate::error::Result;
use crate::open::{OpenFile, SplitAppend, WriterGuard};

/// How long publishing waits for the second request of an append that the kernel has split, and how often it checks.
const SPLIT_APPEND_TIMEOUT: Duration = Duration::from_secs(1);
const SPLIT_APPEND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why a draft is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The thread with this id closes, renames or unlocks. An application can have the setting *write-behind*, with
    /// which such a call in its directory may return before a quorum has the change.
    Call(u32),
    /// The thread with this id syncs, and always waits for a quorum.
    Sync(u32),
    /// The node publishes it of its own accord, as in the periodic writeback. No program has asked for the commit.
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
        let _content_hold = self.context.tree.holds.take();
        let outcome = self.send(writer, attempt).await;
        if outcome.as_ref().is_err_and(|error| error.errno() == libc::ENOSPC) {
            // The name of a new file may be uncommitted too. `fold` commits such names to the tree without their
            // content, which needs less room. The file can then be removed on any node.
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
}
