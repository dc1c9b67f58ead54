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
//! Writes under a lock stay on this node at first, in the file's *draft*, which names those locks as its *guards*. A
//! released lock stays in the tree until such drafts are *published*, that is, committed. A draft whose guard is lost
//! is *fenced*: it goes to `lost+found`, and its handles get EIO.
//!
//! # Rules
//!
//! - **A node distrusts its locks first.** A node stops trusting its file locks after the lease's time, and the others
//!   free them only when they have seen no renewal for a third longer. No node compares its clock with another's.
//!   Without it, a paused node wakes up, and overwrites the next holder's work.
//! - **Load never ends a lease.** Each change of a lock renews the lease if that is due, and is committed before all
//!   other changes. Without it, a busy node loses locks that its programs still hold.
//! - **Locks under a grant need no lease.** A *grant* is the right of one node to run an application. While a node has
//!   it, its locks in that application's directory need no lease, so an idle application with a lock file causes no
//!   commits. When the grant ends, the next grant frees those locks. If there is none, any node begins a lease in the
//!   name of their node, which then runs out. Without that, a machine dies that has no standby, and its locks stay
//!   forever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::held_locks::{HeldLocks, Holder, Lease, Renewal};
use super::instance::FileInstance;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::queue::{ChangeKind, CommitQueue};
use super::state::Start;
use super::tables::{Locker, Tables};
use super::tree::Tree;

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
    /// The duration of a lease, and its clock.
    lease: Lease,
    held: Arc<HeldLocks>,
    /// When the last renewal began. The mutex is held while the tree's locks are changed, so those changes take turns.
    last_renewal: tokio::sync::Mutex<Option<Instant>>,
}

impl Leases {
    pub fn load(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        open_files: &Arc<OpenFiles>,
        lease: Lease,
        start: Start,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            open_files: Arc::clone(open_files),
            lease,
            held: Arc::new(HeldLocks::load(&tree.directory, lease, start)),
            last_renewal: tokio::sync::Mutex::default(),
        }
    }

    /// How often [`Self::maintain_leases`] has to run: every 2 s for a lease of 15 s.
    pub fn period(&self) -> Duration {
        self.lease.time * 2 / 15
    }

    pub fn held(&self) -> &Arc<HeldLocks> {
        &self.held
    }

    /// Returns the open file. Fails with EIO if it is fenced, or has a lock that another node may have taken over.
    pub fn usable(&self, instance: FileInstance) -> Result<Arc<OpenFile>> {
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

    /// Compares this node's locks in the tree with those that its programs hold. It marks locks that the tree lacks as
    /// lost and fences their drafts, and removes released locks from the tree. Returns whether it removed any.
    fn reconcile(&self, tables: &Tables<'_>) -> Result<bool> {
        let in_tree: BTreeSet<Locker> = tables.locks().lockers()?.into_iter().collect();
        let lost = self.held.mark_lost_except(&in_tree);
        for (_, holder) in &lost {
            tracing::warn!(
                pid = holder.pid,
                "a program has lost its lock of a file, because this node was away for too long"
            );
        }
        // The locks that no program holds can go. They are determined before the drafts are read: a released lock
        // becomes no draft's guard any more, so the loop below sees all guards that matter.
        let mut unneeded = in_tree.clone();
        self.held.remove_held_from(&mut unneeded);
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            let guards = &draft.state.edits.guards;
            if draft.state.stage.is_fenced() {
                continue;
            }
            // A draft is fenced if it was written under a lock that is gone, or if a lock on its own file was just
            // lost. A draft that will never be published, as that of a removed file, does not count as unpublished.
            let has_lost_guard = draft.state.is_unpublished() && !guards.is_subset(&in_tree);
            if has_lost_guard || lost.iter().any(|(locker, _)| locker.file == open.instance.file) {
                draft.fence();
            } else if draft.state.is_unpublished() {
                // Its guards stay in the tree, because the next holder must find what was written under the lock.
                unneeded.retain(|locker| !guards.contains(locker));
            }
        }
        unneeded.iter().try_for_each(|locker| tables.locks().unlock(*locker))?;
        Ok(!unneeded.is_empty())
    }

    /// Commits one transaction that reconciles the locks and runs `work`. It also renews the lease if that is due, so
    /// that programs which keep the node busy with locks cannot delay the renewal.
    pub async fn change_locks<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Tables<'_>) -> Result<LockChange<T>> + Send + 'static,
    ) -> Result<T> {
        let mut last_renewal = self.last_renewal.lock().await;
        // The time is taken before the commit, so that this node's trust ends earlier than the other nodes' wait.
        let began = Instant::now();
        let began_since_boot = (self.lease.clock)();
        // A renewal is due after half a period, so each round of the job finds it due unless a change has just renewed.
        let is_due = last_renewal.is_none_or(|at| at.elapsed() >= self.lease.time / 15);
        let this = Arc::clone(self);
        let change = self.queue.submit(ChangeKind::Locks, move |tables| {
            let has_removed = this.reconcile(tables)?;
            let change = work(tables)?;
            // After a change of the locks, the lease is always updated, because the node may have begun or ceased to
            // need one.
            let renews = is_due || has_removed || change.granted.is_some();
            let needs_lease = this.nodes_in_need_of_a_lease(tables)?.contains(&tables.node());
            match (renews, needs_lease) {
                (true, true) => tables.leases().renew(tables.node())?,
                (true, false) => tables.leases().drop_own()?,
                (false, _) => {}
            }
            Ok((change, renews, needs_lease))
        });
        let (LockChange { value, granted }, has_renewed, needs_lease) = change.await?;
        if has_renewed {
            *last_renewal = Some(began);
            self.held.renew(Renewal { began: began_since_boot, needs_lease }, granted);
        }
        Ok(value)
    }

    /// Returns the nodes that have a lock outside the directories whose grant they have. The tables store node ids as
    /// `i64`.
    fn nodes_in_need_of_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        tables.leases().nodes_in_need(|path| Some(self.tree.grant_of(path)?.node.0.cast_signed()))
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
    pub async fn renew_lease(self: &Arc<Self>) -> Result<()> {
        self.change_locks(|_| Ok(LockChange { value: (), granted: None })).await
    }

    /// Renews this node's lease, begins one for each node that needs it, and ends those that are not renewed.
    ///
    /// `first_seen` is the job's state between rounds: when this node first saw each pair of a node and its lease's
    /// number.
    pub async fn maintain_leases(
        self: &Arc<Self>,
        first_seen: &mut BTreeMap<(i64, i64), Instant>,
    ) -> Result<()> {
        let began = (self.lease.clock)();
        // Without a quorum nobody could renew, so that time must not count against any lease.
        if !self.tree.databases.cluster().has_recent_quorum() {
            first_seen.clear();
            return Ok(());
        }
        // Release the locks that processes took on an earlier mount, if those processes have ended. No unlock will come
        // for them. The locks stay in the tree until the periodic writeback has published what was written under them.
        self.held.release(|_, holder| holder.has_ended());
        let (leases, unleased, in_tree) = self.tree.read(|tables| {
            let lockers: BTreeSet<_> = tables.locks().lockers()?.into_iter().collect();
            Ok((tables.leases().all()?, self.nodes_without_a_lease(tables)?, lockers))
        })?;
        // Look after this node's own lease. If it has none and needs none, and the tree agrees with the list, no commit
        // is needed. It is then enough to note that the locks were still valid at this time.
        let own_id = self.tree.node();
        let is_in_step_without_lease = self.held.is_without_lease_for(&in_tree);
        let lacks_lease = unleased.contains(&own_id);
        let has_lease = leases.iter().any(|(node, _)| *node == own_id);
        if !is_in_step_without_lease || lacks_lease || has_lease {
            self.renew_lease().await?;
        } else {
            self.held.confirm(began);
        }
        // Begin a lease for each other node that lacks one, as after the end of its grant. If it is dead, that lease
        // runs out.
        if unleased.iter().any(|node| *node != own_id) {
            let leases = Arc::clone(self);
            let begin = move |tables: &Tables<'_>| {
                let nodes = leases.nodes_without_a_lease(tables)?;
                nodes.into_iter().try_for_each(|node| tables.leases().renew(node))
            };
            self.queue.submit(ChangeKind::Locks, begin).await?;
        }
        // End each lease whose number has not changed for a third longer than its node trusts it. `end` does nothing if
        // the lease was renewed meanwhile, and returns whether it has freed any locks.
        first_seen.retain(|lease, _| leases.contains(lease));
        for (node, renewal) in leases {
            let unchanged_for =
                first_seen.entry((node, renewal)).or_insert_with(Instant::now).elapsed();
            if unchanged_for <= self.lease.time * 4 / 3 {
                continue;
            }
            let end = move |tables: &Tables<'_>| tables.leases().end(node, renewal);
            if self.queue.submit(ChangeKind::Locks, end).await? {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
