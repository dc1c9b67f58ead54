//! *Publishes* a draft: commits what programs on this node have written to a file as the file's next version.
//!
//! A *draft* holds the writes to an open file that only this node has. It is published by `close`, `fsync`, a rename or
//! an unlock, and by the periodic writeback. Versions live in the *tree*, the replicated SQLite database of all
//! ordinary files, as lists of *pieces* of 64 KiB. One transaction switches a file to its next version, so other nodes
//! see only whole versions.
//!
//! [`Publisher::publish`] goes through these steps:
//!
//! 1. It takes the file's *writer's lock*, which keeps further writes out, and copies the draft's metadata into an
//!    [`Attempt`].
//! 2. [`Publisher::send`] tries the [`Route`]s to the cluster, from the cheapest on. The last one works for every
//!    draft: it uploads the content, and commits [`Publisher::make_version`].
//! 3. [`Publisher::apply_outcome`] updates the open file. Usually it gets a new, unchanged draft of the new version.
//!
//! Three things can go wrong:
//!
//! - **Another node has changed the file meanwhile.** [`crate::choice`] decides whether the two are merged, or one is
//!   *set aside*, which means stored as a separate file in `lost+found`. A draft that was delayed is *late*, and is set
//!   aside if the other version came after its first change.
//! - **The draft must not become the file's next version** ([`Publisher::publishable_entry`]), for example because its
//!   program has lost a file lock. It is set aside. A draft that is marked for this in advance is *fenced*.
//! - **The attempt fails.** The draft is then *overdue*: it is synced to the local disk, and tried again. The failed
//!   attempt may have been committed all the same. So each draft has a random *stamp*, which its commit stores in the
//!   file's entry, and by which a retry recognises its own version.
//!
//! # Rules
//!
//! - **A draft is never dropped.** A draft stays until it is published or set aside, or its file is removed. Without
//!   it, a shell ignores the error of `close`, and the data is lost.
//! - **The commit checks the draft's locks.** A draft lists the file locks that it was written under (`edits.guards`),
//!   and the transaction that publishes it checks that the tree still has them. Without it, a node is paused between
//!   checking the clock and committing, or the holder writes to another file than the one that it has locked.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::choice::{
    Choice, Loser, Newest, PublishFacts, Trigger, WritePattern, choose, choose_in_conflict,
};
use super::context::Context;
use super::error::{FileError, Result};
use super::instance::FileInstance;
use super::merge::{Difference, Upload};
use super::open::{
    Change, Draft, DraftState, Failure, OpenFile, Origin, SentParts, SplitAppend, Stage,
    WriterGuard,
};
use super::process::is_killed;
use super::queue::ChangeKind;
use super::records::{ChangeScope, Durability};
use super::salvage::{copy_tree_pieces, follow_packing, salvage};
use super::small_change::SmallChange;
use super::tables::{
    Action, Entry, FileId, HOLE, Locker, NewContent, PIECE_BYTES, PieceId, Tables, now_ns,
    stamp_of_whole_file,
};
use super::tree::Tree;

/// Appends of up to this size are published in one transaction, so no other node's append comes between them.
const APPEND_BYTES_MAX: u64 = 2 << 20;

/// A draft is late if its writeback begins this long after its first change. Its node was then paused, or had no
/// daemon.
const LATE_WRITEBACK_NS: i64 = 5_000_000_000;
/// Whatever the [`Cause`], a draft is also late if its transaction runs this long after its last change.
const LATE_TRANSACTION_NS: i64 = 30_000_000_000;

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

/// One committed version of a file.
struct Version {
    entry: Entry,
    pieces: Vec<PieceId>,
}

/// What has become of a draft that reached the cluster.
enum Outcome {
    /// The draft is the newest version.
    Published(Version),
    /// The draft has met another version, so the open file has to switch to content that its programs did not write.
    Merged {
        /// The newest version after the transaction.
        version: Version,
        /// The pieces of the other writer's version, if the draft has changed the file in place. The local programs
        /// must not overwrite that writer's changes before they have read them.
        theirs: Option<Vec<PieceId>>,
        /// The path in `lost+found` of the other writer's version, if that lost a conflict.
        replaced: Option<String>,
    },
    /// The draft is at `path` in `lost+found`. Its programs continue with `newest`, or get EIO if that is `None`.
    SetAside { path: String, newest: Option<Version> },
    /// Nothing had to be stored, usually because the file was removed.
    Discarded,
}

/// The ways in which a draft can reach a quorum, from the cheapest to the most general one.
enum Route {
    /// A [`SmallChange`] needs no upload, because it carries its few changed pieces. If the file belongs to an
    /// application that runs on this node, no other node can write it. The change then goes into the Raft log as a
    /// [*record*](crate::records), which needs no transaction of the tree.
    Record(SmallChange),
    /// A small change becomes one transaction of the tree. That pays only if it has *patches*, pieces that are stored
    /// as their differences from the old ones.
    Patches(SmallChange),
    /// What was appended is added to the newest version, whoever has made that.
    Append,
    /// The changed content is uploaded, and then published, merged or set aside. This works for every draft.
    Upload,
}

impl Route {
    /// Returns the route for a draft that cannot take the first two.
    fn fallback_for(pattern: WritePattern) -> Self {
        if pattern == WritePattern::Appended { Self::Append } else { Self::Upload }
    }
}

/// What a route has led to: the outcome, or the route to try next.
type Step = ControlFlow<Outcome, Route>;

/// What one attempt to publish knows of the draft. The writer's lock keeps the draft unchanged meanwhile.
struct Attempt {
    open: Arc<OpenFile>,
    /// In `state.entry`, the version is the one that the draft began with. The size, time and stamp are the draft's
    /// own.
    state: DraftState,
    cause: Cause,
    /// The draft has waited for too long, or an earlier attempt has failed.
    is_late: bool,
    /// No other open version of the file on this node has a writer or unpublished writes. If one has, a record could
    /// overtake the transaction that publishes it, so [`Route::Record`] is not taken.
    is_only_writer: bool,
}

impl Attempt {
    /// Compares the draft with `newest_entry`, the file's newest version, for the conflict policy.
    fn facts(&self, newest_entry: &Entry, now_ns: i64) -> PublishFacts {
        let DraftState { entry: draft_entry, edits, .. } = &self.state;
        // An earlier attempt has stored one of these (see `stamp_after`).
        let own_stamps = [draft_entry.stamp, stamp_of_whole_file(draft_entry.stamp)];
        // Who has made the newest version, and when?
        let newest = if newest_entry.version == draft_entry.version {
            Newest::Same
        } else if own_stamps.contains(&newest_entry.stamp) {
            Newest::Own
        } else if newest_entry.version <= edits.seen_version {
            // Another writer, before the draft's first change.
            Newest::Earlier
        } else if newest_entry.ctime_ns <= edits.last_ns {
            // Another writer, between the draft's first and last change.
            Newest::Meanwhile
        } else {
            Newest::Later
        };
        let trigger = match self.cause {
            _ if self.is_late || now_ns - edits.last_ns > LATE_TRANSACTION_NS => Trigger::Late,
            Cause::Writeback => Trigger::Writeback,
            Cause::Call(_) | Cause::Sync(_) => Trigger::Call,
        };
        PublishFacts {
            pattern: self.state.write_pattern(),
            newest,
            is_newest_whole: newest_entry.is_whole_file(),
            trigger,
        }
    }

    /// Returns the stamp for the version that the draft makes on top of `newest`.
    ///
    /// A version is a *whole file* if it depends on no earlier content, as after `O_TRUNC`. Its stamp has a special
    /// form, because another whole file may later replace it without a conflict.
    fn stamp_after(&self, newest: &Entry) -> i64 {
        let DraftState { entry: draft_entry, edits, .. } = &self.state;
        // A file that is written for a long time is published in several drafts, of which only the first truncates it.
        // A later one keeps the beginning of `newest`, which another writer may have changed in place.
        let keeps_no_change_in_place =
            edits.cut == Some(0) || newest.size == 0 || newest.is_whole_file();
        let is_whole = self.state.write_pattern().is_whole_file() && keeps_no_change_in_place;
        if is_whole { stamp_of_whole_file(draft_entry.stamp) } else { draft_entry.stamp }
    }

    /// Returns the [`ChangeKind`], which decides how much free disk space the change needs. An empty file needs only as
    /// much as a name.
    fn change_kind(&self, change: &SmallChange) -> ChangeKind {
        if self.state.entry.size == 0 {
            ChangeKind::NewName
        } else {
            ChangeKind::Content(change.bytes() as u64)
        }
    }

    /// Copies the draft's modification time, and its permissions if they were changed, to the new version's entry.
    fn copy_attributes_to(&self, entry: &mut Entry) {
        entry.mtime_ns = self.state.entry.mtime_ns;
        entry.permissions = self.state.new_permissions.unwrap_or(entry.permissions);
    }
}

/// Whether a program has removed the file, so that its draft may be dropped.
fn was_removed(tree: &Tree, tables: &Tables<'_>, file: FileId, origin: Origin) -> Result<bool> {
    // In an application's directory, `open` can create a file before the name is committed, and that commit can fail.
    let may_never_have_existed = origin == Origin::NewName || tree.own_records.has_lost_file(file);
    Ok(match tables.entries().get(file)? {
        Some(entry) => entry.is_removed(),
        // The entry of a removed file stays in the tree only for a moment.
        None => !may_never_have_existed,
    })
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

    /// Updates an open file to the newest version, for a program that has just got a lock. Any local writes are
    /// published first, so the program sees them on top of that version.
    pub async fn refresh(self: &Arc<Self>, instance: FileInstance) -> Result<()> {
        // This fails if the draft is fenced, or the file's lock may be lost.
        let open = self.context.leases.usable(instance)?;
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
        let is_old = now_ns() - state.edits.first_ns > LATE_WRITEBACK_NS;
        // A program that was killed while its node had no daemon closes its files only now, and nobody waits for that.
        // `changed_at` is `None` if the draft was changed under the previous daemon.
        let is_abandoned = (is_old || open.draft.lock().changed_at.is_none())
            && state.users.openers.values().any(|opener| is_killed(opener.pid));
        let is_late =
            state.stage.is_overdue() || is_abandoned || (is_old && cause == Cause::Writeback);
        let is_only_writer = self.context.open_files.of_file(state.entry.id).iter().all(|other| {
            other.instance == open.instance || {
                let other = &other.draft.lock().state;
                !other.has_writer() && !other.is_unpublished()
            }
        });
        // Another node may replace the new version right after the commit. This hold keeps the version's pieces from
        // being deleted until `apply_outcome` has made a draft that refers to them.
        let _hold = self.context.tree.holds.take();
        let attempt =
            Arc::new(Attempt { open: Arc::clone(open), state, cause, is_late, is_only_writer });
        let outcome = self.send(writer, attempt).await;
        if outcome.as_ref().is_err_and(|error| error.errno() == libc::ENOSPC) {
            // The name of a new file may be uncommitted too. `fold` commits such names, which need less room. The file
            // can then be removed on any node.
            let _ = self.context.queue.fold().await;
        }
        self.apply_outcome(open, outcome)
    }

    /// Updates the open file after an attempt, and returns the result for the program's call.
    fn apply_outcome(&self, open: &Arc<OpenFile>, outcome: Result<Outcome>) -> Result<()> {
        let mut draft = open.draft.lock();
        // The new version has another change time. It is safe to invalidate the attributes before the draft is updated,
        // because the kernel's next request for them waits for the draft's lock.
        self.context.notifier.drop_attributes(open.instance);
        match outcome {
            Ok(Outcome::Published(Version { entry, pieces })) => {
                draft.advance(entry, pieces);
                Ok(())
            }
            Ok(Outcome::Merged { version: Version { entry, pieces }, theirs, replaced }) => {
                if let Some(path) = replaced {
                    tracing::warn!(
                        kept = path,
                        "two programs have changed a file at once; the earlier version is set aside"
                    );
                }
                let old_draft = draft.rebase(entry, pieces);
                if let (Some(base), Some(theirs)) = (&old_draft.base, theirs) {
                    draft.unread_changes.add(base, &theirs);
                }
                self.context.notifier.changed_beneath_kernel(open, &draft, Some(old_draft));
                Ok(())
            }
            Ok(Outcome::Discarded) => {
                draft.forget_changes();
                Ok(())
            }
            Ok(Outcome::SetAside { path, newest }) => {
                tracing::warn!(
                    kept = path,
                    "what a program wrote cannot become the file's next version, and is set aside"
                );
                draft.state.note_lost_writes();
                if let Some(Version { entry, pieces }) = newest {
                    let old_draft = draft.rebase(entry, pieces);
                    self.context.notifier.changed_beneath_kernel(open, &draft, Some(old_draft));
                } else {
                    // The handles get EIO from now on, and nothing is left to publish.
                    draft.state.stage = Stage::Dead;
                    draft.save_best_effort();
                }
                Err(FileError::Errno(libc::EIO))
            }
            Err(error) => {
                self.keep_for_retry(&mut draft, &error)?;
                Err(error)
            }
        }
    }

    /// Makes the draft overdue after an attempt that has failed with this error, so that it survives a power loss.
    fn keep_for_retry(&self, draft: &mut Draft, error: &FileError) -> Result<()> {
        // A lock that its program has released stays in the tree until the drafts that were written under it are
        // published. Waiting for a quorum is worth that. But another error, such as a full disk, could block the lock
        // for long. So the draft is fenced, which lets the lock go.
        let is_released = |locker: &Locker| self.context.leases.held().holder(*locker).is_none();
        if !error.is_temporary() && draft.state.edits.guards.iter().any(is_released) {
            draft.state.stage = draft.state.stage.fenced();
        }
        let is_first_failure = !draft.state.stage.is_overdue();
        // If the file is removed, a draft with `Failure::NoRoom` is dropped, while one with `Failure::Other` goes to
        // `lost+found`. An overdue draft whose file is gone is on its way there already, and must not become `NoRoom`.
        let is_named = || matches!(self.context.tree.named(draft.instance().file), Ok(Some(_)));
        let lacks_room = error.errno() == libc::ENOSPC && (is_first_failure || is_named());
        if is_first_failure && !lacks_room {
            // The cluster may delete the draft's unchanged pieces before the retry, so keep local copies.
            copy_tree_pieces(&self.context.tree, draft);
        }
        Ok(draft.make_durable(if lacks_room { Failure::NoRoom } else { Failure::Other })?)
    }

    /// Gets the draft to the cluster by the cheapest route that works.
    async fn send(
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
        // The draft of a removed file is dropped, unless an earlier attempt has failed with `Failure::Other`. This
        // node's copy of the tree may lag, so a transaction confirms the removal.
        if !state.stage.outlives_its_file()
            && self.context.tree.named(file)?.is_none()
            && self.context.queue.submit(ChangeKind::Small, is_gone).await?
        {
            return Ok(Outcome::Discarded);
        }
        let pattern = state.write_pattern();
        let small_change = match pattern {
            // Such a draft is always set aside, which only `Route::Upload` can do.
            WritePattern::SharedMemory => None,
            _ => SmallChange::from_draft(&self.context.tree, &mut open.draft.lock()).ok().flatten(),
        };
        let mut route = match small_change {
            Some(change) => Route::Record(change),
            None => Route::fallback_for(pattern),
        };
        loop {
            let step = match route {
                Route::Record(change) => self.send_record(&attempt, change).await?,
                Route::Patches(change) => self.send_patches(&attempt, change).await?,
                Route::Append => self.send_appended(&attempt).await?,
                Route::Upload => return self.send_upload(writer, &attempt).await,
            };
            match step {
                Break(outcome) => return Ok(outcome),
                Continue(next) => route = next,
            }
        }
    }

    /// Takes [`Route::Upload`], and tries again after two kinds of failure:
    ///
    /// - `PieceGone`: the draft refers to a piece that has *expired*, which means that the cluster has deleted it as
    ///   unused. After two such failures, the pieces that this node lacks too are given up.
    /// - `VotersChanged`: the Raft voters have changed since the upload, so a quorum of the new ones may lack it.
    async fn send_upload(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: &Arc<Attempt>,
    ) -> Result<Outcome> {
        let Attempt { open, state, .. } = &**attempt;
        let mut expiry_failures = 0;
        let mut voters_deadline = None;
        let mut lost = Vec::new();
        while expiry_failures < 2 {
            match self.upload_and_commit(attempt).await {
                Err(FileError::PieceGone) => expiry_failures += 1,
                // The timeout begins with the first retry, because sending a large file may take longer than that.
                Err(FileError::VotersChanged)
                    if voters_deadline.is_none_or(|deadline| Instant::now() < deadline) =>
                {
                    voters_deadline =
                        voters_deadline.or_else(|| Some(self.context.tree.deadline()));
                }
                outcome => return outcome,
            }
            // Forget what was uploaded, so that it is sent again.
            open.draft.lock().sent = SentParts::default();
            // Pieces also expire because the leader has moved their content elsewhere (packing). Switch to the new ids.
            follow_packing(&self.context.tree, writer, open)?;
            // Copy the remaining expired pieces from this node's disk into the draft. `lost` lists those that it lacks.
            let tree = Arc::clone(&self.context.tree);
            let open = Arc::clone(open);
            lost = self.context.tree.block_pool.run(move || salvage(&tree, &open)).await??;
        }
        if !lost.is_empty() {
            // This also fences the draft, so the last attempt below sets it aside.
            open.draft.lock().give_up_pieces(&lost)?;
            tracing::warn!(
                path = %String::from_utf8_lossy(&state.users.path),
                bytes = lost.len() as u64 * PIECE_BYTES,
                "unchanged parts of a file with unreplicated writes have expired; its copy in lost+found has zeros in their place"
            );
        }
        self.upload_and_commit(attempt).await
    }

    /// Returns the file's entry if the draft may become its next version, and `None` if it has to be set aside.
    fn publishable_entry(&self, tables: &Tables<'_>, attempt: &Attempt) -> Result<Option<Entry>> {
        // The check runs in the publishing transaction, so a paused node cannot publish under a lock that it has lost.
        for locker in &attempt.state.edits.guards {
            if !tables.locks().has_lock(*locker)? {
                return Ok(None);
            }
        }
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
            if entry.hard_links == 0 { vec![path] } else { tables.entries().paths(&entry)? };
        let is_granted = paths.iter().all(|path| self.context.tree.check_grant(path).is_ok());
        Ok((!is_hidden && is_granted).then_some(entry))
    }

    /// Takes [`Route::Record`].
    async fn send_record(&self, attempt: &Attempt, change: SmallChange) -> Result<Step> {
        let draft_entry = &attempt.state.entry;
        let Some(sole_writer) = self.context.recorder.writer_of(draft_entry.id) else {
            // The file belongs to no application that runs here.
            return Ok(Continue(Route::Patches(change)));
        };
        if attempt.is_late || !attempt.is_only_writer {
            return Ok(Continue(Route::Patches(change)));
        }
        let is_call = matches!(attempt.cause, Cause::Call(_));
        let durability = if is_call { Durability::Behind } else { Durability::Awaited };
        let kind = attempt.change_kind(&change);
        // The new version must get a number above that of the old one.
        let scope = ChangeScope {
            entries: &[draft_entry.id],
            kind,
            durability,
            above: draft_entry.version,
        };
        let publish = |tables: &Tables<'_>| self.apply_small(tables, attempt, &change);
        // The result is `None` if the recorder cannot make a record now.
        let recorded = self.context.recorder.record(&sole_writer, &scope, &publish).await?;
        Ok(recorded.unwrap_or(Continue(Route::Patches(change))))
    }

    /// Takes [`Route::Patches`].
    async fn send_patches(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        change: SmallChange,
    ) -> Result<Step> {
        let draft_entry = &attempt.state.entry;
        let is_opened_version = |entry: Entry| entry.version == draft_entry.version;
        if !change.has_patches()
            || !self.context.tree.named(draft_entry.id)?.is_some_and(is_opened_version)
        {
            return Ok(Continue(Route::fallback_for(attempt.state.write_pattern())));
        }
        let kind = attempt.change_kind(&change);
        let (this, attempt) = (Arc::clone(self), Arc::clone(attempt));
        self.context
            .queue
            .submit(kind, move |tables| this.apply_small(tables, &attempt, &change))
            .await
    }

    /// Applies a small change as the file's next version. It returns a more general route instead if the draft has to
    /// be merged or set aside.
    fn apply_small(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        change: &SmallChange,
    ) -> Result<Step> {
        let state = &attempt.state;
        let draft_entry = &state.entry;
        let Some(old) = self
            .publishable_entry(tables, attempt)?
            .filter(|old| old.version == draft_entry.version)
        else {
            return Ok(Continue(Route::fallback_for(state.write_pattern())));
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
        Ok(Break(Outcome::Published(Version { entry, pieces })))
    }

    /// Takes [`Route::Append`], in as many transactions as it needs.
    async fn send_appended(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Step> {
        let size = attempt.state.entry.size;
        let kind =
            ChangeKind::Content(size.saturating_sub(attempt.state.base_size).min(APPEND_BYTES_MAX));
        loop {
            let attempt = Arc::clone(attempt);
            let this = Arc::clone(self);
            let append = move |tables: &Tables<'_>| this.append_next_part(tables, &attempt);
            match self.context.queue.submit_and_fetch(kind, append).await? {
                Some((end, outcome)) if end >= size => return Ok(Break(outcome)),
                Some(_) => {}
                // Only `Route::Upload` can set the draft aside.
                None => return Ok(Continue(Route::Upload)),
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
        // The tree stores how much of the draft with this stamp it has, so a retry appends nothing twice.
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
            Outcome::Merged { version, theirs: None, replaced: None }
        } else {
            Outcome::Published(version)
        };
        Ok(Some((end, outcome)))
    }

    /// Makes one attempt at [`Route::Upload`]: uploads the content, and commits [`Self::make_version`].
    async fn upload_and_commit(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Outcome> {
        let state = &attempt.state;
        let upload = self.context.sender.send_ahead(&attempt.open).await?;
        let difference = {
            let mut draft = attempt.open.draft.lock();
            Difference {
                base: draft.base.clone(),
                base_copies: draft.base_copies.clone(),
                written: draft.written()?,
                cut: state.edits.cut,
                base_size: state.base_size,
                size: state.entry.size,
            }
        };
        let is_only_a_name = state.origin == Origin::NewName && state.entry.size == 0;
        let kind =
            if is_only_a_name { ChangeKind::NewName } else { ChangeKind::Content(upload.bytes()) };
        let attempt = Arc::clone(attempt);
        let this = Arc::clone(self);
        self.context
            .queue
            .submit_and_fetch(kind, move |tables| {
                this.make_version(tables, &attempt, &upload, &difference)
            })
            .await
    }

    /// Publishes, merges or sets aside an uploaded draft, within a transaction on the newest tree.
    fn make_version(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        upload: &Upload,
        difference: &Difference,
    ) -> Result<Outcome> {
        let state = &attempt.state;
        let set_draft_aside = |continue_with| self.set_aside(tables, state, upload, continue_with);
        let Some(entry) = self.publishable_entry(tables, attempt)? else {
            return set_draft_aside(None);
        };
        let facts = attempt.facts(&entry, tables.now_ns());
        let newest = Version { pieces: tables.entries().pieces(entry.id)?, entry };
        let store_next_version = |mut entry: Entry, pieces: Vec<PieceId>, size| {
            entry.stamp = attempt.stamp_after(&entry);
            attempt.copy_attributes_to(&mut entry);
            tables.contents().set(&mut entry, &pieces, size).map(|()| Version { entry, pieces })
        };
        match choose(facts) {
            // The file still has the version that the draft began with, its base.
            Choice::Publish => {
                let mut pieces = upload.store(tables)?;
                // Packing changes the ids of pieces without changing the version, and the old ids expire. So each piece
                // that the draft has not changed gets the id that the file has now.
                let base = difference.base.iter().flatten();
                for ((id, base_id), present_id) in pieces.iter_mut().zip(base).zip(&newest.pieces) {
                    if id == base_id && *id != HOLE {
                        *id = *present_id;
                    }
                }
                store_next_version(newest.entry, pieces, state.entry.size).map(Outcome::Published)
            }
            Choice::Merge => {
                let Version { entry: their_entry, pieces: their_pieces } = newest;
                // One whole file replaces another completely. But a draft that began with an empty file may never have
                // truncated it, and a merge would keep the end of theirs. So merge as if it had truncated to zero.
                let replaces_all = facts.are_both_whole() && difference.base_size == 0;
                let truncating =
                    replaces_all.then(|| Difference { cut: Some(0), ..difference.clone() });
                let difference = truncating.as_ref().unwrap_or(difference);
                let merged = difference.merge(tables, upload, &their_pieces, their_entry.size)?;
                // If both sides have changed the same bytes, the loser is set aside.
                let replaced = match choose_in_conflict(facts, merged.overlap) {
                    Loser::Neither => None,
                    Loser::Draft => return set_draft_aside(None),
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
                let has_unread_changes =
                    facts.pattern == WritePattern::InPlace && facts.newest != Newest::Own;
                let version = store_next_version(their_entry, merged.pieces, merged.size)?;
                Ok(Outcome::Merged {
                    version,
                    theirs: has_unread_changes.then_some(their_pieces),
                    replaced,
                })
            }
            // The draft has only emptied the file, which another writer has filled since. That version stays as it is.
            Choice::Yield => Ok(Outcome::Merged { version: newest, theirs: None, replaced: None }),
            Choice::SetAsideAndGoOn => set_draft_aside(Some(newest)),
            Choice::SetAside => set_draft_aside(None),
        }
    }

    /// Stores the draft in `lost+found`, unless it has nothing worth keeping. `newest` is the version with which its
    /// programs continue. With `None`, they get EIO from then on.
    fn set_aside(
        &self,
        tables: &Tables<'_>,
        state: &DraftState,
        upload: &Upload,
        newest: Option<Version>,
    ) -> Result<Outcome> {
        let draft_entry = &state.entry;
        let pieces = upload.store(tables)?;
        let is_closed = state.handles.is_empty();
        let is_empty = draft_entry.size == 0;
        let (is_needless, path) = match tables.entries().named(draft_entry.id)? {
            // After a power loss, a draft may come back that was published already. The file then has its content.
            Some(entry) => {
                let was_appended =
                    state.change == Change::Appended && entry.stamp == draft_entry.stamp;
                let file_has_content = entry.size == draft_entry.size
                    && (was_appended || tables.entries().pieces(draft_entry.id)? == pieces);
                (
                    is_closed && (file_has_content || is_empty),
                    tables.entries().path(draft_entry.id)?,
                )
            }
            // The draft of a removed file is kept only if an earlier attempt has failed with `Failure::Other`.
            None if was_removed(&self.context.tree, tables, draft_entry.id, state.origin)? => {
                (!state.stage.outlives_its_file(), state.users.path.clone())
            }
            // The file's name was never committed.
            None => (is_closed && is_empty, state.users.path.clone()),
        };
        if is_needless {
            return Ok(Outcome::Discarded);
        }
        let path =
            tables.contents().set_aside(draft_entry, &pieces, &path, self.context.tree.defaults)?;
        Ok(Outcome::SetAside { path, newest })
    }
}
