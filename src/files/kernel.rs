//! Tells the kernel when its cache of an open file is outdated, and makes it write back changed mappings.
//!
//! The daemon's view of an open file, its *draft*, can change without a write through this kernel: for example, when
//! another node's changes are merged into it. The mount implements [`Kernel`] with FUSE notifications, and the rest of
//! this crate calls it through the [`Notifier`].

use std::io;
use std::sync::{Arc, OnceLock};

use super::error::Result;
use super::instance::FileInstance;
use super::open::{Draft, OpenFile};
use super::pool::Pool;

/// The kernel's cache of ordinary files. Only [`Self::drop_attributes`] never waits for requests of the mount.
pub trait Kernel: Send + Sync {
    /// Makes the kernel ask for the attributes of an instance again.
    fn drop_attributes(&self, instance: FileInstance);

    /// Makes the kernel write the changed pages of an instance, and drop all its pages. `size` is the file's new size.
    fn drop_cache(&self, instance: FileInstance, size: Option<u64>);

    /// Makes the kernel start writing the changed pages of all files.
    fn write_back(&self) -> io::Result<()>;
}

/// Sends notifications to the kernel. They do nothing until a mount is attached.
pub struct Notifier {
    kernel: OnceLock<Arc<dyn Kernel>>,
    pool: Pool,
}

impl Notifier {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { kernel: OnceLock::new(), pool }
    }

    /// Connects the mount. Only the first call has an effect.
    pub fn attach(&self, kernel: Arc<dyn Kernel>) {
        let _ = self.kernel.set(kernel);
    }

    /// The threads for calls that wait for the kernel.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Makes the kernel ask for the attributes again.
    pub fn drop_attributes(&self, instance: FileInstance) {
        if let Some(kernel) = self.kernel.get() {
            kernel.drop_attributes(instance);
        }
    }

    /// Makes the kernel start writing the changed pages of all mappings.
    pub(crate) fn write_back(&self) -> io::Result<()> {
        self.kernel.get().map_or(Ok(()), |kernel| kernel.write_back())
    }

    /// Schedules an invalidation, because the draft has got bytes that did not come from the kernel. `earlier` is the
    /// draft that it has replaced.
    ///
    /// The invalidation runs on a thread that nobody waits for. It may itself wait for a request of the mount, so a
    /// FUSE worker would deadlock.
    pub(crate) fn changed_beneath_kernel(
        &self,
        open: &Arc<OpenFile>,
        draft: &Draft,
        earlier: Option<Draft>,
    ) {
        let Some(kernel) = self.kernel.get().cloned() else { return };
        let mut cache = open.cache.lock();
        cache.changes += 1;
        if draft.state.may_be_mapped() {
            cache.superseded_drafts.extend(earlier);
        }
        if !std::mem::replace(&mut cache.is_invalidation_scheduled, true) {
            let open = Arc::clone(open);
            self.pool.start(move || {
                open.cache.lock().is_invalidation_scheduled = false;
                drop_cache(&open, kernel.as_ref());
            });
        }
    }

    /// Returns when the kernel has written the changed pages of the file's mappings, and has dropped all its pages. The
    /// caller must not have the writer's lock.
    pub(crate) async fn drop_cache(&self, open: &Arc<OpenFile>) -> Result<()> {
        let Some(kernel) = self.kernel.get().cloned() else { return Ok(()) };
        let open = Arc::clone(open);
        self.pool.run(move || drop_cache(&open, kernel.as_ref())).await
    }
}

fn drop_cache(open: &OpenFile, kernel: &dyn Kernel) {
    let (changes, is_behind) = {
        let cache = open.cache.lock();
        (cache.changes, cache.is_behind())
    };
    let size = is_behind.then(|| open.draft.lock().state.entry.size);
    kernel.drop_cache(open.instance, size);
    let mut cache = open.cache.lock();
    cache.invalidated = cache.invalidated.max(changes);
    if cache.invalidated == cache.changes {
        cache.superseded_drafts.clear();
    }
}
