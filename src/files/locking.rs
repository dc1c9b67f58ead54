//! `flock` and `fcntl` locks, for the whole cluster (lock-protects).
//!
//! As on NFS, a lock shows its holder the newest version, and its release publishes what the holder wrote. Here that
//! holds for all files that the holder has open.

use std::collections::BTreeSet;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::{Either, join_all, select};

use super::caching::KernelCache;
use super::error::{FileError, Result};
use super::holdings::Holder;
use super::kernel::Notifier;
use super::leases::{Leases, LockChange};
use super::lock_check::LockCheck;
use super::open::{OpenFile, Opener};
use super::open_files::OpenFiles;
use super::process::Lineage;
use super::publish::{Cause, Publisher};
use super::queue::{CommitQueue, Kind};
use super::shared_memory;
use super::tables::{FileId, FileLock, Locker, Tables, Wanted};
use super::tree::Tree;
use super::waiters::Waiters;
use litefs_py_base::engine::{ProblemKind, SafetyProblem};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api::{self, WAL_INDEX_IN_USE};

/// For how long a free lock is left to another node that has waited longer. That node may be gone.
const PRECEDENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// The first waiter looks at the lock at least this often, in case the tree was replaced.
const WATCH_TIMEOUT: Duration = Duration::from_secs(1);

/// What a program asks for.
#[derive(Clone, Copy)]
pub struct LockRequest {
    pub locker: Locker,
    pub holder: Holder,
    pub range: ByteRange,
    pub kind: LockKind,
    /// It waits for as long as it takes, so it has a place among the waiters of all nodes.
    pub waits: bool,
    /// It rises with each request of this node.
    pub number: u64,
    pub thread: u32,
}

impl LockRequest {
    fn wanted(&self) -> Wanted {
        let Locker { file, is_flock, .. } = self.locker;
        let is_exclusive = self.kind == LockKind::Exclusive;
        Wanted {
            file,
            is_flock,
            first_byte: self.range.start,
            last_byte: self.range.end,
            is_exclusive,
        }
    }
}

enum Attempt {
    Granted,
    Conflict,
    /// The lock is free, but another node has waited longer.
    NotYet,
    /// It is SQLite's lock on a wal-index that another node uses.
    MappedElsewhere,
}

fn no_lock(error: &FileError) -> FileError {
    // EAGAIN would say that somebody else does the job.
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

/// Answers the requests of programs for locks. [`Leases`] knows who has them.
pub struct FileLocks {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    open_files: Arc<OpenFiles>,
    leases: Arc<Leases>,
    publisher: Arc<Publisher>,
    cache: Arc<KernelCache>,
    notifier: Arc<Notifier>,
    waiters: Waiters,
    has_unseen_programs: AtomicBool,
}

impl FileLocks {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        open_files: &Arc<OpenFiles>,
        leases: &Arc<Leases>,
        publisher: &Arc<Publisher>,
        cache: &Arc<KernelCache>,
        notifier: &Arc<Notifier>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            open_files: Arc::clone(open_files),
            leases: Arc::clone(leases),
            publisher: Arc::clone(publisher),
            cache: Arc::clone(cache),
            notifier: Arc::clone(notifier),
            waiters: Waiters::default(),
            has_unseen_programs: AtomicBool::new(false),
        }
    }

    /// Whether some locker of this node holds a lock, or believes so.
    pub fn has_lock(&self, which: impl Fn(&Locker, &Holder) -> bool) -> bool {
        self.leases.held().has_lock(which)
    }

    /// The lockers of some holders, whether those still have their locks or not.
    pub fn lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        self.leases.held().lockers(which)
    }

    /// A program outside the daemon's PID namespace has used the mount.
    pub fn note_unseen_program(&self) {
        if !self.has_unseen_programs.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "a program outside this node's PID namespace uses the mount; give the node's container the host's, with \
                 pid: host or --pid host"
            );
        }
    }

    /// What is wrong with the locks on this node, which has this name.
    pub fn problems(&self, node: &str) -> Vec<SafetyProblem> {
        let mut problems = Vec::new();
        if self.has_unseen_programs.load(Ordering::Relaxed) {
            let text = format!(
                "{node} cannot tell the programs on its mount apart, because they are outside its PID namespace"
            );
            problems.push(SafetyProblem::new(ProblemKind::ProgramsUnseen, node, text));
        }
        if let Some((_, holder)) = self.leases.held().lost().first() {
            let pid = holder.owner();
            let who = pid.map_or_else(|| "a program".to_owned(), |pid| format!("process {pid}"));
            let text = format!("{who} on {node} has lost its lock of a file, and still runs");
            problems.push(SafetyProblem::new(ProblemKind::LockLost, node, text));
        }
        problems
    }

    /// Runs a call of a thread. Rule 142: each of its changes of the tree fails if that thread has lost a lock.
    pub async fn unless_lost<T>(&self, thread: u32, call: impl Future<Output = T>) -> T {
        LockCheck { held: Arc::clone(self.leases.held()), thread }.during(call).await
    }

    /// The conflicting lock, as far as this node knows. One that a program here has released does not count, although its
    /// release may not be committed yet.
    pub fn conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<Option<FileLock>> {
        let is_released = |other| self.leases.held().holder(other).is_none();
        self.tree.read(|tables| tables.locks().held_conflict((locker, range, kind), is_released))
    }

    /// Takes or changes a lock. While another one is in the way, it waits until `give_up` ends with an error number.
    pub async fn lock(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        let LockRequest { locker, holder, range, kind, thread, .. } = request;
        let is_new = self.leases.held().holder(locker).is_none();
        if !is_new && !request.waits {
            let lock = (locker, range, kind);
            shared_memory::check_lock(&self.open_files, &self.notifier, lock, thread).await?;
        }
        self.take(request, give_up).await?;
        let shown = async {
            if is_new {
                shared_memory::note_lock(
                    &self.tree,
                    &self.open_files,
                    self.leases.held(),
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

    /// Like [`Self::lock`], for a lock that the kernel has granted earlier. The holder may have read its open files
    /// since, so they are not refreshed: a write that rests on such a read would pass for one of the newest version.
    pub async fn lock_directory(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        self.take(request, give_up).await?;
        self.cache.until_cache_is_current().await
    }

    async fn take(&self, request: LockRequest, give_up: impl Future<Output = i32>) -> Result<()> {
        let LockRequest { locker, holder, thread, .. } = request;
        // A process whose mount has ended cannot release what it had locked there, and would wait for itself.
        let is_its_own = |other: &Locker, earlier: &Holder| {
            other.file == locker.file && earlier.is_left_by(&holder)
        };
        self.unlock(is_its_own, thread).await?;
        let held = self.leases.held().holder(locker);
        if let Some(held) = held.filter(|_| request.kind == LockKind::Shared) {
            self.publish_under(&[(locker, held)], thread).await?;
        }
        // Whoever has a lock on the file already may be the one that the first in line waits for.
        let request = LockRequest { waits: request.waits && held.is_none(), ..request };
        if let Err(error) = self.acquire(request, pin!(give_up)).await {
            if request.waits && error.errno() == libc::EINTR {
                // Nobody needs the answer: a place that stays is skipped after a moment.
                drop(self.queue.submit(Kind::Small, move |tables| {
                    tables.lock_waiters().leave(request.wanted())
                }));
            }
            return Err(error);
        }
        Ok(())
    }

    /// Takes over a lock that a program has held on a database, which is becoming this file.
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
            let attempt =
                self.leases.change_locks(move |tables| attempt(tables, &request, overtakes)).await;
            match attempt.map_err(|error| no_lock(&error))? {
                Attempt::Granted => return Ok(()),
                Attempt::MappedElsewhere => {
                    let why = "another node has this database open in WAL mode, and it is an ordinary file; use it on one node at a time";
                    return Err(FileError::refused(libc::EAGAIN, why));
                }
                Attempt::NotYet => {
                    let since = *free_since.get_or_insert_with(Instant::now);
                    let left = PRECEDENCE_TIMEOUT.saturating_sub(since.elapsed());
                    unless(give_up.as_mut(), self.tree.until_changed(self.tree.position(), left))
                        .await?;
                }
                Attempt::Conflict => {
                    free_since = None;
                    // flock(2): a conversion releases the old lock first.
                    self.unlock(|other, _| locker.is_flock && *other == locker, request.thread)
                        .await?;
                    unless(give_up.as_mut(), async {
                        let mut seen = self.tree.position();
                        while self
                            .tree
                            .read(|tables| tables.locks().conflict(locker, range, kind))?
                            .is_some()
                        {
                            self.tree.until_changed(seen, WATCH_TIMEOUT).await;
                            seen = self.tree.position();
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
        let open_files = self.open_files.all();
        let versions: Vec<_> =
            open_files.iter().map(|open| open.draft.lock().state.entry.version).collect();
        let newest: Vec<_> = self.tree.read(|tables| {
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

    /// Has the kernel write the mappings of the locked files, and those of their holders.
    async fn collect_mappings(&self, held: &[(Locker, Holder)]) -> Result<()> {
        for open in self.open_files.all() {
            let is_used = |(locker, holder): &(Locker, Holder)| {
                locker.file == open.instance.file
                    || is_opened_for(&open, holder, |opener| opener.may_map)
            };
            let may_be_mapped = open.draft.lock().state.may_be_mapped();
            if may_be_mapped && held.iter().any(is_used) {
                self.notifier.drop_cache(&open).await?;
            }
        }
        Ok(())
    }

    /// Publishes the locked files, and all that was written under these locks.
    async fn publish_guarded(&self, held: &[(Locker, Holder)], thread: u32) -> Result<()> {
        let mut guarded = self.open_files.all();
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

    async fn publish_under(&self, held: &[(Locker, Holder)], thread: u32) -> Result<()> {
        self.collect_mappings(held).await?;
        self.publish_guarded(held, thread).await
    }

    /// Releases a part of a locker's record locks.
    pub async fn unlock_range(&self, locker: Locker, range: ByteRange, thread: u32) -> Result<()> {
        let holder = self.leases.held().holder(locker);
        let keeps_some = |tables: &Tables<'_>| tables.locks().has_lock_outside(locker, range);
        let Some(holder) = holder.filter(|_| self.tree.read(keeps_some).unwrap_or(true)) else {
            return self.unlock(|other, _| *other == locker, thread).await;
        };
        self.publish_under(&[(locker, holder)], thread).await?;
        let release = move |tables: &Tables<'_>| {
            let keeps_some = tables.locks().has_lock_outside(locker, range)?;
            if keeps_some {
                tables.locks().lock(locker, holder.pid, range, LockKind::Unlock)?;
            }
            Ok(LockChange { value: keeps_some, granted: None })
        };
        if self.leases.change_locks(release).await.map_err(|error| no_lock(&error))? {
            return Ok(());
        }
        self.unlock(|other, _| *other == locker, thread).await
    }

    /// Releases all locks of some lockers. An error says that something which was written under them is not published
    /// yet. The locks then stay in the tree until it is, or until the lease ends.
    pub async fn unlock(
        &self,
        which: impl Fn(&Locker, &Holder) -> bool,
        thread: u32,
    ) -> Result<()> {
        let held = self.leases.held().holders(&which);
        let collected = if held.is_empty() { Ok(()) } else { self.collect_mappings(&held).await };
        self.leases.held().release(which);
        if held.is_empty() {
            return Ok(());
        }
        let published = self.publish_guarded(&held, thread).await;
        if let Err(error) = self.leases.renew_lease().await {
            tracing::warn!(%error, "cannot release a lock now; the release is retried");
        }
        collected.and(published)
    }
}

/// Two machines cannot share the memory of a wal-index. Each would publish its own version of the file, and a shorter
/// one kills the other's programs with SIGBUS. SQLite retries a refused lock for 10 s (`walTryBeginRead`, wal.c).
fn is_mapped_elsewhere(tables: &Tables<'_>, request: &LockRequest) -> Result<bool> {
    let LockRequest { locker, range, waits, .. } = *request;
    Ok(range == WAL_INDEX_IN_USE
        && !waits
        && tables.entries().get(locker.file)?.is_some_and(|entry| entry.name.ends_with(b"-shm"))
        && tables.locks().is_locked_elsewhere(locker.file, range.start)?)
}

fn attempt(
    tables: &Tables<'_>,
    request: &LockRequest,
    overtakes: bool,
) -> Result<LockChange<Attempt>> {
    let LockRequest { locker, holder, range, kind, waits, .. } = *request;
    // Shared locks do not wait in line.
    let wanted = request.wanted();
    let joins_line = waits && kind == LockKind::Exclusive;
    let value = if is_mapped_elsewhere(tables, request)? {
        Attempt::MappedElsewhere
    } else if tables.locks().conflict(locker, range, kind)?.is_some() {
        Attempt::Conflict
    } else if joins_line && !overtakes && tables.lock_waiters().has_earlier(wanted)? {
        Attempt::NotYet
    } else {
        tables.locks().lock(locker, holder.pid, range, kind)?;
        if joins_line {
            if overtakes {
                tables.lock_waiters().overtake(wanted)?;
            } else {
                tables.lock_waiters().leave(wanted)?;
            }
        }
        return Ok(LockChange { value: Attempt::Granted, granted: Some((locker, holder)) });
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
    let ancestors = Lineage::of(holder.pid);
    pids.into_iter().any(|pid| ancestors.contains(pid) || holder.acts_for(&Lineage::of(pid)))
}
