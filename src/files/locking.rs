//! Answers `flock` and `fcntl` lock requests on ordinary files, with locks that hold across the whole cluster.
//!
//! A lock is a row of the *tree*, the replicated SQLite database of all ordinary files, so taking or releasing one is a
//! commit. [`crate::leases`] makes those commits, and frees the locks of a node that dies. A [`Locker`] is one lock
//! owner on one file, as the kernel identifies it, and a [`Holder`] is the process behind it.
//!
//! A lock protects what is done under it (the promise `lock-protects`). As on NFS, taking it shows its holder the
//! newest version of the file, and releasing it *publishes* (commits) what the holder wrote. Here that extends to all
//! files that the holder has open. For this, each *draft*, a file's writes that only this node has, lists the locks
//! under which it was written as its *guards*.
//!
//! Blocking requests queue on two levels. The nodes that wait for an exclusive lock have their order in the tree. On
//! each node, the requests for the same lock form a line ([`Waiters`]), and only the first of them watches the tree.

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

/// The first waiter looks at the lock at least this often, in case the tree was replaced.
const WATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// A program's request for a lock.
#[derive(Clone, Copy)]
pub struct LockRequest {
    pub locker: Locker,
    pub holder: Holder,
    pub range: ByteRange,
    pub kind: LockKind,
    /// Whether the call blocks until it gets the lock. Only such a request takes a place among the waiters.
    pub waits: bool,
    /// A number that rises with each request of this node, and so orders its waiters.
    pub number: u64,
    /// The id of the calling thread.
    pub thread: u32,
}

impl LockRequest {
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
    NotYet,
    /// It is SQLite's lock on a wal-index that another node uses.
    MappedElsewhere,
}

/// Turns a failed commit into ENOLCK.
fn no_lock(error: &FileError) -> FileError {
    // EAGAIN would tell the program that another one has the lock, and is doing the job.
    FileError::refused(libc::ENOLCK, error.to_string())
}

/// Waits for `work`, unless `give_up` ends first with an error number.
async fn unless<T>(
    give_up: Pin<&mut impl Future<Output = i32>>,
    work: impl Future<Output = T>,
) -> Result<T> {
    match select(pin!(work), give_up).await {
        Either::Left((value, _)) => Ok(value),
        Either::Right((errno, _)) => Err(FileError::Errno(errno)),
    }
}

/// Answers the requests of programs for locks. [`crate::leases`] knows who has them.
pub struct FileLocks {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    cache: Arc<KernelCache>,
    waiters: Waiters,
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

    /// Runs a `call` for a program's thread, so that each of its changes of the tree fails if the thread has lost a
    /// lock.
    pub async fn unless_lost<T>(&self, thread: u32, call: impl Future<Output = T>) -> T {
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

    /// Takes or changes a lock, and then shows its holder the newest versions of its files. While another lock is in
    /// the way, it waits until `give_up` ends with an error number.
    pub async fn lock(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        let LockRequest { locker, holder, range, kind, thread, .. } = request;
        let is_new = self.context.leases.held().holder(locker).is_none();
        if !is_new && !request.waits {
            let lock = (locker, range, kind);
            shared_memory::check_lock(
                &self.context.open_files,
                &self.context.notifier,
                lock,
                thread,
            )
            .await?;
        }
        self.take(request, give_up).await?;
        let shown = async {
            if is_new {
                shared_memory::note_lock(
                    &self.context.tree,
                    &self.context.open_files,
                    self.context.leases.held(),
                    locker,
                    holder,
                )?;
            }
            self.show_newest(locker, holder).await
        };
        let shown = shown.await;
        if shown.is_err() && is_new {
            self.unlock(|other, _| *other == locker, thread).await?;
        }
        shown
    }

    /// Like [`Self::lock`], for an `flock` on a directory, which the kernel has granted earlier without asking the
    /// daemon. The holder may have read its open files since, so they are not refreshed: a write that is based on such
    /// a read would pass for a change of the newest version.
    pub async fn lock_directory(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        self.take(request, give_up).await?;
        self.cache.until_cache_is_current().await
    }

    /// Takes the lock, without refreshing any file.
    async fn take(&self, request: LockRequest, give_up: impl Future<Output = i32>) -> Result<()> {
        let LockRequest { locker, holder, thread, .. } = request;
        // A process whose mount has ended cannot release what it had locked there, and would wait for itself.
        let is_its_own = |other: &Locker, earlier: &Holder| {
            other.file == locker.file && earlier.is_left_by(&holder)
        };
        self.unlock(is_its_own, thread).await?;
        let held = self.context.leases.held().holder(locker);
        // The locker may be giving up an exclusive lock, so the next holder must find what it has written.
        if request.kind == LockKind::Shared
            && let Some(held) = held
        {
            self.publish_under(&[(locker, held)], thread).await?;
        }
        // A locker that has a lock already does not queue, because the first in line may be waiting for that very lock.
        let request = LockRequest { waits: request.waits && held.is_none(), ..request };
        if let Err(error) = self.acquire(request, pin!(give_up)).await {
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
        self.acquire(request, pin!(async { libc::EAGAIN })).await
    }

    /// Tries to commit the lock, and waits between the attempts, until it succeeds or `give_up` ends.
    async fn acquire(
        &self,
        request: LockRequest,
        mut give_up: Pin<&mut impl Future<Output = i32>>,
    ) -> Result<()> {
        let LockRequest { locker, range, kind, .. } = request;
        let waiter = request.waits.then(|| self.waiters.join(request.wanted(), request.number));
        let mut free_since: Option<Instant> = None;
        loop {
            if let Some(waiter) = &waiter {
                unless(give_up.as_mut(), waiter.until_first()).await?;
            }
            let overtakes = free_since.is_some_and(|since| since.elapsed() >= PRECEDENCE_TIMEOUT);
            let attempt = self
                .context
                .leases
                .change_locks(move |tables| attempt(tables, &request, overtakes))
                .await;
            match attempt.map_err(|error| no_lock(&error))? {
                LockOutcome::Granted => return Ok(()),
                LockOutcome::MappedElsewhere => {
                    let why = "another node has this database open in WAL mode, and it is an ordinary file; use it on one node at a time";
                    return Err(FileError::refused(libc::EAGAIN, why));
                }
                LockOutcome::NotYet => {
                    let since = *free_since.get_or_insert_with(Instant::now);
                    let left = PRECEDENCE_TIMEOUT.saturating_sub(since.elapsed());
                    unless(
                        give_up.as_mut(),
                        self.context.tree.until_changed(self.context.tree.position(), left),
                    )
                    .await?;
                }
                LockOutcome::Conflict => {
                    free_since = None;
                    // flock(2): a conversion releases the old lock first.
                    self.unlock(|other, _| locker.is_flock && *other == locker, request.thread)
                        .await?;
                    unless(give_up.as_mut(), async {
                        let mut seen = self.context.tree.position();
                        while self
                            .context
                            .tree
                            .read(|tables| tables.locks().conflict(locker, range, kind))?
                            .is_some()
                        {
                            self.context.tree.until_changed(seen, WATCH_TIMEOUT).await;
                            seen = self.context.tree.position();
                        }
                        Ok::<_, FileError>(())
                    })
                    .await??;
                }
            }
        }
    }

    /// Refreshes the locked file, and the other files that its holder has open.
    async fn show_newest(&self, locker: Locker, holder: Holder) -> Result<()> {
        self.cache.until_cache_is_current().await?;
        let open_files = self.context.open_files.all();
        let versions: Vec<_> =
            open_files.iter().map(|open| open.draft.lock().state.entry.version).collect();
        let newest: Vec<_> = self.context.tree.read(|tables| {
            open_files.iter().map(|open| tables.entries().named(open.instance.file)).collect()
        })?;
        for ((open, version), newest) in open_files.iter().zip(versions).zip(newest) {
            let has_handle = holder
                .handle
                .is_some_and(|handle| open.draft.lock().state.handles.contains_key(&handle));
            if has_handle && open.instance.file == locker.file {
                self.publisher.refresh(open.instance).await?;
                continue;
            }
            let is_behind = newest.is_some_and(|entry| entry.version > version)
                || open.cache.lock().is_behind();
            if is_behind && is_opened_for(open, &holder, |_| true) {
                // A file that cannot be refreshed is fenced or overdue, and its own calls say so.
                let _ = self.publisher.refresh(open.instance).await;
            }
        }
        Ok(())
    }

    /// Makes the kernel write back the changed mappings of the locked files, and of the files that their holders have
    /// open.
    async fn collect_mappings(&self, held: &[(Locker, Holder)]) -> Result<()> {
        for open in self.context.open_files.all() {
            let is_used = |(locker, holder): &(Locker, Holder)| {
                locker.file == open.instance.file
                    || is_opened_for(&open, holder, |opener| opener.may_map)
            };
            let may_be_mapped = open.draft.lock().state.may_be_mapped();
            if may_be_mapped && held.iter().any(is_used) {
                self.context.notifier.drop_cache(&open).await?;
            }
        }
        Ok(())
    }

    /// Publishes the locked files, and all that was written under these locks.
    async fn publish_guarded(&self, held: &[(Locker, Holder)], thread: u32) -> Result<()> {
        let mut guarded = self.context.open_files.all();
        guarded.retain(|open| {
            let state = &open.draft.lock().state;
            held.iter().any(|(locker, _)| {
                locker.file == open.instance.file || state.edits.guards.contains(locker)
            })
        });
        join_all(guarded.iter().map(|open| self.publisher.publish(open, Cause::Call(thread))))
            .await
            .into_iter()
            .collect()
    }

    /// Publishes all that was written under these locks, including through mappings.
    async fn publish_under(&self, held: &[(Locker, Holder)], thread: u32) -> Result<()> {
        self.collect_mappings(held).await?;
        self.publish_guarded(held, thread).await
    }

    /// Releases a range of a locker's `fcntl` locks. If no lock would remain, that is a full [`Self::unlock`].
    pub async fn unlock_range(&self, locker: Locker, range: ByteRange, thread: u32) -> Result<()> {
        let holder = self.context.leases.held().holder(locker);
        let keeps_some = |tables: &Tables<'_>| tables.locks().has_lock_outside(locker, range);
        let holder = match holder {
            Some(holder) if self.context.tree.read(keeps_some).unwrap_or(true) => holder,
            _ => return self.unlock(|other, _| *other == locker, thread).await,
        };
        self.publish_under(&[(locker, holder)], thread).await?;
        let release = move |tables: &Tables<'_>| {
            let keeps_some = tables.locks().has_lock_outside(locker, range)?;
            if keeps_some {
                tables.locks().lock(locker, holder.pid, range, LockKind::Unlock)?;
            }
            Ok(LockChange { value: keeps_some, granted: None })
        };
        if self.context.leases.change_locks(release).await.map_err(|error| no_lock(&error))? {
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
        let held = self.context.leases.held().holders(&which);
        let collected = if held.is_empty() { Ok(()) } else { self.collect_mappings(&held).await };
        self.context.leases.held().release(which);
        if held.is_empty() {
            return Ok(());
        }
        let published = self.publish_guarded(&held, thread).await;
        if let Err(error) = self.context.leases.renew_lease().await {
            tracing::warn!(%error, "cannot release a lock now; the release is retried");
        }
        collected.and(published)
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

/// Tries to take the lock within a transaction, and otherwise queues this node for it. With `overtakes`, it ignores a
/// node that has waited longer, but has left the free lock untaken for [`PRECEDENCE_TIMEOUT`].
fn attempt(
    tables: &Tables<'_>,
    request: &LockRequest,
    overtakes: bool,
) -> Result<LockChange<LockOutcome>> {
    let LockRequest { locker, holder, range, kind, waits, .. } = *request;
    // Shared locks do not wait in line.
    let wanted = request.wanted();
    let joins_line = waits && kind == LockKind::Exclusive;
    let value = if is_mapped_elsewhere(tables, request)? {
        LockOutcome::MappedElsewhere
    } else if tables.locks().conflict(locker, range, kind)?.is_some() {
        LockOutcome::Conflict
    } else if joins_line && !overtakes && tables.lock_waiters().has_earlier(wanted)? {
        LockOutcome::NotYet
    } else {
        tables.locks().lock(locker, holder.pid, range, kind)?;
        if joins_line {
            if overtakes {
                tables.lock_waiters().overtake(wanted)?;
            } else {
                tables.lock_waiters().leave(wanted)?;
            }
        }
        return Ok(LockChange { value: LockOutcome::Granted, granted: Some((locker, holder)) });
    };
    if joins_line {
        tables.lock_waiters().join(wanted)?;
    }
    Ok(LockChange { value, granted: None })
}

/// Whether the holder, one of its children, or a process that it has inherited descriptors from has the file open.
fn is_opened_for(open: &Arc<OpenFile>, holder: &Holder, counts: impl Fn(&Opener) -> bool) -> bool {
    let mut pids: Vec<u32> = open
        .draft
        .lock()
        .state
        .users
        .openers
        .values()
        .filter(|opener| counts(opener))
        .map(|opener| opener.pid)
        .collect();
    if pids.is_empty() || pids.contains(&holder.pid) {
        return !pids.is_empty();
    }
    pids.dedup();
    let ancestors = Lineage::for_thread(holder.pid);
    pids.into_iter()
        .any(|pid| ancestors.contains(pid) || holder.acts_for(&Lineage::for_thread(pid)))
}

/// The requests that wait for one lock, by their numbers, which the kernel gives in the order of their arrival.
type Line = BTreeMap<u64, Arc<Notify>>;

/// The lines of the requests on this node that wait for the same lock. Only the first request of a line watches the
/// tree, so that many waiters do not use up the processor.
#[derive(Default)]
pub struct Waiters(Mutex<HashMap<WantedLock, Line>>);

/// One request in a line. It leaves the line when this is dropped.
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
        let lines = self.waiters.0.lock();
        lines
            .get(&self.wanted)
            .and_then(Line::first_key_value)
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
        let mut lines = self.waiters.0.lock();
        let Some(line) = lines.get_mut(&self.wanted) else { return };
        line.remove(&self.number);
        if let Some((_, next)) = line.first_key_value() {
            next.notify_one();
        } else {
            lines.remove(&self.wanted);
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
