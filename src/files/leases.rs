//! Keeps this node's file locks alive in the cluster, and frees those of nodes that have died.
//!
//! `flock` and `fcntl` locks are rows of the *tree*, the replicated SQLite database of all ordinary files. A node has
//! all its locks under one *lease*, a row that gets a new number with each renewal. A background job calls
//! [`Leases::maintain_leases`] for that. With the default lease time of 15 s, it goes like this:
//!
//! 1. Every 2 s, the job renews the lease.
//! 2. If no renewal has succeeded for 15 s, the node stops trusting its locks, and calls on the locked files fail.
//! 3. When another node has seen the same number for 20 s, it ends the lease, which frees the locks.
//!
//! [`HeldLocks`] lists the locks that this node's programs hold, each by its [`Locker`] (a lock owner on one file). An
//! unlock only removes it from that list. Each [`Leases::change_locks`] then makes the tree agree with the list.
//!
//! Writes under a lock stay on this node at first, in the file's *draft*. A released lock stays in the tree until such
//! drafts are *published*, that is, committed. If the lock is lost before that, the draft is *fenced*: it goes to
//! `lost+found`, and its handles get EIO.
//!
//! # Rules
//!
//! - **A node distrusts its locks first.** A node stops trusting its file locks after the lease's time, and the others
//!   free them only when they have seen no renewal for a third longer. No node compares its clock with another's.
//!   Otherwise a paused node could wake up, and overwrite the next holder's work.
//! - **Load never ends a lease.** Each change of a lock renews the lease if that is due, and is committed before all
//!   other changes. Otherwise a busy node would lose locks that its programs still hold.
//! - **Locks under a grant need no lease.** A *grant* is the right of one node to run an application. While a node has
//!   it, its locks in that application's directory need no lease, so an idle application with a lock file causes no
//!   commits. If the application moves, its next grant frees those locks. If no node takes it over, another node
//!   begins a lease on behalf of the locks' node. A dead node does not renew that, so its locks do not stay forever.

use std::collections::{BTreeMap, BTreeSet};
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

/// A lease's row in the tree. Each renewal gives it a new number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseRow {
    node: i64,
    number: i64,
}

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
    /// The locker that has got a lock in this transaction, if any, with its process.
    pub granted: Option<(Locker, Holder)>,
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

    pub fn held(&self) -> &Arc<HeldLocks> {
        &self.held
    }

    /// Returns the open file. Fails with EIO if it is fenced, or has a lock that another node may have taken over.
    pub fn open_unless_fenced(&self, instance: FileInstance) -> Result<Arc<OpenFile>> {
        // After a pause, the holder must not overwrite the work of the next one.
        if self.held.has_lapsed(instance.file) {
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

    /// Makes this node's locks in the tree agree with those that its programs hold. Returns whether it removed any.
    ///
    /// A lock that the tree lacks is lost. Marking it so is not undone if the transaction fails, and need not be:
    /// another node's commit has freed that lock.
    fn reconcile(&self, tables: &Tables<'_>) -> Result<bool> {
        let in_tree: BTreeSet<Locker> = tables.locks().lockers()?.into_iter().collect();
        let lost = self.held.mark_lost_except(&in_tree);
        for (_, holder) in &lost {
            tracing::warn!(
                pid = holder.pid,
                "a program has lost its lock of a file, because this node was away for too long"
            );
        }
        // The released locks are determined before the drafts are read. No new write is made under a released lock, so
        // the loop finds every draft that depends on one.
        let mut removable = in_tree.clone();
        self.held.remove_held_from(&mut removable);
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            if draft.state.stage.is_fenced() {
                continue;
            }
            let written_under = &draft.state.edits.lock_owners;
            let has_writes_under_lost_lock =
                draft.state.is_unpublished() && !written_under.is_subset(&in_tree);
            let has_lost_own_lock =
                lost.iter().any(|(locker, _)| locker.file == open.instance.file);
            if has_writes_under_lost_lock || has_lost_own_lock {
                draft.fence();
            } else if draft.state.is_unpublished() {
                // These locks stay in the tree, because the next holder must find what was written under them.
                removable.retain(|locker| !written_under.contains(locker));
            }
        }
        removable.iter().try_for_each(|locker| tables.locks().unlock(*locker))?;
        Ok(!removable.is_empty())
    }

    /// Commits one transaction that reconciles the locks and runs `work`. It also renews the lease if that is due, so
    /// that programs which keep the node busy with locks cannot delay the renewal.
    pub async fn change_locks<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Tables<'_>) -> Result<LockChange<T>> + Send + 'static,
    ) -> Result<T> {
        let mut last_renewal = self.last_renewal.lock().await;
        // The time is taken before the commit, so that this node's trust ends earlier than the other nodes' wait. The
        // `Instant` only paces the renewals. The time since boot is saved, and also holds for the next daemon.
        let began = Instant::now();
        let began_since_boot = (self.timing.clock)();
        let is_due = last_renewal.is_none_or(|at| at.elapsed() >= self.timing.renewal_due_after());
        let this = Arc::clone(self);
        let change = self.queue.submit(ChangeKind::Locks, move |tables| {
            let has_removed = this.reconcile(tables)?;
            let change = work(tables)?;
            // After a change of the locks, the lease is always updated, because the node may have begun or ceased to
            // need one.
            let updates_lease = is_due || has_removed || change.granted.is_some();
            let needs_lease = this.nodes_in_need_of_a_lease(tables)?.contains(&tables.node());
            match (updates_lease, needs_lease) {
                (true, true) => tables.leases().renew(tables.node())?,
                (true, false) => tables.leases().drop_own()?,
                (false, _) => {}
            }
            Ok((change, updates_lease, needs_lease))
        });
        let (LockChange { value, granted }, has_updated_lease, needs_lease) = change.await?;
        if has_updated_lease {
            *last_renewal = Some(began);
            self.held.renew(Renewal { began: began_since_boot, needs_lease }, granted);
        }
        Ok(value)
    }

    /// Returns the nodes that have a lock outside the directories whose grant they have. The tables store node ids as
    /// `i64`.
    fn nodes_in_need_of_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        tables
            .leases()
            .nodes_that_need_a_lease(|path| Some(self.tree.grant_of(path)?.node.0.cast_signed()))
    }

    /// Returns the nodes that need a lease, and have none.
    fn nodes_without_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        let mut nodes = self.nodes_in_need_of_a_lease(tables)?;
        for (node, _) in tables.leases().all()? {
            nodes.remove(&node);
        }
        Ok(nodes)
    }

    /// Commits a transaction that only reconciles the locks, and renews the lease if that is due.
    pub async fn sync_locks(self: &Arc<Self>) -> Result<()> {
        self.change_locks(|_| Ok(LockChange { value: (), granted: None })).await
    }

    /// Renews this node's lease, begins one for each node that needs it, and ends those that are not renewed.
    ///
    /// `first_seen` is the job's state between rounds: when this node first saw each row.
    pub async fn maintain_leases(
        self: &Arc<Self>,
        first_seen: &mut BTreeMap<LeaseRow, Instant>,
    ) -> Result<()> {
        let began = (self.timing.clock)();
        // Without a quorum nobody could renew, so that time must not count against any lease.
        if !self.tree.databases.cluster().has_recent_quorum() {
            first_seen.clear();
            return Ok(());
        }
        // Release the locks that processes took on an earlier mount, if those processes have ended. No unlock will come
        // for them. The locks stay in the tree until the periodic writeback has published what was written under them.
        self.held.release(|_, holder| holder.has_ended());
        let (leases, in_need_of_new_lease, own_locks) = self.tree.read(|tables| {
            let lockers: BTreeSet<_> = tables.locks().lockers()?.into_iter().collect();
            Ok((tables.leases().all()?, self.nodes_without_a_lease(tables)?, lockers))
        })?;
        let rows: Vec<_> =
            leases.into_iter().map(|(node, number)| LeaseRow { node, number }).collect();

        // An idle node that neither has nor needs a lease commits nothing. It only notes that its locks are still
        // valid.
        let own_id = self.tree.node();
        let is_idle = self.held.needs_no_commit(&own_locks)
            && !in_need_of_new_lease.contains(&own_id)
            && rows.iter().all(|row| row.node != own_id);
        if is_idle {
            self.held.confirm(began);
        } else {
            self.sync_locks().await?;
        }
        if in_need_of_new_lease.iter().any(|node| *node != own_id) {
            self.begin_missing_leases().await?;
        }
        self.end_expired_leases(rows, first_seen).await
    }

    /// Begins a lease for each node that needs a new one, as after the end of its grant.
    async fn begin_missing_leases(self: &Arc<Self>) -> Result<()> {
        let this = Arc::clone(self);
        let begin = move |tables: &Tables<'_>| {
            let nodes = this.nodes_without_a_lease(tables)?;
            nodes.into_iter().try_for_each(|node| tables.leases().renew(node))
        };
        self.queue.submit(ChangeKind::Locks, begin).await
    }

    /// Ends each lease whose row has stayed the same for too long.
    async fn end_expired_leases(
        &self,
        rows: Vec<LeaseRow>,
        first_seen: &mut BTreeMap<LeaseRow, Instant>,
    ) -> Result<()> {
        first_seen.retain(|row, _| rows.contains(row));
        for row in rows {
            let unchanged_for = first_seen.entry(row).or_insert_with(Instant::now).elapsed();
            if unchanged_for <= self.timing.ended_by_others_after() {
                continue;
            }
            // `end` does nothing if the lease was renewed meanwhile, and returns whether it has freed any locks.
            let LeaseRow { node, number } = row;
            let end = move |tables: &Tables<'_>| tables.leases().end(node, number);
            if self.queue.submit(ChangeKind::Locks, end).await? {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
