//! Answers `flock` and `fcntl` lock requests on ordinary files, with locks that hold across the whole cluster.
//!
//! A lock is a row of the *tree*, the replicated SQLite database of all ordinary files, so taking or releasing one is a
//! commit. A [`Locker`] is one lock owner on one file, as the kernel identifies it, and a [`Holder`] is the process
//! behind it. Each node also lists the locks of its own programs locally, in `leases.held()`. The node must keep
//! renewing a *lease* on its rows. If it stops, the other nodes delete the rows, and its locks are *lost*.
//!
//! What a program writes stays on its node, in the file's *draft*, until the node *publishes* (commits) that draft. So,
//! as on NFS, the next holder of a lock finds the work of the previous one only if locking also moves the data:
//!
//! 1. [`FileLocks::lock`] commits the row. It then *refreshes* the locked file and the holder's other open files, which
//!    switches them to their newest versions.
//! 2. The holder writes. Each draft notes the locks under which it was written, in `edits.lock_owners`.
//! 3. [`FileLocks::unlock`] publishes those drafts, and only then deletes the row.
//!
//! Blocking requests queue on two levels. On each node, the requests for the same lock queue in [`Waiters`], and only
//! the first of them tries to get it. The nodes that wait for an exclusive lock queue in the tree's `lock_waiters`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::{Either, join_all, select};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::caching::KernelCache;
use super::context::Context;
use super::error::{FileError, Result};
use super::held_locks::Holder;
use super::leases::LockChange;
use super::lost_locks::LockCheck;
use super::open::{OpenFile, Opener};
use super::process::Lineage;
use super::publish::{Cause, Publisher};
use super::queue::ChangeKind;
use super::shared_memory;
use super::tables::{FileId, FileLock, Locker, Tables, WantedLock};
use litefs_py_base::engine::{ProblemKind, SafetyProblem};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api::{self, WAL_INDEX_IN_USE};

/// For how long a free lock is left to another node that has waited longer. That node may be gone.
const PRECEDENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// A waiter reads the tree's locks again after this time, even if no new transaction has woken it.
const WATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A program's request for a lock.
#[derive(Clone, Copy)]
pub struct LockRequest {
    pub locker: Locker,
    pub holder: Holder,
    pub range: ByteRange,
    pub kind: LockKind,
    /// Whether the request takes a place in the queues, as that of a blocking call does. For how long a request waits
    /// is decided separately, by the future `give_up` that comes with it.
    pub waits: bool,
    /// A number that rises with each request of this node, and so orders its waiters.
    pub number: u64,
    /// The id of the calling thread.
    pub thread: u32,
}

impl LockRequest {
    /// Returns the key under which the request is queued.
    fn wanted(&self) -> WantedLock {
        let Locker { file, is_flock, .. } = self.locker;
        let is_exclusive = self.kind == LockKind::Exclusive;
        WantedLock {
            file,
            is_flock,
            first_byte: self.range.start,
            last_byte: self.range.end,
            is_exclusive,
        }
    }
}

/// The result of one transaction that tries to take a lock.
enum LockOutcome {
    Granted,
    Conflict,
    /// The lock is free, but another node has waited longer.
    NotOurTurn,
    /// SQLite on another node uses this `-shm` file ([`is_mapped_elsewhere`]).
    MappedElsewhere,
}

/// Turns a failed commit into ENOLCK.
fn to_enolck(error: &FileError) -> FileError {
    // EAGAIN would make the program believe that another program has the lock.
    FileError::refused(libc::ENOLCK, error.to_string())
}

/// Waits for `work`. If `give_up` ends first, this fails with the error number that `give_up` has returned.
async fn unless_given_up<T>(
    give_up: Pin<&mut impl Future<Output = i32>>,
    work: impl Future<Output = T>,
) -> Result<T> {
    match select(pin!(work), give_up).await {
        Either::Left((value, _)) => Ok(value),
        Either::Right((errno, _)) => Err(FileError::Errno(errno)),
    }
}

/// Answers the requests of programs for locks.
pub struct FileLocks {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    cache: Arc<KernelCache>,
    waiters: Waiters,
    /// Set by [`Self::note_unseen_program`]. The daemon cannot tell which locks such a program works under.
    has_unseen_programs: AtomicBool,
}

impl FileLocks {
    pub(crate) fn new(
        context: &Arc<Context>,
        publisher: &Arc<Publisher>,
        cache: &Arc<KernelCache>,
    ) -> Self {
        Self {
            context: Arc::clone(context),
            publisher: Arc::clone(publisher),
            cache: Arc::clone(cache),
            waiters: Waiters::default(),
            has_unseen_programs: AtomicBool::new(false),
        }
    }

    /// Whether any lock that matches `which` is held on this node, or is lost and not yet released.
    pub fn has_lock(&self, which: impl Fn(&Locker, &Holder) -> bool) -> bool {
        self.context.leases.held().has_lock(which)
    }

    /// Returns the lockers of the holders that match `which`, whether those still have their locks or not.
    pub fn lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        self.context.leases.held().lockers(which)
    }

    /// Notes that a program outside the daemon's PID namespace has used the mount, and warns once.
    pub fn note_unseen_program(&self) {
        if !self.has_unseen_programs.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "a program outside this node's PID namespace uses the mount; give the node's container the host's, with \
                 pid: host or --pid host"
            );
        }
    }

    /// Returns the problems with locks that `litefs-py status` reports. `node` is this node's name.
    pub fn problems(&self, node: &str) -> Vec<SafetyProblem> {
        let mut problems = Vec::new();
        if self.has_unseen_programs.load(Ordering::Relaxed) {
            let text = format!(
                "{node} cannot tell the programs on its mount apart, because they are outside its PID namespace"
            );
            problems.push(SafetyProblem::new(ProblemKind::ProgramsUnseen, node, text));
        }
        if let Some((_, holder)) = self.context.leases.held().lost().first() {
            let pid = holder.owner();
            let who = pid.map_or_else(|| "a program".to_owned(), |pid| format!("process {pid}"));
            let text = format!("{who} on {node} has lost its lock of a file, and still runs");
            problems.push(SafetyProblem::new(ProblemKind::LockLost, node, text));
        }
        problems
    }

    /// Runs `call`, the handler of a FUSE request from this thread. Each change of the tree that the handler makes
    /// fails if the thread works under a lost lock.
    pub async fn with_lost_lock_check<T>(&self, thread: u32, call: impl Future<Output = T>) -> T {
        LockCheck { held: Arc::clone(self.context.leases.held()), thread }.during(call).await
    }

    /// Returns a lock that conflicts with this one, as far as this node knows (`F_GETLK`). A lock that a program here
    /// has released does not count, although its release may not be committed yet.
    pub fn conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<Option<FileLock>> {
        let is_released = |other| self.context.leases.held().holder(other).is_none();
        self.context
            .tree
            .read(|tables| tables.locks().held_conflict((locker, range, kind), is_released))
    }

    /// Takes or changes a lock, and then refreshes the files of its holder.
    ///
    /// While another lock is in the way, it waits until `give_up` returns an error number. For a blocking call, that is
    /// EINTR after a signal. For a non-blocking call, it is EAGAIN, at once or after a short time.
    pub async fn lock(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        let LockRequest { locker, holder, range, kind, thread, .. } = request;
        let is_first_lock = self.context.leases.held().holder(locker).is_none();
        // Two machines cannot share a mapped file as memory. A program that is about to rely on that, as LMDB does,
        // gives itself away by a further, non-blocking lock on the file. Refuse that lock.
        if !is_first_lock && !request.waits {
            let lock = (locker, range, kind);
            shared_memory::check_lock(
                &self.context.open_files,
                &self.context.notifier,
                lock,
                thread,
            )
            .await?;
        }
        self.prepare_and_acquire(request, give_up).await?;
        let refreshed = async {
            if is_first_lock {
                // For the check above, note whether a program on another node had a shared lock on the file first.
                shared_memory::note_lock(
                    &self.context.tree,
                    &self.context.open_files,
                    self.context.leases.held(),
                    locker,
                    holder,
                )?;
            }
            self.refresh_files_of(locker, holder).await
        }
        .await;
        // The program is about to get an error, so it would never release the lock.
        if refreshed.is_err() && is_first_lock {
            self.unlock(|other, _| *other == locker, thread).await?;
        }
        refreshed
    }

    /// Like [`Self::lock`], for an `flock` on a directory. It updates only the names and attributes that the kernel has
    /// cached, and refreshes no open file.
    ///
    /// The kernel grants such a lock by itself, and the daemon learns of it only later. The holder may have read an old
    /// version of a file in between. After a refresh, a write that it computed from the old bytes would look like a
    /// change of the newest version, and the conflict would go unnoticed.
    pub async fn lock_directory(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        self.prepare_and_acquire(request, give_up).await?;
        self.cache.until_cache_is_current().await
    }

    /// Does what the caller's earlier locks require, and then runs [`Self::retry_until_granted`]. If a signal ends the
    /// wait, it gives up this node's place in the tree's queue.
    async fn prepare_and_acquire(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        let LockRequest { locker, holder, thread, .. } = request;
        // The same process may have locked this file on an earlier mount, which has ended. It cannot release that lock
        // through its dead descriptor, and would wait for itself.
        let is_from_earlier_mount = |other: &Locker, other_holder: &Holder| {
            other.file == locker.file && other_holder.is_left_by(&holder)
        };
        self.unlock(is_from_earlier_mount, thread).await?;
        let present_holder = self.context.leases.held().holder(locker);
        // The locker may be turning an exclusive lock into a shared one. Other readers must then find its writes.
        if request.kind == LockKind::Shared
            && let Some(present_holder) = present_holder
        {
            self.write_back_and_publish(&[(locker, present_holder)], thread).await?;
        }
        // A locker that has a lock already does not queue, because the first waiter may be waiting for that very lock.
        let request = LockRequest { waits: request.waits && present_holder.is_none(), ..request };
        if let Err(error) = self.retry_until_granted(request, pin!(give_up)).await {
            if request.waits && error.errno() == libc::EINTR {
                // The result is not awaited: a place that stays in the queue is skipped after `PRECEDENCE_TIMEOUT`.
                drop(self.context.queue.submit(ChangeKind::Small, move |tables| {
                    tables.lock_waiters().leave(request.wanted())
                }));
            }
            return Err(error);
        }
        Ok(())
    }

    /// Takes over a lock that a program holds on a database, which is being turned into this ordinary file.
    pub async fn adopt(&self, file: FileId, held: file_api::LockRequest) -> Result<()> {
        let request = LockRequest {
            locker: Locker { file, is_flock: false, owner: held.owner.0.cast_signed() },
            holder: Holder::new(held.handle.0, held.pid),
            range: held.range,
            kind: held.kind,
            waits: false,
            number: 0,
            thread: held.pid,
        };
        let give_up_at_once = pin!(async { libc::EAGAIN });
        self.retry_until_granted(request, give_up_at_once).await
    }

    /// Commits [`try_in_transaction`] again and again, until the lock is granted. `give_up` can only end the waits
    /// between the transactions, so a non-blocking request gets at least one attempt.
    async fn retry_until_granted(
        &self,
        request: LockRequest,
        mut give_up: Pin<&mut impl Future<Output = i32>>,
    ) -> Result<()> {
        let LockRequest { locker, range, kind, .. } = request;
        let waiter = request.waits.then(|| self.waiters.join(request.wanted(), request.number));
        // Since when the lock has been free, but left to another node that has waited longer.
        let mut free_since: Option<Instant> = None;
        loop {
            if let Some(waiter) = &waiter {
                unless_given_up(give_up.as_mut(), waiter.until_first()).await?;
            }
            let overtakes = free_since.is_some_and(|since| since.elapsed() >= PRECEDENCE_TIMEOUT);
            let outcome = self
                .context
                .leases
                .change_locks(move |tables| try_in_transaction(tables, &request, overtakes))
                .await;
            match outcome.map_err(|error| to_enolck(&error))? {
                LockOutcome::Granted => return Ok(()),
                LockOutcome::MappedElsewhere => {
                    let why = "another node has this database open in WAL mode, and it is an ordinary file; use it on one node at a time";
                    return Err(FileError::refused(libc::EAGAIN, why));
                }
                LockOutcome::NotOurTurn => {
                    let since = *free_since.get_or_insert_with(Instant::now);
                    let time_left = PRECEDENCE_TIMEOUT.saturating_sub(since.elapsed());
                    let tree = &self.context.tree;
                    let next_transaction = tree.until_changed(tree.position(), time_left);
                    unless_given_up(give_up.as_mut(), next_transaction).await?;
                }
                LockOutcome::Conflict => {
                    free_since = None;
                    // flock(2): a conversion releases the old lock before it waits for the new one.
                    if locker.is_flock {
                        self.unlock(|other, _| *other == locker, request.thread).await?;
                    }
                    let conflict_ended = self.until_no_conflict(locker, range, kind);
                    unless_given_up(give_up.as_mut(), conflict_ended).await??;
                }
            }
        }
    }

    /// Waits until this node's copy of the tree has no lock that conflicts with this one.
    async fn until_no_conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<()> {
        let tree = &self.context.tree;
        let mut seen_position = tree.position();
        while tree.read(|tables| tables.locks().conflict(locker, range, kind))?.is_some() {
            tree.until_changed(seen_position, WATCH_TIMEOUT).await;
            seen_position = tree.position();
        }
        Ok(())
    }

    /// Switches the locked file, and the other files that its holder has open, to their newest versions.
    async fn refresh_files_of(&self, locker: Locker, holder: Holder) -> Result<()> {
        self.cache.until_cache_is_current().await?;
        let open_files = self.context.open_files.all();
        let opened_versions: Vec<_> =
            open_files.iter().map(|open| open.draft.lock().state.entry.version).collect();
        let newest_entries: Vec<_> = self.context.tree.read(|tables| {
            open_files.iter().map(|open| tables.entries().named(open.instance.file)).collect()
        })?;
        for ((open, opened_version), newest_entry) in
            open_files.iter().zip(opened_versions).zip(newest_entries)
        {
            // The file through which the lock was requested must be refreshed, or the request fails.
            let has_locking_handle = holder
                .handle
                .is_some_and(|handle| open.draft.lock().state.handles.contains_key(&handle));
            if has_locking_handle && open.instance.file == locker.file {
                self.publisher.refresh(open.instance).await?;
                continue;
            }
            // Any other file is refreshed if the tree has a newer version, or the kernel may have old pages of it.
            let is_outdated = newest_entry.is_some_and(|entry| entry.version > opened_version)
                || open.cache.lock().is_behind();
            if is_outdated && is_opened_for(open, &holder, |_any_opener| true) {
                // A refresh fails if the file's draft cannot be published. The program learns of that from its calls
                // on that file, so the lock request need not fail.
                let _ = self.publisher.refresh(open.instance).await;
            }
        }
        Ok(())
    }

    /// Makes the kernel write the dirty pages of shared mappings into the drafts. It does so for the locked files, and
    /// for the files that their holders have open.
    async fn write_back_mappings(&self, locks: &[(Locker, Holder)]) -> Result<()> {
        for open in self.context.open_files.all() {
            let concerns_file = |(locker, holder): &(Locker, Holder)| {
                locker.file == open.instance.file
                    || is_opened_for(&open, holder, |opener| opener.may_map)
            };
            let may_be_mapped = open.draft.lock().state.may_be_mapped();
            if may_be_mapped && locks.iter().any(concerns_file) {
                // The kernel writes dirty pages back before it drops them.
                self.context.notifier.drop_cache(&open).await?;
            }
        }
        Ok(())
    }

    /// Publishes the drafts of the locked files, and all other drafts that were written under these locks.
    async fn publish_drafts(&self, locks: &[(Locker, Holder)], thread: u32) -> Result<()> {
        let mut files = self.context.open_files.all();
        files.retain(|open| {
            let state = &open.draft.lock().state;
            locks.iter().any(|(locker, _)| {
                locker.file == open.instance.file || state.edits.guards.contains(locker)
            })
        });
        join_all(files.iter().map(|open| self.publisher.publish(open, Cause::Call(thread))))
            .await
            .into_iter()
            .collect()
    }

    async fn write_back_and_publish(&self, locks: &[(Locker, Holder)], thread: u32) -> Result<()> {
        self.write_back_mappings(locks).await?;
        self.publish_drafts(locks, thread).await
    }

    /// Releases a range of a locker's `fcntl` locks. If no lock would remain, that is a full [`Self::unlock`].
    pub async fn unlock_range(&self, locker: Locker, range: ByteRange, thread: u32) -> Result<()> {
        let holder = self.context.leases.held().holder(locker);
        let keeps_some = |tables: &Tables<'_>| tables.locks().has_lock_outside(locker, range);
        let holder = match holder {
            // If the tree cannot be read now, the transaction below decides.
            Some(holder) if self.context.tree.read(keeps_some).unwrap_or(true) => holder,
            _ => return self.unlock(|other, _| *other == locker, thread).await,
        };
        self.write_back_and_publish(&[(locker, holder)], thread).await?;
        // The locker's ranges may have changed since the read above, so the transaction checks them again.
        let release_range = move |tables: &Tables<'_>| {
            let keeps_some = tables.locks().has_lock_outside(locker, range)?;
            if keeps_some {
                tables.locks().lock(locker, holder.pid, range, LockKind::Unlock)?;
            }
            Ok(LockChange { value: keeps_some, granted: None })
        };
        let has_released_range = self
            .context
            .leases
            .change_locks(release_range)
            .await
            .map_err(|error| to_enolck(&error))?;
        if has_released_range {
            return Ok(());
        }
        self.unlock(|other, _| *other == locker, thread).await
    }

    /// Releases all locks that match `which`, and publishes what was written under them. An error means that some of
    /// that is not published yet. The locks then stay in the tree until it is, or until the lease ends.
    pub async fn unlock(
        &self,
        which: impl Fn(&Locker, &Holder) -> bool,
        thread: u32,
    ) -> Result<()> {
        let locks = self.context.leases.held().holders(&which);
        let written_back =
            if locks.is_empty() { Ok(()) } else { self.write_back_mappings(&locks).await };
        // This changes only the local list. It also removes lost locks, which `locks` does not include.
        self.context.leases.held().release(which);
        if locks.is_empty() {
            return Ok(());
        }
        let published = self.publish_drafts(&locks, thread).await;
        // This is what releases the locks in the cluster. Each renewal of the lease deletes the rows that the local
        // list no longer has, unless an unpublished draft was written under them.
        if let Err(error) = self.context.leases.renew_lease().await {
            tracing::warn!(%error, "cannot release a lock now; the release is retried");
        }
        written_back.and(published)
    }
}

/// Whether this is SQLite's lock on a `-shm` file that a program on another node has locked too.
///
/// Two machines cannot share the memory of a wal-index. Each would publish its own version of the file, and a shorter
/// one kills the other's programs with SIGBUS. SQLite retries a refused lock for 10 s (`walTryBeginRead`, wal.c).
fn is_mapped_elsewhere(tables: &Tables<'_>, request: &LockRequest) -> Result<bool> {
    let LockRequest { locker, range, waits, .. } = *request;
    Ok(range == WAL_INDEX_IN_USE
        && !waits
        && tables.entries().get(locker.file)?.is_some_and(|entry| entry.name.ends_with(b"-shm"))
        && tables.locks().is_locked_elsewhere(locker.file, range.start)?)
}

/// Tries to take the lock within a transaction. If a blocking request for an exclusive lock fails, this node joins the
/// tree's queue. With `overtakes`, it skips the first node there, which has left the free lock untaken for
/// [`PRECEDENCE_TIMEOUT`].
fn try_in_transaction(
    tables: &Tables<'_>,
    request: &LockRequest,
    overtakes: bool,
) -> Result<LockChange<LockOutcome>> {
    let LockRequest { locker, holder, range, kind, waits, .. } = *request;
    let wanted = request.wanted();
    // Requests for shared locks do not queue in the tree.
    let queues = waits && kind == LockKind::Exclusive;
    let refusal = if is_mapped_elsewhere(tables, request)? {
        LockOutcome::MappedElsewhere
    } else if tables.locks().conflict(locker, range, kind)?.is_some() {
        LockOutcome::Conflict
    } else if queues && !overtakes && tables.lock_waiters().has_earlier(wanted)? {
        LockOutcome::NotOurTurn
    } else {
        tables.locks().lock(locker, holder.pid, range, kind)?;
        if queues {
            if overtakes {
                tables.lock_waiters().overtake(wanted)?;
            } else {
                tables.lock_waiters().leave(wanted)?;
            }
        }
        return Ok(LockChange { value: LockOutcome::Granted, granted: Some((locker, holder)) });
    };
    if queues {
        tables.lock_waiters().join(wanted)?;
    }
    Ok(LockChange { value: refusal, granted: None })
}

/// Whether the file was opened by the holder, by an ancestor from which the holder may have inherited the descriptor,
/// or by a descendant that works under the lock. It considers only the openers that pass `filter`.
fn is_opened_for(open: &Arc<OpenFile>, holder: &Holder, filter: impl Fn(&Opener) -> bool) -> bool {
    let mut pids: Vec<u32> = open
        .draft
        .lock()
        .state
        .users
        .openers
        .values()
        .filter(|opener| filter(opener))
        .map(|opener| opener.pid)
        .collect();
    if pids.is_empty() {
        return false;
    }
    if pids.contains(&holder.pid) {
        return true;
    }
    pids.dedup();
    let holders_ancestors = Lineage::for_thread(holder.pid);
    // `acts_for` is true if the process with this lineage descends from the holder.
    pids.into_iter()
        .any(|pid| holders_ancestors.contains(pid) || holder.acts_for(&Lineage::for_thread(pid)))
}

/// The requests that wait for one lock, by their numbers, which the kernel gives in the order of their arrival.
type Queue = BTreeMap<u64, Arc<Notify>>;

/// The queues of the requests on this node, one for each lock. Only the first request of a queue watches the tree, so
/// that many waiters do not use up the processor.
#[derive(Default)]
pub struct Waiters(Mutex<HashMap<WantedLock, Queue>>);

/// One request in a queue. Dropping it leaves the queue, and wakes the first request that remains.
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    wanted: WantedLock,
    number: u64,
    moved_up: Arc<Notify>,
}

impl Waiters {
    pub fn join(&self, wanted: WantedLock, number: u64) -> Waiter<'_> {
        let moved_up =
            Arc::clone(self.0.lock().entry(wanted).or_default().entry(number).or_default());
        Waiter { waiters: self, wanted, number, moved_up }
    }
}

impl Waiter<'_> {
    fn is_first(&self) -> bool {
        let queues = self.waiters.0.lock();
        queues
            .get(&self.wanted)
            .and_then(Queue::first_key_value)
            .is_none_or(|(first, _)| *first == self.number)
    }

    /// Waits until all that came earlier have got the lock, or have given up.
    pub async fn until_first(&self) {
        while !self.is_first() {
            self.moved_up.notified().await;
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut queues = self.waiters.0.lock();
        let Some(queue) = queues.get_mut(&self.wanted) else { return };
        queue.remove(&self.number);
        if let Some((_, next)) = queue.first_key_value() {
            next.notify_one();
        } else {
            queues.remove(&self.wanted);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Only the first waiter watches the lock, so that many do not use up the processor.
    #[test]
    fn waiters_move_up_in_the_order_of_their_requests() {
        let waiters = Waiters::default();
        let wanted =
            WantedLock { file: 2, is_flock: true, first_byte: 0, last_byte: 9, is_exclusive: true };
        let [third, first, second] = [30, 10, 20].map(|number| waiters.join(wanted, number));
        let is_served = |waiter: &Waiter<'_>| waiter.until_first().now_or_never().is_some();
        assert_eq!([&first, &second, &third].map(is_served), [true, false, false]);
        drop(first);
        assert_eq!([&second, &third].map(is_served), [true, false]);
        drop((third, second));
        assert!(waiters.0.lock().is_empty());
    }
}
