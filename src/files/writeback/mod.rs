//! Commits what programs have written although they neither close nor sync the file.
//!
//! Writes to an open file collect in a *draft* on their node, until the node *publishes* it: commits it to a quorum as
//! the file's next version. Users are promised that this takes at most 5 s, so that losing a machine is no worse than a
//! power cut on a local disk. A draft whose last attempt to publish has failed is *overdue*.
//!
//! [`Writeback::run`] is the background loop that publishes old drafts, and retries overdue ones. Stores through memory
//! mappings reach a draft only when the kernel writes them back, which [`Writeback::flush_mappings`] asks for.
//! [`Writeback::publish_all`] does both for all files when the mount ends.
//!
//! [`pacing`] keeps a fast writer from outrunning the cluster, and [`status`] reports what only this node has.
//!
//! # Rules
//!
//! - **Open files are written back.** A draft is published 2 s after its first change, and the kernel is asked for
//!   changed mappings every second. Otherwise a program that keeps its index open for weeks would lose all of it with
//!   its machine.

mod pacing;
mod status;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::executor::block_on;
use futures::future::{Either, LocalBoxFuture, join_all, select};
use futures::stream::FuturesUnordered;

use crate::context::Context;
use crate::error::Result;
use crate::instance::FileInstance;
use crate::open::{Draft, OpenFile};
use crate::publish::{Cause, Publisher};

/// A draft is published this long after its first change. With the two periods below, that leaves more than a second of
/// the promised five for the commit.
const WRITEBACK_DELAY: Duration = Duration::from_secs(2);
/// How often the drafts are checked.
const WRITEBACK_PERIOD: Duration = Duration::from_millis(500);
/// How often the kernel is asked to write back changed mappings.
pub(crate) const MAPPINGS_PERIOD: Duration = Duration::from_secs(1);

/// How many drafts are written back at the same time.
const RUNNING_MAX: usize = 64;

/// After a failure, an attempt rests for this many times as long as it took, and counts as running meanwhile. A large
/// file that finds no room must not keep a processor busy.
const REST_FACTOR: u32 = 10;

/// Whether a draft has to be published now. One that the previous daemon has changed has no `changed_at`, and counts as
/// old.
fn is_due(draft: &Draft) -> bool {
    let state = &draft.state;
    let is_old = draft.changed_at.is_none_or(|at| at.elapsed() >= WRITEBACK_DELAY);
    state.is_unpublished() && (is_old || state.stage.is_overdue() || !state.has_writer())
}

/// Publishes drafts that no `close` or `fsync` publishes, and reports what only this node has.
pub struct Writeback {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
}

impl Writeback {
    pub(crate) fn new(context: &Arc<Context>, publisher: &Arc<Publisher>) -> Self {
        Self { context: Arc::clone(context), publisher: Arc::clone(publisher) }
    }

    /// Publishes the drafts that are due, until the node stops. A large file delays no other one.
    pub(crate) async fn run(weak: Weak<Self>) {
        let mut attempts = Attempts::default();
        while let Some(writeback) =
            weak.upgrade().filter(|writeback| !writeback.context.tree.is_stopped())
        {
            writeback.run_period(&mut attempts).await;
        }
    }

    /// Goes through the open files once, and drives the attempts for one [`WRITEBACK_PERIOD`].
    async fn run_period(self: &Arc<Self>, attempts: &mut Attempts) {
        let mut period = pin!(self.context.tree.sleep(WRITEBACK_PERIOD));
        let mut unchecked = self.context.open_files.all();
        loop {
            self.start_due_attempts(&mut unchecked, attempts);
            if attempts.running.is_empty() {
                return period.await;
            }
            let Either::Right((Some(instance), _)) =
                select(period.as_mut(), attempts.running.next()).await
            else {
                // The period is over. The next one goes through all files again.
                return;
            };
            // An attempt has ended, which makes room for another.
            attempts.files.remove(&instance);
        }
    }

    /// Takes files from `unchecked` while there is room for an attempt, and starts one for each draft that is due.
    fn start_due_attempts(
        self: &Arc<Self>,
        unchecked: &mut Vec<Arc<OpenFile>>,
        attempts: &mut Attempts,
    ) {
        while attempts.files.len() < RUNNING_MAX
            && let Some(open) = unchecked.pop()
        {
            if !is_due(&open.draft.lock()) {
                self.context.open_files.close_if_unused(open.instance);
            } else if attempts.files.insert(open.instance) {
                attempts.running.push(Box::pin(Arc::clone(self).attempt(open)));
            }
        }
    }

    /// Makes one attempt to publish a draft. Returns which file it was about.
    async fn attempt(self: Arc<Self>, open: Arc<OpenFile>) -> FileInstance {
        let began = Instant::now();
        let was_overdue = open.draft.lock().state.stage.is_overdue();
        // Without a quorum, a retry is skipped. The first attempt is made all the same, because its failure makes the
        // draft overdue, and an overdue draft is kept on the disk so that it survives a power loss.
        let is_worth_trying =
            !was_overdue || self.context.tree.databases.cluster().has_recent_quorum();
        // An error of the cluster or a plain error number is not worth logging, and needs no rest either.
        if is_worth_trying
            && let Err(error) = self.publisher.publish(&open, Cause::Writeback).await
            && error.is_worth_logging()
        {
            if !was_overdue {
                tracing::warn!(%error, "a file cannot be written back; the node keeps it and tries again");
            }
            self.context.tree.sleep(began.elapsed() * REST_FACTOR).await;
        }
        self.context.open_files.close_if_unused(open.instance);
        open.instance
    }

    /// Publishes all drafts, because the mount is about to end. Those that fail are kept for the next start. Blocks the
    /// calling thread.
    pub fn publish_all(&self) {
        if let Err(error) = self.flush_mappings() {
            tracing::warn!(%error, "what programs have stored through mappings may be lost");
        }
        let open_files = self.context.open_files.all();
        block_on(join_all(
            open_files.iter().map(|open| self.publisher.publish(open, Cause::Writeback)),
        ));
        // Some changes of files return before a quorum has them, as `crate::records`. The committer sends those.
        if block_on(self.context.committer.wait_for_all()).is_err() {
            // What no quorum has is synced to the local disk instead. That call logs its own failure.
            let _ = self.context.committer.sync_records();
        }
    }

    /// Makes the kernel write back the pages that programs have changed through mappings.
    pub(crate) fn flush_mappings(&self) -> Result<()> {
        let may_be_mapped = |open: &Arc<OpenFile>| open.draft.lock().state.may_be_mapped();
        if self.context.open_files.all().iter().any(may_be_mapped) {
            self.context.notifier.write_back()?;
        }
        Ok(())
    }
}

/// The attempts to publish that are under way, and the files that they are about. One may last for several periods.
#[derive(Default)]
struct Attempts {
    running: FuturesUnordered<LocalBoxFuture<'static, FileInstance>>,
    files: BTreeSet<FileInstance>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::Change;
    use crate::open::new_open_file;

    /// A file that stays open must not keep its writes on one machine.
    #[test]
    fn a_draft_is_due_when_it_is_old_or_has_lost_its_writer() {
        let directory = tempfile::tempdir().unwrap();
        let open = new_open_file(directory.path());
        let mut draft = open.draft.lock();
        assert!(!is_due(&draft), "it has no changes");
        draft.state.change = Change::Other;
        draft.changed_at = Some(Instant::now() + Duration::from_hours(1));
        assert!(is_due(&draft), "it has no writer");
        draft.state.handles.insert(1, true);
        assert!(!is_due(&draft));
        draft.changed_at = Instant::now().checked_sub(WRITEBACK_DELAY);
        assert!(is_due(&draft));
    }
}
