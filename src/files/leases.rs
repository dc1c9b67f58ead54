//! A node's lease, under which it has all its locks of files (lock-protects).
//!
//! Rule 37: a node that has locks renews its lease. It stops trusting them after the lease's time, and the other nodes
//! free them when they have seen no renewal for longer than that. No node compares its clock with another's.
//!
//! Rule 84: locks in a directory whose grant the node has need no lease, because the next epoch frees them (Rule 55). So
//! an idle application that holds a lock file causes no commits. If the grant ends without a new epoch, any node begins
//! a lease for the former holder.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::error::{FileError, Result};
use super::holdings::Holder;
use super::open::Draft;
use super::process::Lineage;
use super::queue::Kind;
use super::state::Files;
use super::tables::{Locker, Tables};

/// What a transaction has done with the locks.
pub(super) struct LockChange<T> {
    pub value: T,
    /// A locker that has got a lock.
    pub granted: Option<(Locker, Holder)>,
}

impl Files {
    /// Rule 45: notes the locks under which a thread changes a draft. These are the locks on the file itself, and those
    /// of the thread's process and its ancestors. Fails if that process may have lost a lock.
    pub(super) fn note_guards(&self, draft: &mut Draft, thread: u32) -> Result<()> {
        {
            let holdings = self.holdings.lock();
            let has_locks = !holdings.holders.is_empty() || !holdings.lost.is_empty();
            let is_noted = draft.guarded == Some((thread, holdings.generation));
            if !has_locks || (is_noted && !holdings.is_expired(self.lease)) {
                return Ok(());
            }
        }
        let (writer, file) = (Lineage::of(thread), draft.instance().file);
        let holdings = self.holdings.lock();
        let is_expired = holdings.is_expired(self.lease);
        let doubtful = holdings.holders.values().filter(|_| is_expired);
        if holdings.lost.values().chain(doubtful).any(|holder| holder.acts_for(&writer)) {
            return Err(FileError::refused(
                libc::EIO,
                "the program's lock could not be renewed, and another node may have it; close the locked file, and lock it again",
            ));
        }
        let guards = holdings
            .holders
            .iter()
            .filter(|(locker, holder)| locker.file == file || holder.acts_for(&writer));
        draft.state.edits.guards.extend(guards.map(|(locker, _)| *locker));
        draft.guarded = Some((thread, holdings.generation));
        Ok(())
    }

    /// Makes the tree agree with the holdings. Returns whether it removed a lock.
    fn reconcile(&self, tables: &Tables<'_>) -> Result<bool> {
        let mut unneeded: BTreeSet<Locker> = tables.lockers()?.into_iter().collect();
        let in_tree = unneeded.clone();
        let lost = self.holdings.lock().lose_all_but(&in_tree, &self.tree.folder);
        for (_, holder) in &lost {
            tracing::warn!(
                pid = holder.pid,
                "a program has lost its lock of a file, because this node was away for too long"
            );
        }
        // In this order: a draft gets no new guard from a locker that has left the holdings.
        for locker in self.holdings.lock().holders.keys() {
            unneeded.remove(locker);
        }
        for open in self.open_files() {
            let mut draft = open.draft.lock();
            let guards = &draft.state.edits.guards;
            if draft.state.is_fenced {
                continue;
            }
            if !guards.is_subset(&in_tree)
                || lost.iter().any(|(locker, _)| locker.file == open.instance.file)
            {
                draft.fence();
            } else if draft.state.is_unpublished() {
                // The next holder must find what was written under the lock.
                unneeded.retain(|locker| !guards.contains(locker));
            }
        }
        unneeded.iter().try_for_each(|locker| tables.unlock(*locker))?;
        Ok(!unneeded.is_empty())
    }

    /// One transaction that makes the tree agree with the holdings and runs `work`. Rule 47: it also renews the lease
    /// if that is due, so that programs which keep the node busy with locks cannot delay the renewal.
    pub(super) async fn change_locks<T: Send + 'static>(
        &self,
        work: impl Fn(&Tables<'_>) -> Result<LockChange<T>> + Send + 'static,
    ) -> Result<T> {
        let mut last_renewal = self.locking.lock().await;
        let (began, began_since_boot) = (Instant::now(), (self.lease.clock)());
        let is_due = last_renewal.is_none_or(|at| at.elapsed() >= self.lease.time / 15);
        let change = self.change(Kind::Locks, move |files, tables| {
            let has_removed = files.reconcile(tables)?;
            let change = work(tables)?;
            let renews = is_due || has_removed || change.granted.is_some();
            let needs_lease = files.nodes_in_need_of_a_lease(tables)?.contains(&tables.node);
            match (renews, needs_lease) {
                (true, true) => tables.renew_lease(tables.node)?,
                (true, false) => tables.drop_lease()?,
                (false, _) => {}
            }
            Ok((change, renews, needs_lease))
        });
        let (LockChange { value, granted }, has_renewed, needs_lease) = change.await?;
        if has_renewed {
            *last_renewal = Some(began);
            self.holdings.lock().renew((began_since_boot, needs_lease), granted, &self.tree.folder);
        }
        Ok(value)
    }

    fn nodes_in_need_of_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        tables.nodes_in_need_of_a_lease(|path| Some(self.tree.grant_of(path)?.node.0.cast_signed()))
    }

    /// The nodes that need a lease, and have none.
    fn nodes_without_a_lease(&self, tables: &Tables<'_>) -> Result<BTreeSet<i64>> {
        let mut nodes = self.nodes_in_need_of_a_lease(tables)?;
        for (node, _) in tables.leases()? {
            nodes.remove(&node);
        }
        Ok(nodes)
    }

    pub(super) async fn renew_lease(&self) -> Result<()> {
        self.change_locks(|_| Ok(LockChange { value: (), granted: None })).await
    }

    /// Renews this node's lease, and ends those of silent nodes. `seen` says when this node first saw each renewal.
    pub(super) async fn maintain_leases(
        &self,
        seen: &mut BTreeMap<(i64, i64), Instant>,
    ) -> Result<()> {
        let began = (self.lease.clock)();
        // Without a quorum nobody could renew.
        if !self.tree.databases.hears_majority() {
            seen.clear();
            return Ok(());
        }
        // What these processes wrote is published by the writeback, and their locks stay until then.
        self.holdings.lock().release(|_, holder| holder.has_ended(), &self.tree.folder);
        let (leases, unleased, in_tree) = self.tree.read(|tables| {
            let lockers: BTreeSet<_> = tables.lockers()?.into_iter().collect();
            Ok((tables.leases()?, self.nodes_without_a_lease(tables)?, lockers))
        })?;
        let me = self.tree.node();
        let is_as_in_tree = self.holdings.lock().is_without_lease_for(&in_tree);
        if !is_as_in_tree || unleased.contains(&me) || leases.iter().any(|(node, _)| *node == me) {
            self.renew_lease().await?;
        } else {
            self.holdings.lock().confirmed = began;
        }
        if unleased.iter().any(|node| *node != me) {
            self.change(Kind::Locks, |files, tables| {
                let nodes = files.nodes_without_a_lease(tables)?;
                nodes.into_iter().try_for_each(|node| tables.renew_lease(node))
            })
            .await?;
        }
        seen.retain(|lease, _| leases.contains(lease));
        for (node, renewal) in leases {
            let is_silent = seen.entry((node, renewal)).or_insert_with(Instant::now).elapsed()
                > self.lease.time * 4 / 3;
            if is_silent
                && self
                    .queue
                    .submit(Kind::Locks, move |tables| tables.end_lease(node, renewal))
                    .await?
            {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
