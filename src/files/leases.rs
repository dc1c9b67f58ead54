//! Keeps this node's file locks alive in the cluster, and frees those of nodes that have died.
//!
//! `flock` and `fcntl` locks are rows of the *tree*, the replicated SQLite database of all ordinary files. A node has
//! all its locks under one *lease*, a row that it keeps renewing. [`HeldLocks`] lists what the node's programs hold,
//! and [`Leases`] makes the tree agree with that list in each transaction that changes a lock. A background job calls
//! [`Leases::maintain_leases`] periodically.
//!
//! A *draft* (a file's writes that only this node has) names the locks under which it was written as its *guards*. A
//! released lock stays in the tree until those drafts are *published*, that is, committed. A draft whose guard is lost
//! is *fenced*: it goes to `lost+found`, and its handles get EIO.
//!
//! # Rules
//!
//! - **A node distrusts its locks first.** A node stops trusting its file locks after the lease's time, and the others
//!   free them only when they have seen no renewal for a third longer. No node compares its clock with another's.
//!   Without it, a paused node wakes up, and overwrites the next holder's work.
//! - **Load never ends a lease.** Each change of a lock renews the lease if that is due, and is committed before all
//!   other changes. Without it, a busy node loses locks that its programs still hold.
//! - **Locks under a grant need no lease.** Locks need no lease only while their node has the *grant* of their
//!   directory, the right to run the application that owns it. So an idle application with a lock file causes no
//!   commits. After that, the next grant frees them, or any node begins a lease for them. Without it, a machine dies
//!   that has no standby, and its locks stay forever.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::held_locks::{HeldLocks, Holder, Lease, Renewal};
use super::instance::Instance;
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

    /// How often [`Self::maintain_leases`] has to run.
    pub fn period(&self) -> Duration {
        self.lease.time * 2 / 15
    }

    pub fn held(&self) -> &Arc<HeldLocks> {
        &self.held
    }

    /// Returns the open file, unless it is fenced, or has a lock that another node may have taken over.
    pub fn usable(&self, instance: Instance) -> Result<Arc<OpenFile>> {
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
        let mut unneeded: BTreeSet<Locker> = tables.locks().lockers()?.into_iter().collect();
        let in_tree = unneeded.clone();
        let lost = self.held.lose_all_but(&in_tree);
        for (_, holder) in &lost {
            tracing::warn!(
                pid = holder.pid,
                "a program has lost its lock of a file, because this node was away for too long"
            );
        }
        // This comes before the drafts are read, because a draft gets no new guard from a locker that was released.
        self.held.subtract_from(&mut unneeded);
        for open in self.open_files.all() {
            let mut draft = open.draft.lock();
            let guards = &draft.state.edits.guards;
            if draft.state.stage.is_fenced() {
                continue;
            }
            // A file without a name is never published, so its guards need not stay.
            if (draft.state.is_unpublished() && !guards.is_subset(&in_tree))
                || lost.iter().any(|(locker, _)| locker.file == open.instance.file)
            {
                draft.fence();
            } else if draft.state.is_unpublished() {
                // The next holder must find what was written under the lock.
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
        let began = Instant::now();
        let began_since_boot = (self.lease.clock)();
        let is_due = last_renewal.is_none_or(|at| at.elapsed() >= self.lease.time / 15);
        let this = Arc::clone(self);
        let change = self.queue.submit(ChangeKind::Locks, move |tables| {
            let has_removed = this.reconcile(tables)?;
            let change = work(tables)?;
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

    /// Returns the nodes that have a lock outside the directories whose grant they have.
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

    pub async fn renew_lease(self: &Arc<Self>) -> Result<()> {
        self.change_locks(|_| Ok(LockChange { value: (), granted: None })).await
    }

    /// Renews this node's lease, begins one for each node that needs it, and ends those that are not renewed.
    ///
    /// `seen` is the job's state between rounds: when this node first saw each pair of a node and its renewal number.
    pub async fn maintain_leases(
        self: &Arc<Self>,
        seen: &mut BTreeMap<(i64, i64), Instant>,
    ) -> Result<()> {
        let began = (self.lease.clock)();
        // Without a quorum nobody could renew, so that time must not count against any lease.
        if !self.tree.databases.cluster().hears_majority() {
            seen.clear();
            return Ok(());
        }
        // These processes outlived their mount, and have ended since. The periodic writeback publishes what they wrote,
        // and their locks stay in the tree until then.
        self.held.release(|_, holder| holder.has_ended());
        let (leases, unleased, in_tree) = self.tree.read(|tables| {
            let lockers: BTreeSet<_> = tables.locks().lockers()?.into_iter().collect();
            Ok((tables.leases().all()?, self.nodes_without_a_lease(tables)?, lockers))
        })?;
        let own_id = self.tree.node();
        let is_as_in_tree = self.held.is_without_lease_for(&in_tree);
        if !is_as_in_tree
            || unleased.contains(&own_id)
            || leases.iter().any(|(node, _)| *node == own_id)
        {
            self.renew_lease().await?;
        } else {
            self.held.confirm(began);
        }
        if unleased.iter().any(|node| *node != own_id) {
            let leases = Arc::clone(self);
            let begin = move |tables: &Tables<'_>| {
                let nodes = leases.nodes_without_a_lease(tables)?;
                nodes.into_iter().try_for_each(|node| tables.leases().renew(node))
            };
            self.queue.submit(ChangeKind::Locks, begin).await?;
        }
        seen.retain(|lease, _| leases.contains(lease));
        for (node, renewal) in leases {
            let is_silent = seen.entry((node, renewal)).or_insert_with(Instant::now).elapsed()
                > self.lease.time * 4 / 3;
            if is_silent
                && self
                    .queue
                    .submit(ChangeKind::Locks, move |tables| tables.leases().end(node, renewal))
                    .await?
            {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
