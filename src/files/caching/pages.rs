//! Decides whether the kernel may keep the cached content of a file when a program opens it.
//!
//! # Rules
//!
//! - **Cached pages belong to one version.** The kernel keeps the cached pages of an inode only while that inode stands
//!   for the same version of its file. A daemon that resumes a mount assumes that the pages of all open files are
//!   outdated. Otherwise a file could be rewritten on another node with the same size and time, and readers would get
//!   the old content forever.

use super::KernelCache;
use crate::instance::FileInstance;

impl KernelCache {
    /// Prepares the kernel's cache for an instance that is being opened. It invalidates an outdated size, and returns
    /// whether the kernel may keep its cached pages (`FOPEN_KEEP_CACHE`). Pages of another version would show old
    /// content forever.
    pub fn keeps_cache(&self, instance: FileInstance) -> bool {
        let Ok(open) = self.context.open_files.get(instance) else { return false };
        // A new version may have come since the lookup. The kernel would read it only up to the old size.
        let size = open.draft.lock().state.entry.size;
        if self.answers.for_file(instance.file).iter().any(|(_, cached)| cached.entry.size != size)
        {
            self.context.notifier.drop_attributes(instance);
        }
        open.cache.lock().may_keep_cached_pages()
    }

    /// Notes that the kernel's cached pages match the instance's content, so that later opens may keep them.
    ///
    /// Call it at a read or a release of a handle. Such a request proves that the kernel has finished the open, in
    /// which it dropped any pages that it was not allowed to keep (`fuse_open`).
    pub fn note_open_has_finished(&self, instance: FileInstance) {
        if let Ok(open) = self.context.open_files.get(instance) {
            open.cache.lock().has_no_pages_of_other_version = true;
        }
    }
}
