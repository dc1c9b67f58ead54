//! Makes a draft the next version of its file (newest-wins).
//!
//! The content of a large file is sent ahead. One transaction then changes the entry, so other nodes see only whole
//! versions. An attempt with an unknown outcome can be retried, because the tree recognises the draft by its stamp.

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::choice::{Choice, Facts, Loser, Newest, Occasion, Work, choose, choose_in_conflict};
use super::error::{FileError, Result};
use super::instance::Instance;
use super::kernel::Notifier;
use super::leases::Leases;
use super::merge::{Difference, Upload};
use super::open::{Change, Draft, DraftState, Failure, OpenFile, Origin, Sent, Stage, WriterGuard};
use super::open_files::OpenFiles;
use super::process::is_killed;
use super::queue::{CommitQueue, Kind};
use super::recording::SmallChange;
use super::records::{Promise, Recorder, Scope};
use super::salvage::{copy_tree_pieces, follow_packing, salvage};
use super::sending::Sender;
use super::tables::{
    Action, Entry, FileId, HOLE, Locker, NewContent, PIECE_BYTES, PieceId, Tables, now_ns,
    stamp_of_whole_file,
};
use super::tree::Tree;

/// Appends of up to this size are published in one transaction, so no other node's append comes between them.
const APPEND_BYTES_MAX: u64 = 2 << 20;

/// Rule 44: a draft is late if its writeback begins this long after its first change. Whatever else publishes it, it is
/// late if its transaction runs this long after its last change. Then its node was paused, or had no daemon, and the
/// draft must not replace what others have written since.
const LATE_WRITEBACK_NS: i64 = 5_000_000_000;
const LATE_TRANSACTION_NS: i64 = 30_000_000_000;

/// How long the second part of an append is waited for, and how often it is looked for.
const SPLIT_APPEND_TIMEOUT: Duration = Duration::from_secs(1);
const SPLIT_APPEND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why a draft is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// This thread closes, renames or unlocks. With write-behind it does not wait for a quorum.
    Call(u32),
    /// This thread syncs.
    Sync(u32),
    /// No program has asked for it.
    Writeback,
}

struct Version {
    entry: Entry,
    pieces: Vec<PieceId>,
}

enum Outcome {
    /// The draft is the newest version.
    Published(Version),
    /// The newest version also has bytes of other drafts. `theirs` are the pieces onto which a change in place was put, and
    /// `replaced` is the path to which a conflicting version was set aside.
    Merged {
        version: Version,
        theirs: Option<Vec<PieceId>>,
        replaced: Option<String>,
    },
    /// `newest` is the version with which the draft's programs continue.
    SetAside {
        path: String,
        newest: Option<Version>,
    },
    Nameless,
}

/// The ways in which a draft can reach a quorum, from the cheapest to the most general one.
enum Route {
    /// A small change in the directory of a running application becomes a record.
    Record(SmallChange),
    /// A small change that has patches becomes one transaction of the tree.
    Patches(SmallChange),
    /// What was appended is added to the newest version, whoever has made that.
    Append,
    /// The draft is sent as pieces and blocks, and then published, merged or set aside. This works for every draft.
    Replacement,
}

impl Route {
    /// The route for a draft that is no small change of the newest version.
    fn for_large(work: Work) -> Self {
        if work == Work::Appended { Self::Append } else { Self::Replacement }
    }
}

/// What a route has led to: the outcome, or the route to try next.
type Step = ControlFlow<Outcome, Route>;

/// What one attempt knows of the draft. Nobody changes the draft meanwhile.
struct Attempt {
    open: Arc<OpenFile>,
    state: DraftState,
    cause: Cause,
    is_late: bool,
    /// No other instance of the file has a writer, whose transaction a record might overtake.
    is_alone: bool,
}

impl Attempt {
    /// `entry` is the file's newest version.
    fn facts(&self, entry: &Entry, now_ns: i64) -> Facts {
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
        let occasion = match self.cause {
            _ if self.is_late || now_ns - edits.last_ns > LATE_TRANSACTION_NS => Occasion::Late,
            Cause::Writeback => Occasion::Writeback,
            Cause::Call(_) | Cause::Sync(_) => Occasion::Call,
        };
        Facts { work: self.state.work(), newest, is_newest_whole: entry.is_whole_file(), occasion }
    }

    /// The stamp of the version that the draft makes of `newest`.
    fn stamp_after(&self, newest: &Entry) -> i64 {
        let DraftState { entry: own, edits, .. } = &self.state;
        // The later part of a long file leaves in place what others have written into its beginning.
        let keeps_nothing = edits.cut == Some(0) || newest.size == 0 || newest.is_whole_file();
        let is_whole = self.state.work().is_whole_file() && keeps_nothing;
        if is_whole { stamp_of_whole_file(own.stamp) } else { own.stamp }
    }

    fn kind_of_small(&self, change: &SmallChange) -> Kind {
        if self.state.entry.size == 0 {
            Kind::NewName
        } else {
            Kind::Content(change.bytes() as u64)
        }
    }

    fn give_attributes(&self, entry: &mut Entry) {
        entry.mtime_ns = self.state.entry.mtime_ns;
        entry.permissions = self.state.new_permissions.unwrap_or(entry.permissions);
    }
}

/// Whether a program has removed the file. Rule 133: one whose record was lost has never been in the tree, and its draft
/// must not be dropped as if it were removed.
fn was_removed(tree: &Tree, tables: &Tables<'_>, file: FileId, origin: Origin) -> Result<bool> {
    let may_be_lost = origin == Origin::NewName || tree.own_records.has_lost_file(file);
    Ok(tables.entries().get(file)?.map_or(!may_be_lost, |entry| entry.is_removed()))
}

/// Commits drafts, and gives them the versions that other nodes have committed. It has the writer's lock of a file
/// meanwhile, so a draft does not change while it is on its way.
pub struct Publisher {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    recorder: Arc<Recorder>,
    open_files: Arc<OpenFiles>,
    sender: Arc<Sender>,
    leases: Arc<Leases>,
    notifier: Arc<Notifier>,
}

impl Publisher {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        recorder: &Arc<Recorder>,
        open_files: &Arc<OpenFiles>,
        sender: &Arc<Sender>,
        leases: &Arc<Leases>,
        notifier: &Arc<Notifier>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            recorder: Arc::clone(recorder),
            open_files: Arc::clone(open_files),
            sender: Arc::clone(sender),
            leases: Arc::clone(leases),
            notifier: Arc::clone(notifier),
        }
    }

    /// Returns when a quorum has what was written. Rule 34: after an error the draft stays, and is tried again, because
    /// programs ignore the errors of `close`.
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

    /// Shows the newest version through this instance, with what programs on this node have written on top of it.
    pub async fn refresh(self: &Arc<Self>, instance: Instance) -> Result<()> {
        let open = self.leases.usable(instance)?;
        let newer = |draft: &Draft| {
            self.tree.read(|tables| {
                let entry = tables.entries().named(instance.file)?;
                let entry = entry.filter(|entry| entry.version > draft.state.entry.version);
                entry.map(|entry| Ok((entry, tables.entries().pieces(instance.file)?))).transpose()
            })
        };
        let version = open.draft.lock().state.entry.version;
        if self.tree.named(instance.file)?.is_some_and(|entry| entry.version > version) {
            self.publish(&open, Cause::Writeback).await?;
            let _writer = open.writer.lock().await;
            let mut draft = open.draft.lock();
            if draft.state.change == Change::None
                && !draft.state.handles.is_empty()
                && let Some((entry, pieces)) = newer(&draft)?
            {
                let earlier = draft.rebase(entry, pieces);
                self.notifier.changed_beneath_kernel(&open, &draft, Some(earlier));
            }
        }
        open.draft.lock().unseen.clear();
        let is_cached = open.cache.lock().is_behind();
        if is_cached { self.notifier.drop_cache(&open).await } else { Ok(()) }
    }

    /// Takes the writer's lock at a moment when the draft ends with a whole `write`.
    async fn between_writes<'a>(&self, open: &'a OpenFile, cause: Cause) -> WriterGuard<'a> {
        loop {
            let writer = open.writer.lock().await;
            let split = open.draft.lock().split_append;
            if split.is_none_or(|(thread, at)| {
                [Cause::Call(thread), Cause::Sync(thread)].contains(&cause)
                    || at.elapsed() > SPLIT_APPEND_TIMEOUT
            }) {
                return writer;
            }
            drop(writer);
            self.tree.sleep(SPLIT_APPEND_POLL_INTERVAL).await;
        }
    }

    /// Like [`Self::publish`], for whoever has the writer's lock.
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
        let is_alone = self.open_files.of_file(state.entry.id).iter().all(|other| {
            other.instance == open.instance || {
                let other = &other.draft.lock().state;
                !other.has_writer() && !other.is_unpublished()
            }
        });
        // The new version may be replaced before the draft has its pieces.
        let _hold = self.tree.holds.take();
        let outcome = self
            .send(
                writer,
                Arc::new(Attempt { open: Arc::clone(open), state, cause, is_late, is_alone }),
            )
            .await;
        if outcome.as_ref().is_err_and(|error| error.errno() == libc::ENOSPC) {
            // A name needs less room, and with it the file can be removed on any node.
            let _ = self.queue.fold().await;
        }
        let mut draft = open.draft.lock();
        // The new version has another change time. A request for that waits for the draft.
        self.notifier.drop_attributes(open.instance);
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
                    draft.unseen.add(base, &theirs);
                }
                self.notifier.changed_beneath_kernel(open, &draft, Some(earlier));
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
                    self.notifier.changed_beneath_kernel(open, &draft, Some(earlier));
                } else {
                    draft.state.stage = Stage::Dead;
                    draft.note();
                }
                Err(FileError::Errno(libc::EIO))
            }
            Err(error) => {
                self.keep(&mut draft, &error)?;
                Err(error)
            }
        }
    }

    /// Rule 34: keeps the draft of an attempt that has failed with this error.
    fn keep(&self, draft: &mut Draft, error: &FileError) -> Result<()> {
        // A released lock waits for its drafts while there is no quorum, but not for room on a disk.
        let is_released = |guard: &Locker| self.leases.held().holder(*guard).is_none();
        if !error.is_temporary() && draft.state.edits.guards.iter().any(is_released) {
            draft.state.stage = draft.state.stage.fenced();
        }
        let is_first = !draft.state.stage.is_overdue();
        // A draft that is on its way to `lost+found` already must not be dropped for lack of room.
        let is_named = || matches!(self.tree.named(draft.instance().file), Ok(Some(_)));
        let lacks_room = error.errno() == libc::ENOSPC && (is_first || is_named());
        if is_first && !lacks_room {
            copy_tree_pieces(&self.tree, draft);
        }
        Ok(draft.make_durable(if lacks_room { Failure::NoRoom } else { Failure::Other })?)
    }

    async fn send(
        self: &Arc<Self>,
        writer: &WriterGuard<'_>,
        attempt: Arc<Attempt>,
    ) -> Result<Outcome> {
        let open = &attempt.open;
        let state = &attempt.state;
        let file = state.entry.id;
        let origin = state.origin;
        let tree = Arc::clone(&self.tree);
        let is_gone = move |tables: &Tables<'_>| was_removed(&tree, tables, file, origin);
        if !state.stage.outlives_its_file()
            && self.tree.named(file)?.is_none()
            && self.queue.submit(Kind::Small, is_gone).await?
        {
            return Ok(Outcome::Nameless);
        }
        let work = state.work();
        let small = match work {
            Work::SharedMemory => None,
            _ => SmallChange::of(&self.tree, &mut open.draft.lock()).ok().flatten(),
        };
        let mut route = match small {
            Some(change) => Route::Record(change),
            None => Route::for_large(work),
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
        // A piece that the tree already had may expire meanwhile, and the second attempt sends it. If this node lacks
        // it too, it is lost.
        let mut attempts = 0;
        let mut deadline = None;
        let mut lost = Vec::new();
        while attempts < 2 {
            match self.replace(attempt).await {
                Err(FileError::PieceGone) => attempts += 1,
                // The timeout begins with the first retry, because sending a large file may take longer than that.
                Err(FileError::VotersChanged) if deadline.is_none_or(|at| Instant::now() < at) => {
                    deadline = deadline.or_else(|| Some(self.tree.deadline()));
                }
                outcome => return outcome,
            }
            open.draft.lock().sent = Sent::default();
            follow_packing(&self.tree, writer, open)?;
            let tree = Arc::clone(&self.tree);
            let open = Arc::clone(open);
            lost = self.tree.block_pool.run(move || salvage(&tree, &open)).await??;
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

    /// The entry that may take the draft as its next version.
    fn target(&self, tables: &Tables<'_>, attempt: &Attempt) -> Result<Option<Entry>> {
        // Rule 45: this very transaction finds the locks that the draft was written under, so a paused node cannot
        // publish under a lock that it has lost.
        for guard in &attempt.state.edits.guards {
            if !tables.locks().has_lock(*guard)? {
                return Ok(None);
            }
        }
        let is_fenced = attempt.open.draft.lock().state.stage.is_fenced();
        let Some(entry) = tables.entries().named(attempt.state.entry.id)?.filter(|_| !is_fenced)
        else {
            return Ok(None);
        };
        let path = tables.entries().path(entry.id)?;
        let is_hidden = self.tree.is_hidden(tables, &entry, &path)?;
        let paths =
            if entry.hard_links == 0 { vec![path] } else { tables.entries().paths(&entry)? };
        let is_granted = paths.iter().all(|path| self.tree.check_grant(path).is_ok());
        Ok((!is_hidden && is_granted).then_some(entry))
    }

    /// Takes [`Route::Record`].
    async fn send_record(&self, attempt: &Attempt, change: SmallChange) -> Result<Step> {
        let own = &attempt.state.entry;
        let Some(writer) = self.recorder.writer_of(own.id) else {
            return Ok(Continue(Route::Patches(change)));
        };
        if attempt.is_late || !attempt.is_alone {
            return Ok(Continue(Route::Patches(change)));
        }
        let is_call = matches!(attempt.cause, Cause::Call(_));
        let promise = if is_call { Promise::Behind } else { Promise::Awaited };
        let kind = attempt.kind_of_small(&change);
        let scope = Scope { entries: &[own.id], kind, promise, above: own.version };
        let publish = |tables: &Tables<'_>| self.apply_small(tables, attempt, &change);
        let recorded = self.recorder.record(&writer, &scope, &publish).await?;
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
        if !change.has_patches() || !self.tree.named(own.id)?.is_some_and(is_newest) {
            return Ok(Continue(Route::for_large(attempt.state.work())));
        }
        let kind = attempt.kind_of_small(&change);
        let (me, attempt) = (Arc::clone(self), Arc::clone(attempt));
        self.queue.submit(kind, move |tables| me.apply_small(tables, &attempt, &change)).await
    }

    /// Makes the change, unless the file has another version than the draft began with, or must not take the draft.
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
            return Ok(Continue(Route::for_large(state.work())));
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

    /// Takes [`Route::Append`].
    async fn append(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Step> {
        let size = attempt.state.entry.size;
        let kind =
            Kind::Content(size.saturating_sub(attempt.state.base_size).min(APPEND_BYTES_MAX));
        loop {
            let attempt = Arc::clone(attempt);
            let me = Arc::clone(self);
            let step = self.queue.change(kind, move |tables| {
                let own = &attempt.state.entry;
                let Some(mut entry) = me.target(tables, &attempt)? else { return Ok(None) };
                let mut end = tables
                    .contents()
                    .appended(own.id, own.stamp)?
                    .unwrap_or(attempt.state.base_size);
                let is_merged = entry.version != own.version;
                if end < own.size {
                    if attempt.facts(&entry, tables.now_ns()).is_too_late() {
                        return Ok(None);
                    }
                    let bytes = attempt.open.draft.lock().read(&me.tree, end, APPEND_BYTES_MAX)?;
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

    async fn replace(self: &Arc<Self>, attempt: &Arc<Attempt>) -> Result<Outcome> {
        let state = &attempt.state;
        let upload = self.sender.send_ahead(&attempt.open).await?;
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
        let kind = if is_only_a_name { Kind::NewName } else { Kind::Content(upload.bytes()) };
        let attempt = Arc::clone(attempt);
        let me = Arc::clone(self);
        self.queue
            .change(kind, move |tables| me.make_version(tables, &attempt, &upload, &difference))
            .await
    }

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
                // Rule 67: what the program has not changed stays in the blocks into which it was packed meanwhile,
                // because its old pieces expire.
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
                // A draft that has created its file has never cut it, and replaces the other one all the same.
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
                            self.tree.defaults,
                        )?)
                    }
                };
                let is_foreign = facts.work == Work::InPlace && facts.newest != Newest::Own;
                let version = next_version(entry, merged.pieces, merged.size)?;
                Ok(Outcome::Merged { version, theirs: is_foreign.then_some(pieces), replaced })
            }
            Choice::Yield => Ok(Outcome::Merged { version: newest, theirs: None, replaced: None }),
            Choice::SetAsideAndGoOn => set_aside(Some(newest)),
            Choice::SetAside => set_aside(None),
        }
    }

    /// Stores the draft in `lost+found` (nothing-discarded).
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
            None if was_removed(&self.tree, tables, own.id, state.origin)? => {
                (!state.stage.outlives_its_file(), state.users.path.clone())
            }
            None => (state.handles.is_empty() && own.size == 0, state.users.path.clone()),
        };
        if is_needless {
            return Ok(Outcome::Nameless);
        }
        let path = tables.contents().set_aside(own, &pieces, &path, self.tree.defaults)?;
        Ok(Outcome::SetAside { path, newest })
    }
}
