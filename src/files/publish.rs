//! *Publishes* a draft: commits what programs on this node have written to a file as the file's next version.
//!
//! A *draft* holds the writes that only this node has. It is published by `close`, `fsync`, a rename or an unlock, and
//! by the periodic writeback. Versions live in the *tree*, the replicated SQLite database of all ordinary files, as
//! lists of *pieces* of 64 KiB. Large content is uploaded first, as *blocks* of 4 MiB. One transaction then changes the
//! file's entry, so other nodes see only whole versions. An attempt with an unknown outcome can be retried, because the
//! entry stores the draft's random *stamp*.
//!
//! [`Publisher::publish_as`] takes a snapshot of the draft's state (an [`Attempt`]), tries the [`Route`]s from the
//! cheapest on, and applies the [`Outcome`] to the draft. If another node has changed the file meanwhile,
//! [`crate::choice`] decides whether the draft is merged or *set aside*, which stores it in `lost+found`. A draft is
//! also set aside if it is *fenced* (barred from publishing), or if this node lacks the *grant* of the application that
//! owns the directory (the right to run it). After a failed attempt, a draft is *overdue*.
//!
//! # Rules
//!
//! - **A draft is never dropped.** A draft stays until it is published or set aside. Without it, a shell ignores the
//!   error of `close`, and the data is lost.
//! - **The commit checks the draft's locks.** A draft names the file locks that it was written under (its *guards*),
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
use super::instance::Instance;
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

/// A draft is *late* if its writeback begins this long after its first change. Its node was then paused, or had no
/// daemon, and the draft must not replace what others have written since.
const LATE_WRITEBACK_NS: i64 = 5_000_000_000;
/// Whatever publishes a draft, it is also late if its transaction runs this long after its last change.
const LATE_TRANSACTION_NS: i64 = 30_000_000_000;

/// How long publishing waits for the second request of an append that the kernel has split, and how often it checks.
const SPLIT_APPEND_TIMEOUT: Duration = Duration::from_secs(1);
const SPLIT_APPEND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why a draft is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The thread with this id closes, renames or unlocks. If its application has write-behind, the call may return
    /// before a quorum has the change.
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
    /// The newest version also has bytes of other writers.
    Merged {
        version: Version,
        /// The pieces of the other writer's version, if a change in place was merged into it.
        theirs: Option<Vec<PieceId>>,
        /// The path in `lost+found` of the other writer's version, if that lost a conflict.
        replaced: Option<String>,
    },
    /// The draft is at `path` in `lost+found`. Its programs continue with `newest`, or get EIO if that is `None`.
    SetAside { path: String, newest: Option<Version> },
    /// Nothing had to be stored, usually because the file was removed.
    Nameless,
}

/// The ways in which a draft can reach a quorum, from the cheapest to the most general one.
enum Route {
    /// A small change in the directory of an application that runs here becomes a [record](crate::records), which needs
    /// no transaction of the tree.
    Record(SmallChange),
    /// A small change that has patches (pieces stored as differences) becomes one transaction of the tree.
    Patches(SmallChange),
    /// What was appended is added to the newest version, whoever has made that.
    Append,
    /// The draft is sent as pieces and blocks, and then published, merged or set aside. This works for every draft.
    Replacement,
}

impl Route {
    /// Returns the route for a draft that is no small change of the newest version.
    fn for_large(pattern: WritePattern) -> Self {
        if pattern == WritePattern::Appended { Self::Append } else { Self::Replacement }
    }
}

/// What a route has led to: the outcome, or the route to try next.
type Step = ControlFlow<Outcome, Route>;

/// What one attempt to publish knows of the draft. The writer's lock keeps the draft unchanged meanwhile.
struct Attempt {
    open: Arc<OpenFile>,
    state: DraftState,
    cause: Cause,
    /// The draft has waited for too long, or an earlier attempt has failed.
    is_late: bool,
    /// No other open version of the file has a writer or unpublished writes, whose transaction a record might overtake.
    is_alone: bool,
}

impl Attempt {
    /// Compares the draft with `entry`, the file's newest version, for the conflict policy.
    fn facts(&self, entry: &Entry, now_ns: i64) -> PublishFacts {
        let DraftState { entry: own, edits, .. } = &self.state;
        let newest = if entry.version == own.version {
            Newest::Same
        } else if [own.stamp, stamp_of_whole_file(own.stamp)].contains(&entry.stamp) {
            Newest::Own
        } else if entry.version <= edits.seen_version {
            Newest::Earlier
        } else if entry.ctime_ns <= edits.last_ns {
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
            is_newest_whole: entry.is_whole_file(),
            trigger,
        }
    }

    /// Returns the stamp of the version that the draft makes of `newest`. It also marks a version that replaces the
    /// whole file, which another whole file may later replace without a conflict.
    fn stamp_after(&self, newest: &Entry) -> i64 {
        let DraftState { entry: own, edits, .. } = &self.state;
        // A long file is published in several parts. A later part keeps what others have written into the beginning.
        let keeps_nothing = edits.cut == Some(0) || newest.size == 0 || newest.is_whole_file();
        let is_whole = self.state.write_pattern().is_whole_file() && keeps_nothing;
        if is_whole { stamp_of_whole_file(own.stamp) } else { own.stamp }
    }

    /// Returns the kind of change by which the free space for a small change is checked.
    fn kind_of_small(&self, change: &SmallChange) -> ChangeKind {
        if self.state.entry.size == 0 {
            ChangeKind::NewName
        } else {
            ChangeKind::Content(change.bytes() as u64)
        }
    }

    /// Copies the draft's modification time, and any permissions that wait in it, to the new version's entry.
    fn give_attributes(&self, entry: &mut Entry) {
        entry.mtime_ns = self.state.entry.mtime_ns;
        entry.permissions = self.state.new_permissions.unwrap_or(entry.permissions);
    }
}

/// Whether a program has removed the file. A missing entry does not prove that if the file's name was never committed,
/// and the draft of such a file must not be dropped.
fn was_removed(tree: &Tree, tables: &Tables<'_>, file: FileId, origin: Origin) -> Result<bool> {
    let may_be_lost = origin == Origin::NewName || tree.own_records.has_lost_file(file);
    Ok(tables.entries().get(file)?.map_or(!may_be_lost, |entry| entry.is_removed()))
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
        let writer = self.between_writes(open, cause).await;
        self.publish_as(&writer, open, cause).await
    }

    /// Updates an open file to the newest version, for a program that has just got a lock. Any local writes are
    /// published first, so the program sees them on top of that version.
    pub async fn refresh(self: &Arc<Self>, instance: Instance) -> Result<()> {
        let open = self.context.leases.usable(instance)?;
        let newer = |draft: &Draft| {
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
            if draft.state.change == Change::None
                && !draft.state.handles.is_empty()
                && let Some((entry, pieces)) = newer(&draft)?
            {
                let earlier = draft.rebase(entry, pieces);
                self.context.notifier.changed_beneath_kernel(&open, &draft, Some(earlier));
            }
        }
        open.draft.lock().unread_changes.clear();
        let is_cached = open.cache.lock().is_behind();
        if is_cached { self.context.notifier.drop_cache(&open).await } else { Ok(()) }
    }

    /// Takes the writer's lock at a moment when no append is half written, unless that append is the caller's own or
    /// has timed out.
    async fn between_writes<'a>(&self, open: &'a OpenFile, cause: Cause) -> WriterGuard<'a> {
        loop {
            let writer = open.writer.lock().await;
            let split = open.draft.lock().split_append;
            if split.is_none_or(|SplitAppend { thread, at }| {
                [Cause::Call(thread), Cause::Sync(thread)].contains(&cause)
                    || at.elapsed() > SPLIT_APPEND_TIMEOUT
            }) {
                return writer;
            }
            drop(writer);
            self.context.tree.sleep(SPLIT_APPEND_POLL_INTERVAL).await;
        }
    }

    /// Like [`Self::publish`], for a caller that holds the writer's lock already.
    pub(crate) async fn publish_as(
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
        // Nobody waits for the close of a program that was killed while its node had no daemon.
        let is_abandoned = (is_old || open.draft.lock().changed_at.is_none())
            && state.users.openers.values().any(|opener| is_killed(opener.pid));
        let is_late =
            state.stage.is_overdue() || is_abandoned || (is_old && cause == Cause::Writeback);
        let is_alone = self.context.open_files.of_file(state.entry.id).iter().all(|other| {
            other.instance == open.instance || {
                let other = &other.draft.lock().state;
                !other.has_writer() && !other.is_unpublished()
            }
        });
        // Another node may replace the new version before the draft refers to its pieces. The hold keeps them
        // meanwhile.
        let _hold = self.context.tree.holds.take();
        let outcome = self
            .send(
                writer,
                Arc::new(Attempt { open: Arc::clone(open), state, cause, is_late, is_alone }),
            )
            .await;
        if outcome.as_ref().is_err_and(|error| error.errno() == libc::ENOSPC) {
            // Commit at least the name of a new file. It needs less room, and then the file can be removed on any node.
            let _ = self.context.queue.fold().await;
        }
        let mut draft = open.draft.lock();
        // The new version has another change time. A request for that waits for the draft's lock, which is held here.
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
                let earlier = draft.rebase(entry, pieces);
                if let Some((base, theirs)) = earlier.base.as_ref().zip(theirs) {
                    draft.unread_changes.add(base, &theirs);
                }
                self.context.notifier.changed_beneath_kernel(open, &draft, Some(earlier));
                Ok(())
            }
            Ok(Outcome::Nameless) => {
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
                    let earlier = draft.rebase(entry, pieces);
                    self.context.notifier.changed_beneath_kernel(open, &draft, Some(earlier));
                } else {
                    draft.state.stage = Stage::Dead;
                    draft.save_best_effort();
                }
                Err(FileError::Errno(libc::EIO))
            }
            Err(error) => {
                self.keep(&mut draft, &error)?;
                Err(error)
            }
        }
    }

    /// Keeps the draft of an attempt that has failed with this error, and makes it survive a power loss.
    fn keep(&self, draft: &mut Draft, error: &FileError) -> Result<()> {
        // A released lock stays in the tree for its drafts while there is no quorum. After any other error, such as a
        // full disk, the draft is fenced so that the lock can go.
        let is_released = |guard: &Locker| self.context.leases.held().holder(*guard).is_none();
        if !error.is_temporary() && draft.state.edits.guards.iter().any(is_released) {
            draft.state.stage = draft.state.stage.fenced();
        }
        let is_first = !draft.state.stage.is_overdue();
        // A draft that is on its way to `lost+found` already must not be dropped for lack of room.
        let is_named = || matches!(self.context.tree.named(draft.instance().file), Ok(Some(_)));
        let lacks_room = error.errno() == libc::ENOSPC && (is_first || is_named());
        if is_first && !lacks_room {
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
        if !state.stage.outlives_its_file()
            && self.context.tree.named(file)?.is_none()
            && self.context.queue.submit(ChangeKind::Small, is_gone).await?
        {
            return Ok(Outcome::Nameless);
        }
        let pattern = state.write_pattern();
        let small = match pattern {
            WritePattern::SharedMemory => None,
            _ => SmallChange::from_draft(&self.context.tree, &mut open.draft.lock()).ok().flatten(),
        };
        let mut route = match small {
            Some(change) => Route::Record(change),
            None => Route::for_large(pattern),
        };
        loop {
            let step = match route {
                Route::Record(change) => self.send_record(&attempt, change).await?,
                Route::Patches(change) => self.send_patches(&attempt, change).await?,
                Route::Append => self.append(&attempt).await?,
                Route::Replacement => return self.replace_and_retry(writer, &attempt).await,
            };
            match step {
                Break(outcome) => return Ok(outcome),
                Continue(next) => route = next,
            }
        }
    }

    /// Takes [`Route::Replacement`], and tries again if pieces have expired or the voters have changed meanwhile.
    async fn replace_and_retry(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: &Arc<Attempt>,
    ) -> Result<Outcome> {
        let Attempt { open, state, .. } = &**attempt;
        // An unchanged piece may expire (be deleted as unused) meanwhile. The next attempt then sends this node's copy
        // of it. If this node lacks it too, it is lost.
        let mut attempts = 0;
        let mut deadline = None;
        let mut lost = Vec::new();
        while attempts < 2 {
            match self.replace(attempt).await {
                Err(FileError::PieceGone) => attempts += 1,
                // The timeout begins with the first retry, because sending a large file may take longer than that.
                Err(FileError::VotersChanged) if deadline.is_none_or(|at| Instant::now() < at) => {
                    deadline = deadline.or_else(|| Some(self.context.tree.deadline()));
                }
                outcome => return outcome,
            }
            open.draft.lock().sent = SentParts::default();
            follow_packing(&self.context.tree, writer, open)?;
            let tree = Arc::clone(&self.context.tree);
            let open = Arc::clone(open);
            lost = self.context.tree.block_pool.run(move || salvage(&tree, &open)).await??;
        }
        if !lost.is_empty() {
            open.draft.lock().give_up_pieces(&lost)?;
            tracing::warn!(
                path = %String::from_utf8_lossy(&state.users.path),
                bytes = lost.len() as u64 * PIECE_BYTES,
                "unchanged parts of a file with unreplicated writes have expired; its copy in lost+found has zeros in their place"
            );
        }
        self.replace(attempt).await
    }

    /// Returns the file's entry if the draft may become its next version. `None` means that the draft has lost a lock
    /// or is fenced, that the file is removed or hidden by a database, or that this node lacks the grant.
    fn target(&self, tables: &Tables<'_>, attempt: &Attempt) -> Result<Option<Entry>> {
        // The check runs in the publishing transaction, so a paused node cannot publish under a lock that it has lost.
        for guard in &attempt.state.edits.guards {
            if !tables.locks().has_lock(*guard)? {
                return Ok(None);
            }
        }
        let is_fenced = attempt.open.draft.lock().state.stage.is_fenced();
        let Some(entry) = tables.entries().named(attempt.state.entry.id)? else { return Ok(None) };
        if is_fenced {
            return Ok(None);
        }
        let path = tables.entries().path(entry.id)?;
        let is_hidden = self.context.tree.is_hidden(tables, &entry, &path)?;
        let paths =
            if entry.hard_links == 0 { vec![path] } else { tables.entries().paths(&entry)? };
        let is_granted = paths.iter().all(|path| self.context.tree.check_grant(path).is_ok());
        Ok((!is_hidden && is_granted).then_some(entry))
    }

    /// Takes [`Route::Record`].
    async fn send_record(&self, attempt: &Attempt, change: SmallChange) -> Result<Step> {
        let own = &attempt.state.entry;
        let Some(writer) = self.context.recorder.writer_of(own.id) else {
            return Ok(Continue(Route::Patches(change)));
        };
        if attempt.is_late || !attempt.is_alone {
            return Ok(Continue(Route::Patches(change)));
        }
        let is_call = matches!(attempt.cause, Cause::Call(_));
        let durability = if is_call { Durability::Behind } else { Durability::Awaited };
        let kind = attempt.kind_of_small(&change);
        let scope = ChangeScope { entries: &[own.id], kind, durability, above: own.version };
        let publish = |tables: &Tables<'_>| self.apply_small(tables, attempt, &change);
        let recorded = self.context.recorder.record(&writer, &scope, &publish).await?;
        Ok(recorded.unwrap_or(Continue(Route::Patches(change))))
    }

    /// Takes [`Route::Patches`].
    async fn send_patches(
        self: &Arc<Self>,
        attempt: &Arc<Attempt>,
        change: SmallChange,
    ) -> Result<Step> {
        let own = &attempt.state.entry;
        let is_newest = |entry: Entry| entry.version == own.version;
        if !change.has_patches() || !self.context.tree.named(own.id)?.is_some_and(is_newest) {
            return Ok(Continue(Route::for_large(attempt.state.write_pattern())));
        }
        let kind = attempt.kind_of_small(&change);
        let (this, attempt) = (Arc::clone(self), Arc::clone(attempt));
        self.context
            .queue
            .submit(kind, move |tables| this.apply_small(tables, &attempt, &change))
            .await
    }

    /// Applies a small change as the file's next version. It gives up for a more general route if the file has another
    /// version than the draft began with, or must not take the draft.
    fn apply_small(
        &self,
        tables: &Tables<'_>,
        attempt: &Attempt,
        change: &SmallChange,
    ) -> Result<Step> {
        let state = &attempt.state;
        let own = &state.entry;
        let Some(old) = self.target(tables, attempt)?.filter(|old| old.version == own.version)
        else {
            return Ok(Continue(Route::for_large(state.write_pattern())));
        };
        let mut entry = Entry { size: own.size, stamp: attempt.stamp_after(&old), ..old };
        attempt.give_attributes(&mut entry);
        let mut pieces = tables.entries().pieces(own.id)?;
        pieces.resize(own.size.div_ceil(PIECE_BYTES) as usize, HOLE);
        let changed = change.with_ids(tables, &mut pieces)?;
        entry.version = tables.next_number()?;
        tables.perform(Action::Content(NewContent {
            entry: entry.clone(),
            previous_version: own.version,
            sets_permissions: state.new_permissions.is_some(),
            is_appended: state.change == Change::Appended,
            pieces: changed,
            path: tables.entries().path(own.id)?,
        }))?;
        entry.ctime_ns = tables.now_ns();
        Ok(Break(Outcome::Published(Version { entry, pieces })))
    }

    /// Takes [`Route::Append`], in transactions of up to [`APPEND_BYTES_MAX`]. The tree stores how much of this draft
    /// it has appended, so a repeated attempt appends nothing twice.
    async fn append(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Step> {
        let size = attempt.state.entry.size;
        let kind =
            ChangeKind::Content(size.saturating_sub(attempt.state.base_size).min(APPEND_BYTES_MAX));
        loop {
            let attempt = Arc::clone(attempt);
            let this = Arc::clone(self);
            let step = self.context.queue.change(kind, move |tables| {
                let own = &attempt.state.entry;
                let Some(mut entry) = this.target(tables, &attempt)? else { return Ok(None) };
                let mut end = tables
                    .contents()
                    .appended(own.id, own.stamp)?
                    .unwrap_or(attempt.state.base_size);
                let is_merged = entry.version != own.version;
                if end < own.size {
                    if attempt.facts(&entry, tables.now_ns()).is_too_late() {
                        return Ok(None);
                    }
                    let bytes = attempt.open.draft.lock().read(
                        &this.context.tree,
                        end,
                        APPEND_BYTES_MAX,
                    )?;
                    end += bytes.len() as u64;
                    attempt.give_attributes(&mut entry);
                    tables.contents().append(&mut entry, &bytes, (own.stamp, end))?;
                }
                let version = Version { entry, pieces: tables.entries().pieces(own.id)? };
                let outcome = if is_merged {
                    Outcome::Merged { version, theirs: None, replaced: None }
                } else {
                    Outcome::Published(version)
                };
                Ok(Some((end, outcome)))
            });
            match step.await? {
                Some((end, outcome)) if end >= size => return Ok(Break(outcome)),
                Some(_) => {}
                // The file must not take the draft, and only a replacement can set it aside.
                None => return Ok(Continue(Route::Replacement)),
            }
        }
    }

    /// Makes one attempt at [`Route::Replacement`]: uploads the content, and commits [`Self::make_version`].
    async fn replace(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Outcome> {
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
            .change(kind, move |tables| this.make_version(tables, &attempt, &upload, &difference))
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
        let set_aside = |newest| self.set_aside(tables, state, upload, newest);
        let Some(entry) = self.target(tables, attempt)? else { return set_aside(None) };
        let facts = attempt.facts(&entry, tables.now_ns());
        let newest = Version { pieces: tables.entries().pieces(entry.id)?, entry };
        let next_version = |mut entry: Entry, pieces: Vec<PieceId>, size| {
            entry.stamp = attempt.stamp_after(&entry);
            attempt.give_attributes(&mut entry);
            tables.contents().set(&mut entry, &pieces, size).map(|()| Version { entry, pieces })
        };
        match choose(facts) {
            Choice::Publish => {
                let mut pieces = upload.store(tables)?;
                // The leader may have moved unchanged pieces into blocks meanwhile (packing). The new version uses
                // those blocks, because the old pieces expire.
                let base = difference.base.iter().flatten();
                for ((piece, base), packed) in pieces.iter_mut().zip(base).zip(&newest.pieces) {
                    if piece == base && *piece != HOLE {
                        *piece = *packed;
                    }
                }
                next_version(newest.entry, pieces, state.entry.size).map(Outcome::Published)
            }
            Choice::Merge => {
                let Version { entry, pieces } = newest;
                // A draft that has created its file never truncated it, but replaces another whole file all the same.
                let replaces_all = facts.are_both_whole() && difference.base_size == 0;
                let whole = replaces_all.then(|| Difference { cut: Some(0), ..difference.clone() });
                let difference = whole.as_ref().unwrap_or(difference);
                let merged = difference.merge(tables, upload, &pieces, entry.size)?;
                let replaced = match choose_in_conflict(facts, merged.overlap) {
                    Loser::Neither => None,
                    Loser::Draft => return set_aside(None),
                    Loser::Newest => {
                        let path = tables.entries().path(entry.id)?;
                        Some(tables.contents().set_aside(
                            &entry,
                            &pieces,
                            &path,
                            self.context.tree.defaults,
                        )?)
                    }
                };
                let is_foreign =
                    facts.pattern == WritePattern::InPlace && facts.newest != Newest::Own;
                let version = next_version(entry, merged.pieces, merged.size)?;
                Ok(Outcome::Merged { version, theirs: is_foreign.then_some(pieces), replaced })
            }
            Choice::Yield => Ok(Outcome::Merged { version: newest, theirs: None, replaced: None }),
            Choice::SetAsideAndGoOn => set_aside(Some(newest)),
            Choice::SetAside => set_aside(None),
        }
    }

    /// Stores the draft in `lost+found`, unless it has nothing worth keeping. `newest` is passed on in the outcome.
    fn set_aside(
        &self,
        tables: &Tables<'_>,
        state: &DraftState,
        upload: &Upload,
        newest: Option<Version>,
    ) -> Result<Outcome> {
        let own = &state.entry;
        let pieces = upload.store(tables)?;
        let (is_needless, path) = match tables.entries().named(own.id)? {
            // After a power loss, a draft may come back that was published.
            Some(entry) => {
                let was_appended = state.change == Change::Appended && entry.stamp == own.stamp;
                let is_same = entry.size == own.size
                    && (was_appended || tables.entries().pieces(own.id)? == pieces);
                (
                    state.handles.is_empty() && (is_same || own.size == 0),
                    tables.entries().path(own.id)?,
                )
            }
            None if was_removed(&self.context.tree, tables, own.id, state.origin)? => {
                (!state.stage.outlives_its_file(), state.users.path.clone())
            }
            None => (state.handles.is_empty() && own.size == 0, state.users.path.clone()),
        };
        if is_needless {
            return Ok(Outcome::Nameless);
        }
        let path = tables.contents().set_aside(own, &pieces, &path, self.context.tree.defaults)?;
        Ok(Outcome::SetAside { path, newest })
    }
}
