//! Answers `flock` and `fcntl` lock requests on ordinary files, with locks that hold across the whole cluster.
//!
//! A lock is a row of the *tree*, the replicated SQLite database of all ordinary files, so taking or releasing one is a
//! commit. A [`Locker`] is one lock owner on one file, as the kernel identifies it, and a [`Holder`] is the process
//! behind it. The node must keep renewing a *lease* on its rows. If it stops, the other nodes delete the rows, and its
//! locks are *lost*.
//!
//! [`FileLocks`] reaches both the rows and the lease through `context.leases`. That also has the *local list*,
//! `local_locks()`, with the locks that this node's programs hold or have lost. A lock leaves that list before its row
//! is deleted.
//!
//! What a program writes stays on its node, in the file's *draft*, until the node *publishes* (commits) that draft. So,
//! as on NFS, the next holder of a lock finds the work of the previous one only if locking also moves the data:
//!
//! 1. [`FileLocks::lock`] commits the row ([`acquire`]). It then *refreshes* the locked file and the holder's other
//!    open files, which switches them to their newest versions ([`handover`]).
//! 2. The holder writes. Each draft notes the locks under which it was written.
//! 3. [`FileLocks::unlock_matching`] collects what the holder has stored through mappings, takes the lock off the local
//!    list, and publishes those drafts. Only then does `sync_locks` delete the row.

mod acquire;
mod handover;
mod problems;
mod waiters;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::caching::KernelCache;
use super::context::Context;
use super::error::{FileError, Result};
use super::held_locks::Holder;
use super::leases::LockChange;
use super::lost_locks::LockCheck;
use super::publish::Publisher;
use super::shared_memory;
use super::tables::{FileId, FileLock, Locker, Tables};
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api;
use waiters::Waiters;

/// A program's request for a lock.
#[derive(Clone, Copy)]
pub struct LockRequest {
    pub locker: Locker,
    pub holder: Holder,
    pub range: ByteRange,
    pub kind: LockKind,
    /// Whether the program's call is a blocking one, such as `F_SETLKW`.
    pub is_blocking: bool,
    /// A number that rises with each request of this node, and so orders its waiters.
    pub number: u64,
    /// The id of the calling thread.
    pub thread: u32,
}

/// Turns a failed commit into ENOLCK.
fn to_enolck(error: &FileError) -> FileError {
    // EAGAIN would make the program believe that another program has the lock.
    FileError::refused(libc::ENOLCK, error.to_string())
}

/// Answers the requests of programs for locks.
pub struct FileLocks {
    context: Arc<Context>,
    publisher: Arc<Publisher>,
    cache: Arc<KernelCache>,
    waiters: Waiters,
    /// Whether a program outside the daemon's PID namespace has used the mount. The daemon cannot tell which locks such
    /// a program works under, and [`problems`] reports that.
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
        self.context.leases.local_locks().any_held_or_lost(which)
    }

    /// Returns the lockers of the holders that match `which`, whether those still have their locks or not.
    pub fn lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        self.context.leases.local_locks().held_or_lost_lockers(which)
    }

    /// Whether this locker has a lock that is neither released nor lost.
    fn is_holding(&self, locker: Locker) -> bool {
        self.context.leases.local_locks().holder(locker).is_some()
    }

    /// Runs `call`, the handler of a FUSE request from this thread. Each change of the tree that the handler makes
    /// fails if the thread works under a lost lock.
    pub async fn with_lost_lock_check<T>(&self, thread: u32, call: impl Future<Output = T>) -> T {
        LockCheck { held: Arc::clone(self.context.leases.local_locks()), thread }.during(call).await
    }

    /// Returns a lock that conflicts with this one, as far as this node knows (`F_GETLK`). A lock that a program here
    /// has released does not count, although its release may not be committed yet.
    pub fn conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<Option<FileLock>> {
        let is_released = |other| !self.is_holding(other);
        self.context.tree.read(|tables| {
            tables.locks().conflict_ignoring_released((locker, range, kind), is_released)
        })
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
        let LockRequest { locker, thread, .. } = request;
        let is_first_lock = !self.is_holding(locker);
        if !is_first_lock && !request.is_blocking {
            self.refuse_use_as_shared_memory(request).await?;
        }
        self.acquire(request, give_up).await?;
        let prepared = self.prepare_files(request, is_first_lock).await;
        // The program is about to get an error, so it would never release the lock.
        if prepared.is_err() && is_first_lock {
            self.unlock_matching(|other, _| *other == locker, thread).await?;
        }
        prepared
    }

    /// Two machines cannot share a mapped file as memory, but LMDB, for example, uses `lock.mdb` so. It takes a shared
    /// lock, maps the file, and then registers as a reader with a second, non-blocking lock. This refuses that second
    /// lock if a program on another node had the shared lock first.
    async fn refuse_use_as_shared_memory(&self, request: LockRequest) -> Result<()> {
        let LockRequest { locker, range, kind, thread, .. } = request;
        let (open_files, notifier) = (&self.context.open_files, &self.context.notifier);
        shared_memory::check_reader_registration(
            open_files,
            notifier,
            (locker, range, kind),
            thread,
        )
        .await
    }

    /// Refreshes the files of a holder that has just got a lock. After its first lock on the file, this also notes
    /// whether a program on another node had the file first, for [`Self::refuse_use_as_shared_memory`].
    async fn prepare_files(&self, request: LockRequest, is_first_lock: bool) -> Result<()> {
        let LockRequest { locker, holder, .. } = request;
        if is_first_lock {
            let Context { tree, open_files, leases, .. } = &*self.context;
            shared_memory::note_first_lock(tree, open_files, leases.local_locks(), locker, holder)?;
        }
        self.refresh_files_of(locker, holder).await
    }

    /// Like [`Self::lock`], for an `flock` on a directory. It updates only the kernel's cached names and attributes.
    ///
    /// Open files are not refreshed, because the daemon learns of such a lock only after the kernel has granted it. The
    /// holder may have read an old version of a file in between. After a refresh, a write that it computed from the old
    /// bytes would look like a change of the newest version, and the conflict would go unnoticed.
    pub async fn lock_directory(
        &self,
        request: LockRequest,
        give_up: impl Future<Output = i32>,
    ) -> Result<()> {
        self.acquire(request, give_up).await?;
        self.cache.until_cache_is_current().await
    }

    /// Takes over a lock that a program holds on a SQLite database, when that database becomes the ordinary `file`.
    pub async fn adopt(&self, file: FileId, held: file_api::LockRequest) -> Result<()> {
        let request = LockRequest {
            locker: Locker { file, is_flock: false, owner: held.owner.0.cast_signed() },
            holder: Holder::new(held.handle.0, held.pid),
            range: held.range,
            kind: held.kind,
            is_blocking: false,
            number: 0,
            thread: held.pid,
        };
        let give_up_at_once = pin!(async { libc::EAGAIN });
        let waits_in_order = false;
        self.retry_until_granted(request, waits_in_order, give_up_at_once).await
    }

    /// Releases a range of a locker's `fcntl` locks. If no lock would remain, it calls [`Self::unlock_matching`].
    pub async fn unlock_range(&self, locker: Locker, range: ByteRange, thread: u32) -> Result<()> {
        let holder = self.context.leases.local_locks().holder(locker);
        let keeps_some = |tables: &Tables<'_>| tables.locks().has_lock_outside(locker, range);
        let holder = match holder {
            // If the tree cannot be read now, the transaction below decides.
            Some(holder) if self.context.tree.read(keeps_some).unwrap_or(true) => holder,
            _ => return self.unlock_matching(|other, _| *other == locker, thread).await,
        };
        // The lock is only reduced, so it stays on the local list. What was written under it is published first.
        self.write_back_and_publish(&[(locker, holder)], thread).await?;
        // The locker's ranges may have changed since the read above, so the transaction checks them again. Its value
        // says whether it has released the range.
        let release_range = move |tables: &Tables<'_>| {
            if !tables.locks().has_lock_outside(locker, range)? {
                return Ok(LockChange { value: false, acquired: None });
            }
            tables.locks().lock(locker, holder.pid, range, LockKind::Unlock)?;
            Ok(LockChange { value: true, acquired: None })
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
        self.unlock_matching(|other, _| *other == locker, thread).await
    }

    /// Releases all locks that match `which`, and publishes what was written under them. An error means that some of
    /// that is not published yet. The locks then stay in the tree until it is, or until the lease ends.
    pub async fn unlock_matching(
        &self,
        which: impl Fn(&Locker, &Holder) -> bool,
        thread: u32,
    ) -> Result<()> {
        let locks = self.context.leases.local_locks().held_matching(&which);
        let written_back =
            if locks.is_empty() { Ok(()) } else { self.write_back_mappings(&locks).await };
        // This changes only the local list. It also removes lost locks, which `locks` does not include.
        self.context.leases.local_locks().release(which);
        if locks.is_empty() {
            return Ok(());
        }
        let published = self.publish_drafts(&locks, thread).await;
        // This releases the locks in the cluster: it deletes the rows that the local list no longer has, unless an
        // unpublished draft was written under them.
        if let Err(error) = self.context.leases.sync_locks().await {
            tracing::warn!(%error, "cannot release a lock now; the release is retried");
        }
        written_back.and(published)
    }
}
