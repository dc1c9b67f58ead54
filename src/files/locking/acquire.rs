//! Takes a file lock for a program, and waits while another lock is in the way.
//!
//! [`FileLocks`] answers the `flock` and `fcntl` requests on ordinary files, with locks that hold across the cluster. A
//! lock is a row of the *tree*, the replicated SQLite database of all ordinary files. In a [`LockRequest`], the
//! [`Locker`] is one lock owner on one file, and the [`Holder`] is the process behind it.
//!
//! [`FileLocks::acquire`] prepares the request, and `retry_until_granted` then makes attempts, and waits between them.
//! Each attempt is one transaction on the tree, [`try_in_transaction`]. It runs through `leases.change_locks`, which
//! also updates `leases.local_locks()`, the list of the locks that this node's programs hold.
//!
//! Blocking requests are served in order, through two queues:
//!
//! | Queue                   | Who is in it                          | Joins                 | Leaves                 |
//! |-------------------------|---------------------------------------|-----------------------|------------------------|
//! | `waiters`, on each node | the requests for the same lock        | before its attempts   | when the request ends  |
//! | `lock_waiters`, a table | the nodes that want an exclusive lock | with a failed attempt | when granted, or EINTR |
//!
//! Only the first request in `waiters` makes attempts. A node leaves a free lock to the nodes before it in
//! `lock_waiters`, but *overtakes* them after [`PRECEDENCE_TIMEOUT`], because they may be gone.

use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use futures::future::{Either, select};

use super::{FileLocks, LockRequest, to_enolck};
use crate::error::{FileError, Result};
use crate::held_locks::Holder;
use crate::leases::LockChange;
use crate::queue::ChangeKind;
use crate::tables::{Locker, Tables, WantedLock};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api::WAL_INDEX_IN_USE;

/// For how long a free lock is left to another node that has waited longer.
const PRECEDENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// A waiter reads the tree's locks again after this time, even if no new transaction has woken it.
const CONFLICT_POLL_INTERVAL: Duration = Duration::from_secs(1);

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

/// One transaction that tries to take a lock.
#[derive(Clone, Copy)]
struct Attempt {
    request: LockRequest,
    /// The request is a blocking one, and takes its turn in the queues above.
    waits_in_order: bool,
    /// The attempt skips the first node in `lock_waiters`, which has left the free lock untaken for too long.
    overtakes: bool,
}

/// The result of an [`Attempt`].
enum LockOutcome {
    Granted,
    Conflict,
    /// The lock is free, but another node has waited longer.
    NotOurTurn,
    /// SQLite on another node uses this `-shm` file ([`is_mapped_elsewhere`]).
    MappedElsewhere,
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

impl FileLocks {
    /// Takes the lock. It waits until that is possible, or until `give_up` returns an error number.
    pub(super) async fn acquire(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        let LockRequest { locker, thread, .. } = request;
        self.release_lock_from_earlier_mount(request).await?;
        let present_holder = self.context.leases.local_locks().holder(locker);
        // The locker may be turning an exclusive lock into a shared one. Readers on other nodes can then get the lock,
        // and must find its writes. So the writes that only this node has are committed first.
        if request.kind == LockKind::Shared
            && let Some(present_holder) = present_holder
        {
            self.write_back_and_publish(&[(locker, present_holder)], thread).await?;
        }
        // A locker that has a lock already does not queue, because the first waiter may be waiting for that very lock.
        let waits_in_order = request.is_blocking && present_holder.is_none();
        if let Err(error) = self.retry_until_granted(request, waits_in_order, pin!(give_up)).await {
            if waits_in_order && error.errno() == libc::EINTR {
                // Leave `lock_waiters`, without waiting for the result. If that fails, other nodes overtake this one.
                drop(self.context.queue.submit(ChangeKind::Small, move |tables| {
                    tables.lock_waiters().leave(request.wanted())
                }));
            }
            return Err(error);
        }
        Ok(())
    }

    /// Releases a lock that the same process took on this file before the daemon made a new mount. The process cannot
    /// release it through its dead descriptor, and would wait for itself.
    async fn release_lock_from_earlier_mount(&self, request: LockRequest) -> Result<()> {
        let LockRequest { locker, holder, thread, .. } = request;
        let is_from_earlier_mount = |other: &Locker, other_holder: &Holder| {
            other.file == locker.file && other_holder.is_from_earlier_mount_of(&holder)
        };
        self.unlock_matching(is_from_earlier_mount, thread).await
    }

    /// Makes attempts until the lock is granted. `give_up` can only end the waits between them. For a non-blocking
    /// request it returns EAGAIN at once or very soon, so such a request ends in the wait after a failed attempt.
    pub(super) async fn retry_until_granted(
        &self,
        request: LockRequest,
        waits_in_order: bool,
        mut give_up: Pin<&mut impl Future<Output = i32>>,
    ) -> Result<()> {
        let LockRequest { locker, range, kind, .. } = request;
        let waiter = waits_in_order.then(|| self.waiters.join(request.wanted(), request.number));
        // Since when the lock has been free, but left to another node that has waited longer.
        let mut free_since: Option<Instant> = None;
        loop {
            if let Some(waiter) = &waiter {
                unless_given_up(give_up.as_mut(), waiter.until_first()).await?;
            }
            let overtakes = free_since.is_some_and(|since| since.elapsed() >= PRECEDENCE_TIMEOUT);
            let attempt = Attempt { request, waits_in_order, overtakes };
            let outcome = self
                .context
                .leases
                .change_locks(move |tables| try_in_transaction(tables, &attempt))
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
                        self.unlock_matching(|other, _| *other == locker, request.thread).await?;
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
            tree.until_changed(seen_position, CONFLICT_POLL_INTERVAL).await;
            seen_position = tree.position();
        }
        Ok(())
    }
}

/// Whether this is SQLite's lock on a `-shm` file that a program on another node has locked too. SQLite never blocks
/// for that lock, so a request that queues is not it.
///
/// Two machines cannot share the memory of a wal-index. Each would publish its own version of the file, and a shorter
/// one kills the other's programs with SIGBUS. SQLite retries a refused lock for 10 s (`walTryBeginRead`, wal.c).
fn is_mapped_elsewhere(tables: &Tables<'_>, attempt: &Attempt) -> Result<bool> {
    let LockRequest { locker, range, .. } = attempt.request;
    Ok(range == WAL_INDEX_IN_USE
        && !attempt.waits_in_order
        && tables.entries().get(locker.file)?.is_some_and(|entry| entry.name.ends_with(b"-shm"))
        && tables.locks().is_locked_elsewhere(locker.file, range.start)?)
}

/// Tries to take the lock within a transaction, and updates this node's place in `lock_waiters`.
fn try_in_transaction(tables: &Tables<'_>, attempt: &Attempt) -> Result<LockChange<LockOutcome>> {
    let Attempt { request, waits_in_order, overtakes } = *attempt;
    let LockRequest { locker, holder, range, kind, .. } = request;
    let wanted = request.wanted();
    // Requests for shared locks do not join `lock_waiters`.
    let joins_table_queue = waits_in_order && kind == LockKind::Exclusive;
    let refusal = if is_mapped_elsewhere(tables, attempt)? {
        LockOutcome::MappedElsewhere
    } else if tables.locks().conflict(locker, range, kind)?.is_some() {
        LockOutcome::Conflict
    } else if joins_table_queue && !overtakes && tables.lock_waiters().has_earlier(wanted)? {
        LockOutcome::NotOurTurn
    } else {
        tables.locks().lock(locker, holder.pid, range, kind)?;
        if joins_table_queue {
            if overtakes {
                tables.lock_waiters().overtake(wanted)?;
            } else {
                tables.lock_waiters().leave(wanted)?;
            }
        }
        return Ok(LockChange { value: LockOutcome::Granted, acquired: Some((locker, holder)) });
    };
    if joins_table_queue {
        tables.lock_waiters().join(wanted)?;
    }
    Ok(LockChange { value: refusal, acquired: None })
}
