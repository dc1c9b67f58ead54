//! Moves the data of files along with a lock, so that its next holder finds the work of the previous one.
//!
//! [`FileLocks`] answers `flock` and `fcntl` requests with locks that hold across the cluster. The lock alone is not
//! enough, because an open file stays at the version that was opened, and writes to it stay on their node, in the
//! file's *draft*. Suppose that programs on two nodes take turns to edit `data` under a lock on `data.lock`:
//!
//! 1. After a program has got the lock, `refresh_files_of` *refreshes* both files: it switches them to their newest
//!    versions in the *tree*, the replicated database of all ordinary files.
//! 2. Before the lock is released, `write_back_mappings` moves what the program has stored through `mmap` into the
//!    drafts.
//! 3. Then `publish_drafts` *publishes* the drafts, which commits them to the tree for the other node's step 1.
//!
//! A lock is given as a pair. The [`Locker`] is the locked `file` with the kernel's id of the lock's owner. The
//! [`Holder`] is the process that has taken the lock, with the FUSE file `handle` through which it asked.
//!
//! `self.publisher` refreshes and publishes one file, and `self.cache` tracks what the kernel has cached.
//! `self.context.open_files` has the open files of all programs on this node, among which [`is_opened_for`] finds
//! those of a holder.

use std::sync::Arc;

use futures::future::join_all;

use super::FileLocks;
use crate::error::Result;
use crate::held_locks::Holder;
use crate::open::{OpenFile, Opener};
use crate::process::Lineage;
use crate::publish::Cause;
use crate::tables::Locker;

impl FileLocks {
    /// Switches the locked file, and the other files that its holder has open, to their newest versions.
    pub(super) async fn refresh_files_of(&self, locker: Locker, holder: Holder) -> Result<()> {
        // A read under the lock must not get outdated names or attributes from the kernel's cache.
        self.cache.until_cache_is_current().await?;
        let open_files = self.context.open_files.all();
        // For each open file, look up the version that it shows and the tree's present entry.
        let opened_versions: Vec<_> =
            open_files.iter().map(|open| open.draft.lock().state.entry.version).collect();
        let newest_entries: Vec<_> = self.context.tree.read(|tables| {
            open_files
                .iter()
                .map(|open| tables.entries().get_unless_removed(open.instance.file))
                .collect()
        })?;
        for ((open, opened_version), newest_entry) in
            open_files.iter().zip(opened_versions).zip(newest_entries)
        {
            // The file through which the lock was requested must be refreshed, or the request fails.
            let has_locking_handle = holder
                .handle
                .is_some_and(|handle| open.draft.lock().state.handles.contains_key(&handle));
            if has_locking_handle && open.instance.file == locker.file {
                self.publisher.refresh(open.instance).await?;
                continue;
            }
            // Any other file is refreshed if the tree has a newer version, or the kernel may have old pages of it.
            let is_outdated = newest_entry.is_some_and(|entry| entry.version > opened_version)
                || open.cache.lock().is_behind();
            if is_outdated && is_opened_for(open, &holder, |_any_opener| true) {
                // A refresh fails if the file's draft cannot be published. The program learns of that from its calls
                // on that file, so the lock request need not fail.
                let _ = self.publisher.refresh(open.instance).await;
            }
        }
        Ok(())
    }

    /// Makes the kernel write the dirty pages of shared mappings into the drafts. It does so for the locked files, and
    /// for the files that their holders have open.
    pub(super) async fn write_back_mappings(&self, locks: &[(Locker, Holder)]) -> Result<()> {
        for open in self.context.open_files.all() {
            let concerns_file = |(locker, holder): &(Locker, Holder)| {
                locker.file == open.instance.file
                    || is_opened_for(&open, holder, |opener| opener.is_read_write)
            };
            let may_be_mapped = open.draft.lock().state.may_be_mapped();
            if may_be_mapped && locks.iter().any(concerns_file) {
                // The kernel writes dirty pages back before it drops them.
                self.context.notifier.drop_cache(&open).await?;
            }
        }
        Ok(())
    }

    /// Publishes the drafts of the locked files, and all other drafts that were written under these locks. Each draft
    /// lists those in `edits.lock_owners`. `thread` is the id of the thread whose system call waits for this.
    pub(super) async fn publish_drafts(
        &self,
        locks: &[(Locker, Holder)],
        thread: u32,
    ) -> Result<()> {
        let mut files = self.context.open_files.all();
        files.retain(|open| {
            let state = &open.draft.lock().state;
            locks.iter().any(|(locker, _)| {
                locker.file == open.instance.file || state.edits.lock_owners.contains(locker)
            })
        });
        join_all(files.iter().map(|open| self.publisher.publish(open, Cause::Call(thread))))
            .await
            .into_iter()
            .collect()
    }

    pub(super) async fn write_back_and_publish(
        &self,
        locks: &[(Locker, Holder)],
        thread: u32,
    ) -> Result<()> {
        self.write_back_mappings(locks).await?;
        self.publish_drafts(locks, thread).await
    }
}

/// Whether the file was opened by the holder, by an ancestor from which the holder may have inherited the descriptor,
/// or by a process that works under the lock ([`Holder::covers`]), such as a descendant. It considers only the opening
/// processes that pass `filter`. A [`Lineage`] is a process with its ancestors.
fn is_opened_for(open: &Arc<OpenFile>, holder: &Holder, filter: impl Fn(&Opener) -> bool) -> bool {
    let mut pids: Vec<u32> = open
        .draft
        .lock()
        .state
        .handle_details
        .openers
        .values()
        .filter(|opener| filter(opener))
        .map(|opener| opener.pid)
        .collect();
    if pids.is_empty() {
        return false;
    }
    if pids.contains(&holder.pid) {
        return true;
    }
    pids.dedup();
    let holders_ancestors = Lineage::for_thread(holder.pid);
    pids.into_iter()
        .any(|pid| holders_ancestors.contains(pid) || holder.covers(&Lineage::for_thread(pid)))
}
