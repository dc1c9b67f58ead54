//! Keeps the kernel's cache of open files in step with their drafts.

use std::sync::Arc;

use super::error::Result;
use super::open::{Draft, OpenFile};
use super::state::Files;

impl Files {
    /// The draft has bytes now that did not come from the kernel. Rule 16: the kernel is told on a thread that nobody
    /// waits for. `earlier`: the draft that it has replaced.
    pub(super) fn changed_beneath_kernel(
        &self,
        open: &Arc<OpenFile>,
        draft: &Draft,
        earlier: Option<Draft>,
    ) {
        let Some(kernel) = self.kernel.get().cloned() else { return };
        let mut cache = open.cache.lock();
        cache.changes += 1;
        cache.earlier.extend(earlier.filter(|_| draft.state.may_be_mapped()));
        if !std::mem::replace(&mut cache.is_scheduled, true) {
            let open = Arc::clone(open);
            self.kernel_pool.start(move || {
                open.cache.lock().is_scheduled = false;
                drop_cache(&open, kernel.as_ref());
            });
        }
    }

    /// Returns when the kernel has written the changed pages of the file's mappings, and has dropped all its pages. The
    /// caller must not have the writer's lock.
    pub(super) async fn drop_cache(&self, open: &Arc<OpenFile>) -> Result<()> {
        let Some(kernel) = self.kernel.get().cloned() else { return Ok(()) };
        let open = Arc::clone(open);
        self.kernel_pool.run(move || drop_cache(&open, kernel.as_ref())).await
    }
}

fn drop_cache(open: &OpenFile, kernel: &dyn super::state::Kernel) {
    let (changes, is_behind) = {
        let cache = open.cache.lock();
        (cache.changes, cache.is_behind())
    };
    let size = is_behind.then(|| open.draft.lock().state.entry.size);
    kernel.drop_cache(open.instance, size);
    let mut cache = open.cache.lock();
    cache.told = cache.told.max(changes);
    if cache.told == cache.changes {
        cache.earlier.clear();
    }
}
