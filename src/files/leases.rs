//! A node's lease, under which it has all its locks of files (lock-protects).
//!
//! Rule 37: a node that has locks renews its lease. It stops trusting them after the lease's time, and the other nodes
//! free them when they have seen no renewal for longer than that. No node compares its clock with another's.
//!
//! Rule 84: locks in a directory whose grant the node has need no lease, because the next epoch frees them (Rule 55). So
//! an idle application that holds a lock file causes no commits. If the grant ends without a new epoch, any node begins
//! a lease for the former holder.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::held_locks::HeldLocks;
use super::holdings::{Holder, Lease};
use super::instance::Instance;
use super::open::OpenFile;
use super::open_files::OpenFiles;
use super::queue::{CommitQueue, Kind};
use super::start::Start;
use super::tables::{Locker, Tables};
use super::tree::Tree;

/// What a transaction has done with the locks.
pub struct LockChange<T> {
    pub value: T,
    /// A locker that has got a lock.
    pub granted: Option<(Locker, Holder)>,
}

/// Keeps the tree in step with the locks that programs on this node have.
pub struct Leases {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    open_files: Arc<OpenFiles>,
    lease: Lease,
    held: Arc<HeldLocks>,
    /// When the last renewal began. It stays locked while the tree's locks are changed.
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

    /// An open file that is not fenced, and whose lock no other node may have.
    pub fn usable(&self, instance: Instance) -> Result<Arc<OpenFile>> {
        // Rule 37: after a pause, the holder must not overwrite the work of the next one.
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

    /// Makes the tree agree with the holdings. Returns whether it removed a lock.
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
        // In this order: a draft gets no new guard from a locker that has left the holdings.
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

    /// One transaction that makes the tree agree with the holdings and runs `work`. Rule 47: it also renews the lease
    /// if that is due, so that programs which keep the node busy with locks cannot delay the renewal.
    pub async fn change_locks<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Tables<'_>) -> Result<LockChange<T>> + Send + 'static,
    ) -> Result<T> {
        let mut last_renewal = self.last_renewal.lock().await;
        let began = Instant::now();
        let began_since_boot = (self.lease.clock)();
        let is_due = last_renewal.is_none_or(|at| at.elapsed() >= self.lease.time / 15);
        let me = Arc::clone(self);
        let change = self.queue.submit(Kind::Locks, move |tables| {
            let has_removed = me.reconcile(tables)?;
            let change = work(tables)?;
            let renews = is_due || has_removed || change.granted.is_some();
            let needs_lease = me.nodes_in_need_of_a_lease(tables)?.contains(&tables.node());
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
            self.held.renew((began_since_boot, needs_lease), granted);
        }
        Ok(value)
    }

    fn nodes_in_need_of_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        tables.leases().nodes_in_need(|path| Some(self.tree.grant_of(path)?.node.0.cast_signed()))
    }

    /// The nodes that need a lease, and have none.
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

    /// Renews this node's lease, and ends those of silent nodes. `seen` says when this node first saw each renewal.
    pub async fn maintain_leases(
        self: &Arc<Self>,
        seen: &mut BTreeMap<(i64, i64), Instant>,
    ) -> Result<()> {
        let began = (self.lease.clock)();
        // Without a quorum nobody could renew.
        if !self.tree.databases.cluster().hears_majority() {
            seen.clear();
            return Ok(());
        }
        // What these processes wrote is published by the writeback, and their locks stay until then.
        self.held.release(|_, holder| holder.has_ended());
        let (leases, unleased, in_tree) = self.tree.read(|tables| {
            let lockers: BTreeSet<_> = tables.locks().lockers()?.into_iter().collect();
            Ok((tables.leases().all()?, self.nodes_without_a_lease(tables)?, lockers))
        })?;
        let me = self.tree.node();
        let is_as_in_tree = self.held.is_without_lease_for(&in_tree);
        if !is_as_in_tree || unleased.contains(&me) || leases.iter().any(|(node, _)| *node == me) {
            self.renew_lease().await?;
        } else {
            self.held.confirm(began);
        }
        if unleased.iter().any(|node| *node != me) {
            let leases = Arc::clone(self);
            let begin = move |tables: &Tables<'_>| {
                let nodes = leases.nodes_without_a_lease(tables)?;
                nodes.into_iter().try_for_each(|node| tables.leases().renew(node))
            };
            self.queue.submit(Kind::Locks, begin).await?;
        }
        seen.retain(|lease, _| leases.contains(lease));
        for (node, renewal) in leases {
            let is_silent = seen.entry((node, renewal)).or_insert_with(Instant::now).elapsed()
                > self.lease.time * 4 / 3;
            if is_silent
                && self
                    .queue
                    .submit(Kind::Locks, move |tables| tables.leases().end(node, renewal))
                    .await?
            {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
