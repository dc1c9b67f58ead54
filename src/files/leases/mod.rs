//! Keeps this node's file locks alive in the cluster, and frees those of nodes that have died.
//!
//! `flock` and `fcntl` locks are rows of the *tree*, the replicated SQLite database of all ordinary files. A node has
//! all its locks under one *lease*, a row that gets a new number with each renewal. With the default lease time:
//!
//! 1. A node that needs a lease renews it every 2 s ([`maintenance`]).
//! 2. If no renewal has succeeded for 15 s, the node stops trusting its locks, and calls on the locked files fail.
//! 3. When another node has seen the same number for 20 s, it ends the lease, which frees the locks.
//!
//! The node also lists its programs' locks locally, in [`HeldLocks`], and an unlock only removes one from that list.
//! This file has [`Leases::change_locks`], the transaction that makes the tree agree with the list ([`reconcile`]),
//! takes new locks, and renews the lease.
//!
//! # Rules
//!
//! - **A node distrusts its locks first.** A node stops trusting its file locks after the lease's time, and the others
//!   free them only when they have seen no renewal for a third longer. No node compares its clock with another's.
//!   Otherwise a paused node could wake up, and overwrite the next holder's work.
//! - **Load never ends a lease.** Each change of a lock renews the lease if that is due, and is committed before all
//!   other changes. Otherwise a busy node would lose locks that its programs still hold.

mod maintenance;
mod reconcile;

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::held_locks::{HeldLocks, Holder, LeaseTiming, Renewal};
use super::instance::FileInstance;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::queue::{ChangeKind, CommitQueue};
use super::state::Start;
use super::tables::{Locker, Tables};
use super::tree::Tree;

impl LeaseTiming {
    /// How often the background job runs: every 2 s for a lease of 15 s.
    fn period(self) -> Duration {
        self.time * 2 / 15
    }

    /// A renewal is due after half a period, so each round of the job finds it due unless a change has just renewed.
    fn renewal_due_after(self) -> Duration {
        self.time / 15
    }

    /// Other nodes end a lease only after a third longer than its node trusts it.
    fn ended_by_others_after(self) -> Duration {
        self.time * 4 / 3
    }
}

/// The result of the work that [`Leases::change_locks`] runs in a transaction.
pub struct LockChange<T> {
    pub value: T,
    /// The lock that this transaction has taken, if any: its owner on the file, and the process behind that.
    pub acquired: Option<(Locker, Holder)>,
}

/// What a transaction has done about this node's lease.
enum LeaseUpdate {
    NotDue,
    /// It has renewed the lease, or has deleted it if the node's locks need none.
    Done {
        needs_lease: bool,
    },
}

/// Keeps the tree in step with the locks that programs on this node have.
pub struct Leases {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    open_files: Arc<OpenFiles>,
    timing: LeaseTiming,
    held: Arc<HeldLocks>,
    /// When the last renewal began. The mutex is held while the tree's locks are changed, so those changes take turns.
    last_renewal: tokio::sync::Mutex<Option<Instant>>,
}

impl Leases {
    pub fn load(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        open_files: &Arc<OpenFiles>,
        timing: LeaseTiming,
        start: Start,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            open_files: Arc::clone(open_files),
            timing,
            held: Arc::new(HeldLocks::load(&tree.directory, timing, start)),
            last_renewal: tokio::sync::Mutex::default(),
        }
    }

    /// How often [`Self::maintain_leases`] has to run.
    pub fn period(&self) -> Duration {
        self.timing.period()
    }

    /// Returns the local list of the locks that this node's programs have.
    pub fn local_locks(&self) -> &Arc<HeldLocks> {
        &self.held
    }

    /// Returns an open file, unless its calls must fail with EIO. They must if another node may have taken over its
    /// lock, or if it is *fenced*: barred from ever committing its writes, as after the loss of a lock.
    pub fn unfenced_file(&self, instance: FileInstance) -> Result<Arc<OpenFile>> {
        // After a pause, the holder must not overwrite the work of the next one.
        if self.held.has_lapsed_lock_on(instance.file) {
            return Err(FileError::refused(
                libc::EIO,
                "the file's lock could not be renewed, and another node may have it",
            ));
        }
        let open = self.open_files.get(instance)?;
        if open.draft.lock().state.stage.is_fenced() {
            return Err(FileError::refused(
                libc::EIO,
                "the file or its lock has gone to another program; open it again",
            ));
        }
        Ok(open)
    }

    /// Fails like [`Self::unfenced_file`].
    pub fn check_not_fenced(&self, instance: FileInstance) -> Result<()> {
        self.unfenced_file(instance).map(drop)
    }

    /// Commits one transaction that reconciles the locks and runs `work`. It also renews the lease if that is due, so
    /// that programs which keep the node busy with locks cannot delay the renewal.
    pub async fn change_locks<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Tables<'_>) -> Result<LockChange<T>> + Send + 'static,
    ) -> Result<T> {
        let mut last_renewal = self.last_renewal.lock().await;
        // This only paces the renewals.
        let began = Instant::now();
        // The locks are trusted for one lease time from here, before the commit, so that this node's trust ends earlier
        // than the other nodes' wait. This clock also holds for the next daemon.
        let trusted_since = (self.timing.clock)();
        let is_due = last_renewal.is_none_or(|at| at.elapsed() >= self.timing.renewal_due_after());
        let this = Arc::clone(self);
        let committed = self.queue.submit(ChangeKind::Locks, move |tables| {
            let has_removed_locks = this.reconcile(tables)?;
            let change = work(tables)?;
            // After a change of its locks, the node may have begun or ceased to need a lease.
            let has_changed_locks = has_removed_locks || change.acquired.is_some();
            let update = this.update_own_lease(tables, is_due || has_changed_locks)?;
            Ok((change, update))
        });
        let (LockChange { value, acquired }, update) = committed.await?;
        if let LeaseUpdate::Done { needs_lease } = update {
            *last_renewal = Some(began);
            self.held.note_renewal(Renewal { began: trusted_since, needs_lease }, acquired);
        }
        Ok(value)
    }

    /// Commits a transaction that only reconciles the locks, and renews the lease if that is due.
    pub async fn sync_locks(self: &Arc<Self>) -> Result<()> {
        self.change_locks(|_| Ok(LockChange { value: (), acquired: None })).await
    }

    fn update_own_lease(&self, tables: &Tables<'_>, is_due: bool) -> Result<LeaseUpdate> {
        let needs_lease = self.nodes_with_leased_locks(tables)?.contains(&tables.node());
        if !is_due {
            return Ok(LeaseUpdate::NotDue);
        }
        if needs_lease {
            tables.leases().renew(tables.node())?;
        } else {
            tables.leases().drop_own()?;
        }
        Ok(LeaseUpdate::Done { needs_lease })
    }
}
