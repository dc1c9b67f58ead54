//! Gets rid of the names and attributes that the kernel has cached, when another node changes them.
//!
//! Names and attributes are entries of the *tree*, the replicated SQLite database of all ordinary files. `answers`
//! lists those that the kernel may still use, each with the tree's revision at which it was read.
//!
//! # Rules
//!
//! - **Changes are announced.** A node announces a change of the tree to the others before its caller is answered, and
//!   their reads of that name wait for it. Otherwise a file could be closed on one node, and the next request would
//!   find its old size on another.
//! - **Cached names expire, and are never invalidated.** Invalidating a name needs the lock of its directory, and would
//!   deadlock with a local `create`, which holds that lock while it waits for the tree. So announcements, new file
//!   locks and barriers (waits for all earlier commits) each last until the outdated names have expired. Otherwise a
//!   renamed file could still have its old name after a barrier.

use std::time::Instant;

use super::KernelCache;
use super::answers::is_name_outdated;
use crate::error::Result;
use crate::tables::{Entry, FileId, Subject};

impl KernelCache {
    /// Handles another node's announcement that it is about to change the [`Subject`]s with these keys.
    ///
    /// It invalidates their cached attributes, and returns the time at which the last of the old names expires. The
    /// other node waits until then before it answers its caller. `None` means that there is nothing to wait for.
    pub(crate) fn revoke_cached(&self, keys: &[u64]) -> Option<Instant> {
        // `answers` has only the last answer for each inode, and the kernel may still have the name of an earlier one.
        let mut until = self.answers.replaced_names_until();
        for key in keys {
            let subject = Subject::from_key(*key);
            for (instance, cached) in self.answers.for_file(subject.entry_id()) {
                self.context.notifier.drop_attributes(instance);
                // If only a directory's listing changes, its own name stays valid.
                if matches!(subject, Subject::Entry(_)) {
                    // `None` is less than any time, so this keeps the latest expiry.
                    until = until.max(cached.name_until);
                }
            }
        }
        until.filter(|until| *until > Instant::now())
    }

    /// Waits until the kernel shows nothing older than the tree that this node has now, so that a read after a barrier
    /// is not stale. It compares all cached entries with the tree, because this node may have missed announcements.
    pub async fn until_cache_is_current(&self) -> Result<()> {
        let cached = self.answers.not_read_at(self.context.tree.revision());
        let mut until = self.answers.replaced_names_until();
        if !cached.is_empty() {
            let newest: Vec<Option<Entry>> = self.context.tree.read(|tables| {
                cached.iter().map(|(instance, _)| tables.entries().get(instance.file)).collect()
            })?;
            // Invalidate the attributes that have changed, and find out when the last outdated name expires.
            for ((instance, cached), newest) in cached.into_iter().zip(newest) {
                if newest.as_ref() != Some(&cached.entry) {
                    self.context.notifier.drop_attributes(instance);
                }
                if newest.is_none_or(|newest| is_name_outdated(&cached.entry, &newest)) {
                    until = until.max(cached.name_until);
                }
            }
        }
        if let Some(left) = until.and_then(|until| until.checked_duration_since(Instant::now())) {
            self.context.tree.sleep(left).await;
        }
        Ok(())
    }

    /// Whether the kernel may have found the file by a name that it has cached from an older tree. An `open` then has
    /// to check that it is not about to get an outdated version. In doubt, as for a name that has just expired, it is
    /// true.
    pub fn has_older_name_cached(&self, file: FileId) -> bool {
        let cached = self.answers.for_file(file);
        cached.iter().any(|(_, cached)| {
            cached.name_until.is_some() && cached.revision != self.context.tree.revision()
        })
    }
}
