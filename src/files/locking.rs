//! `flock` and `fcntl` locks, for the whole cluster.
//!
//! Rule 37: a node that has locks renews its lease. It stops trusting them after [`LEASE`], and the other nodes free them
//! when they have seen no renewal for longer than that. No node compares its clock with another's.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::holdings::{Holder, LEASE, since_boot};
use super::state::Files;
use super::tables::{FileLock, Locker, Tables};
use crate::core::ports::{ByteRange, LockKind};

/// How much longer than the lease the other nodes wait.
const LEASE_MARGIN: Duration = Duration::from_secs(5);

/// Between two looks whether a lock has become free.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Files {
    /// The lock that is in the way, as far as this node has heard.
    pub fn conflict(
        &self,
        locker: Locker,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<Option<FileLock>> {
        self.tree.read(|tables| tables.conflict(locker, range, kind))
    }

    pub fn has_lock(&self, locker: Locker) -> bool {
        self.holdings.lock().holders.contains_key(&locker)
    }

    /// Takes, changes or releases a lock. While another one is in the way, it waits until `keep_waiting` fails.
    pub fn lock(
        &self,
        locker: Locker,
        holder: Holder,
        range: ByteRange,
        kind: LockKind,
        keep_waiting: impl Fn() -> Result<()>,
    ) -> Result<()> {
        loop {
            let take = |tables: &Tables<'_>| {
                Ok(Some((locker, tables.lock(locker, holder.pid, range, kind)?.then_some(holder))))
            };
            match self.change_locks(take) {
                Err(FileError::Errno(libc::EAGAIN)) => {}
                // EAGAIN would say that somebody else does the job.
                Err(error) => return Err(FileError::refused(libc::ENOLCK, error.to_string())),
                Ok(()) => return Ok(()),
            }
            // flock(2): a conversion lets go of the old lock first.
            self.unlock(|other, _| locker.is_flock && *other == locker, true)?;
            loop {
                keep_waiting()?;
                std::thread::sleep(POLL_INTERVAL);
                if self.conflict(locker, range, kind)?.is_none() {
                    break;
                }
            }
        }
    }

    /// Releases all locks of some lockers. Without a majority, the tree learns of it with the next renewal.
    pub fn unlock(&self, which: impl Fn(&Locker, &Holder) -> bool, may_wait: bool) -> Result<()> {
        let mut holdings = self.holdings.lock();
        if !holdings.holders.iter().any(|(locker, holder)| which(locker, holder)) {
            return Ok(());
        }
        if !may_wait {
            return Err(FileError::WouldWait);
        }
        let released: Vec<_> =
            holdings.holders.extract_if(.., |locker, holder| which(locker, holder)).collect();
        holdings.save(&self.tree.folder);
        drop(holdings);
        // What could not be published under the lock must not replace the next holder's work.
        for open in released.iter().flat_map(|(locker, _)| self.instances(locker.file)) {
            let mut draft = open.draft.lock();
            draft.state.is_fenced |= draft.state.is_overdue;
            draft.note();
        }
        if let Err(error) = self.change_locks(|_| Ok(None)) {
            tracing::warn!(%error, "a lock is released later");
        }
        Ok(())
    }

    /// One transaction that makes the tree agree with the holdings, runs `work`, and renews the lease. `work` may return
    /// a locker with its new holder.
    fn change_locks(
        &self,
        work: impl Fn(&Tables<'_>) -> Result<Option<(Locker, Option<Holder>)>>,
    ) -> Result<()> {
        let _alone = self.locking.lock();
        let began = since_boot();
        let (lost, changed) = self.tree.change(|tables| {
            let mut lost = self.holdings.lock().holders.clone();
            for locker in tables.lockers()? {
                if lost.remove(&locker).is_none() {
                    tables.unlock(locker)?;
                }
            }
            let changed = work(tables)?;
            tables.renew_lease().map(|()| (lost, changed))
        })?;
        for (locker, holder) in &lost {
            tracing::warn!(
                pid = holder.pid,
                "a program has lost its lock of a file, because this node was away for too long"
            );
            for open in self.instances(locker.file) {
                let mut draft = open.draft.lock();
                draft.state.is_fenced = true;
                draft.note();
            }
        }
        let mut holdings = self.holdings.lock();
        holdings.holders.retain(|locker, _| !lost.contains_key(locker));
        match changed {
            Some((locker, Some(holder))) => _ = holdings.holders.insert(locker, holder),
            Some((locker, None)) => _ = holdings.holders.remove(&locker),
            None => {}
        }
        holdings.renewed = began;
        holdings.save(&self.tree.folder);
        Ok(())
    }

    /// Renews this node's lease, and ends those of silent nodes. `seen`: since when each has had its last renewal.
    #[expect(
        clippy::redundant_closure_for_method_calls,
        reason = "the method is for one lifetime only"
    )]
    pub(super) fn tend_leases(&self, seen: &mut BTreeMap<(i64, i64), Instant>) -> Result<()> {
        // Without a majority nobody could renew.
        if !self.tree.databases.shared().group.in_touch() {
            seen.clear();
            return Ok(());
        }
        self.unlock(|_, holder| holder.has_ended(), true)?;
        let leases = self.tree.read(|tables| tables.leases())?;
        let has_locks = !self.holdings.lock().holders.is_empty();
        if has_locks || leases.iter().any(|(node, _)| *node == self.tree.node()) {
            self.change_locks(|_| Ok(None))?;
        }
        seen.retain(|lease, _| leases.contains(lease));
        for (node, renewal) in leases {
            let is_silent = seen.entry((node, renewal)).or_insert_with(Instant::now).elapsed()
                > LEASE + LEASE_MARGIN;
            if is_silent && self.tree.change(|tables| tables.end_lease(node, renewal))? {
                tracing::warn!(node, "a node has not renewed its locks of files; they are free");
            }
        }
        Ok(())
    }
}
