//! Keeps the kernel's cache of open files in step with their drafts.

use std::io;
use std::sync::{Arc, OnceLock};

use super::error::Result;
use super::instance::Instance;
use super::open::{Draft, OpenFile};
use super::pool::Pool;

/// The kernel's cache of ordinary files. Only [`Self::drop_attributes`] never waits for requests of the mount.
pub trait Kernel: Send + Sync {
    /// Makes the kernel ask for the attributes of an instance again.
    fn drop_attributes(&self, instance: Instance);

    /// Makes the kernel write the changed pages of an instance, and drop all its pages. `size` is the file's new size.
    fn drop_cache(&self, instance: Instance, size: Option<u64>);

    /// Makes the kernel start writing the changed pages of all files.
    fn write_back(&self) -> io::Result<()>;
}

/// Tells the kernel of changes. Until a mount is attached, there is nobody to tell.
pub struct Notifier {
    kernel: OnceLock<Arc<dyn Kernel>>,
    pool: Pool,
}

impl Notifier {
    pub(crate) fn new(pool: Pool) -> Self {
        Self { kernel: OnceLock::new(), pool }
    }

    /// Only the first call counts.
    pub fn attach(&self, kernel: Arc<dyn Kernel>) {
        let _ = self.kernel.set(kernel);
    }

    /// The threads for calls that wait for the kernel.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// Makes the kernel ask for the attributes again.
    pub fn drop_attributes(&self, instance: Instance) {
        if let Some(kernel) = self.kernel.get() {
            kernel.drop_attributes(instance);
        }
    }

    /// Makes the kernel start writing the changed pages of all mappings.
    pub(crate) fn write_back(&self) -> io::Result<()> {
        self.kernel.get().map_or(Ok(()), |kernel| kernel.write_back())
    }

    /// The draft has bytes now that did not come from the kernel. Rule 16: the kernel is told on a thread that nobody
    /// waits for, because it may wait for a request of the mount. `earlier`: the draft that it has replaced.
    pub(crate) fn changed_beneath_kernel(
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
            self.pool.start(move || {
                open.cache.lock().is_scheduled = false;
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
    cache.told = cache.told.max(changes);
    if cache.told == cache.changes {
        cache.earlier.clear();
    }
}
