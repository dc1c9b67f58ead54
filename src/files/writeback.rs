//! Commits what programs have written although they neither close nor sync the file.
//!
//! Writes to an open file collect in a *draft* on their node, until the node *publishes* it: commits it to a quorum as
//! the file's next version. Users are promised that this takes at most 5 s, so that losing a machine is no worse than a
//! power cut on a local disk. A draft whose last attempt to publish has failed is *overdue*.
//!
//! [`Writeback`] has three jobs:
//!
//! - [`Writeback::write_back`] is the background loop that publishes old drafts, and retries overdue ones.
//! - [`Writeback::throttle`] uploads a large draft while it is written, and slows down a writer that outruns the
//!   upload.
//! - [`Writeback::unpublished`] and [`Writeback::unpublished_age`] tell `litefs-py status` what only this node has.
//!   That includes the changes of applications with *write-behind*, whose calls return before a quorum has the change.
//!
//! # Rules
//!
//! - **Open files are written back.** A draft is published 2 s after its first change, and the kernel is asked for
//!   changed mappings every second. Without it, a program keeps its index open for weeks, and loses all of it with its
//!   machine.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::executor::block_on;
use futures::future::{Either, join_all, select};
use futures::stream::FuturesUnordered;

use super::context::Context;
use super::error::Result;
use super::instance::FileInstance;
use super::open::{Change, Draft, OpenFile, WriterGuard};
use super::publish::{Cause, Publisher};
use super::records::Uncommitted;
use super::small_change::is_sparse;
use super::tables::now_ns;

/// A draft is published this long after its first change. With the two periods below, that leaves more than a second of
/// the promised five for the commit.
const WRITEBACK_DELAY: Duration = Duration::from_secs(2);
/// How often the drafts are checked.
const WRITEBACK_PERIOD: Duration = Duration::from_millis(500);
/// How often the kernel is asked to write back changed mappings.
pub(super) const MAPPINGS_PERIOD: Duration = Duration::from_secs(1);

/// A writer waits when it is this far ahead of the upload, so that little is left to send when its draft is due. A file
/// is uploaded in ranges of 4 MiB, each as soon as it is full, so this has to be more than one range.
const UNSENT_BYTES_MAX: u64 = 6 << 20;
/// A draft that only appends is published when it has this many new bytes.
const UNPUBLISHED_APPEND_BYTES_MAX: u64 = 640 << 10;

/// How many drafts are written back at the same time.
const RUNNING_MAX: usize = 64;

/// After a failure, a draft rests for this many times as long as the attempt took. A large file that finds no room must
/// not keep a processor busy.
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
    pub(super) async fn write_back(weak: Weak<Self>) {
        // The attempts under way, and the files that they are about. An attempt may last for several periods.
        let mut attempts = FuturesUnordered::new();
        let mut busy_files = BTreeSet::new();
        while let Some(writeback) =
            weak.upgrade().filter(|writeback| !writeback.context.tree.is_stopped())
        {
            // In each period, go through the open files once.
            let mut period = pin!(writeback.context.tree.sleep(WRITEBACK_PERIOD));
            let mut unchecked = writeback.context.open_files.all();
            loop {
                // Start attempts until the limit is reached.
                while busy_files.len() < RUNNING_MAX
                    && let Some(open) = unchecked.pop()
                {
                    if !is_due(&open.draft.lock()) {
                        writeback.context.open_files.close_if_unused(open.instance);
                    } else if busy_files.insert(open.instance) {
                        attempts.push(Arc::clone(&writeback).write_back_one(open));
                    }
                }
                match select(period.as_mut(), attempts.next()).await {
                    // An attempt has ended, which makes room for another.
                    Either::Right((Some(instance), _)) => {
                        busy_files.remove(&instance);
                    }
                    // No attempt is under way, so only the rest of the period remains.
                    Either::Right((None, _)) => {
                        period.await;
                        break;
                    }
                    // The period is over.
                    Either::Left(_) => break,
                }
            }
        }
    }

    /// Makes one attempt to publish a draft. Returns which file it was about.
    async fn write_back_one(self: Arc<Self>, open: Arc<OpenFile>) -> FileInstance {
        let began = Instant::now();
        let was_overdue = open.draft.lock().state.stage.is_overdue();
        // Without a quorum, a retry is skipped. The first attempt is made all the same, because its failure makes the draft
        // overdue, and an overdue draft is kept on the disk so that it survives a power loss.
        let is_worth_trying =
            !was_overdue || self.context.tree.databases.cluster().has_recent_quorum();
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
    pub fn write_back_all(&self) {
        if let Err(error) = self.write_back_mappings() {
            tracing::warn!(%error, "what programs have stored through mappings may be lost");
        }
        let open_files = self.context.open_files.all();
        block_on(join_all(
            open_files.iter().map(|open| self.publisher.publish(open, Cause::Writeback)),
        ));
        // Applications also log their changes of files as records (see `crate::records`), which need a quorum too.
        if block_on(self.context.committer.commit_all()).is_err() {
            // The records that no quorum has are synced to the local disk instead. That call logs its own failure.
            let _ = self.context.committer.sync_journal();
        }
    }

    /// Makes the kernel write back the pages that programs have changed through mappings.
    pub(super) fn write_back_mappings(&self) -> Result<()> {
        let may_be_mapped = |open: &Arc<OpenFile>| open.draft.lock().state.may_be_mapped();
        if self.context.open_files.all().iter().any(may_be_mapped) {
            self.context.notifier.write_back()?;
        }
        Ok(())
    }

    /// Runs before each write, and lets the cluster catch up with a fast writer. If that fails, the write still goes
    /// ahead.
    ///
    /// It publishes the draft if that has a long append, many small writes, or too many separate ranges. Otherwise it
    /// uploads the ranges that are full, and waits if the writer is too far ahead.
    pub(super) async fn throttle(&self, writer: &WriterGuard<'_>, open: &Arc<OpenFile>) {
        let (should_publish, full_ranges) = {
            let mut draft = open.draft.lock();
            let mut full_ranges = std::mem::take(&mut draft.sent.filled);
            let state = &draft.state;
            // An overdue draft is left to the background loop. `split_append` is set while only a part of a program's
            // write has arrived, which must not be committed by itself.
            if state.stage.is_overdue() || !state.is_unpublished() || draft.split_append.is_some() {
                return;
            }
            let only_appends = state.change == Change::Appended;
            let appended_bytes = state.entry.size.saturating_sub(state.base_size);
            let is_long_append = only_appends && appended_bytes >= UNPUBLISHED_APPEND_BYTES_MAX;
            if only_appends {
                // An append is published in small steps, and not uploaded range by range.
                full_ranges.clear();
            }
            // If the first upload is due but the writes are small and far apart, it is cheaper to publish only their
            // bytes than to upload whole ranges.
            let is_first_upload_due =
                draft.sent.unsent_bytes >= UNSENT_BYTES_MAX && draft.sent.is_empty();
            let has_many_small_writes = is_first_upload_due && is_sparse(&mut draft);
            // `is_scattered` says that the draft's list of written byte ranges is running out of room.
            (is_long_append || has_many_small_writes || draft.is_scattered(), full_ranges)
        };
        // Errors are ignored here, because the next `close` or `fsync` reports them: it meets the same error, or finds
        // that the writes were moved to `lost+found`.
        if should_publish {
            let _ = self.publisher.publish_locked(writer, open, Cause::Writeback).await;
        } else if self.context.sender.send_filled(open, full_ranges).await.is_ok()
            && open.draft.lock().sent.unsent_bytes >= UNSENT_BYTES_MAX
        {
            // The writer is too far ahead, and waits for this upload.
            let _ = self.context.sender.send_ahead(open).await;
        }
    }

    /// Returns the paths of the files that only this node has, because an attempt to publish them failed. It also lists
    /// the directory of each application whose write-behind has left changes uncommitted for too long.
    pub fn unpublished(&self) -> Vec<String> {
        let path_if_overdue = |open: &Arc<OpenFile>| {
            let state = &open.draft.lock().state;
            if !(state.stage.is_overdue() && state.is_unpublished()) {
                return None;
            }
            // If the tree has no path for the file, use the one that the draft remembers.
            let path =
                self.context.tree.path(state.entry.id).unwrap_or_else(|_| state.users.path.clone());
            Some(String::from_utf8_lossy(&path).into_owned())
        };
        let old_records = self
            .context
            .committer
            .uncommitted()
            .into_iter()
            .filter(|records| records.age() >= Some(WRITEBACK_DELAY));
        let mut paths: Vec<_> =
            self.context.open_files.all().iter().filter_map(path_if_overdue).collect();
        // Write-behind leaves two things uncommitted: the records of changes to files, and the commits of databases.
        paths.extend(
            old_records.filter(Uncommitted::is_behind).map(|records| records.writer.directory),
        );
        paths.extend(self.context.tree.databases.cluster().pending().overdue(WRITEBACK_DELAY));
        paths
    }

    /// Returns the age of the oldest write that only this node has. It is zero only if there is none.
    pub fn unpublished_age(&self) -> Duration {
        let first_ns = |open: &Arc<OpenFile>| {
            let state = &open.draft.lock().state;
            state.is_unpublished().then_some(state.edits.first_ns)
        };
        let oldest_ns = self.context.open_files.all().iter().filter_map(first_ns).min();
        let of_drafts = oldest_ns
            .map(|oldest_ns| Duration::from_nanos((now_ns() - oldest_ns).max(0).cast_unsigned()));
        // Take the oldest of the drafts, the records and the commits of databases. `None` is less than any age.
        of_drafts
            .max(self.context.committer.age())
            .max(self.context.tree.databases.cluster().pending().age())
            .map_or(Duration::ZERO, |age| age.max(Duration::from_millis(1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::new_open_file;

    /// A file that stays open must not keep its writes on one machine.
    #[test]
    fn a_draft_is_due_when_it_is_old_or_has_lost_its_writer() {
        let directory = tempfile::tempdir().unwrap();
        let open = new_open_file(directory.path());
        let mut draft = open.draft.lock();
        assert!(!is_due(&draft), "it has no changes");
        draft.state.change = Change::Rewritten;
        draft.changed_at = Some(Instant::now() + Duration::from_hours(1));
        assert!(is_due(&draft), "it has no writer");
        draft.state.handles.insert(1, true);
        assert!(!is_due(&draft));
        draft.changed_at = Instant::now().checked_sub(WRITEBACK_DELAY);
        assert!(is_due(&draft));
    }
}
