//! Tracks where this node is the *sole writer*, and what has to happen when that ends.
//!
//! A *grant* is the right of one node to run an application, and its number is the *epoch*. While the application runs,
//! no other node may write in its directory. So the kernel may cache all names there, and their absence, without the
//! daemon keeping track of them.
//!
//! # Rules
//! - **The kernel's cache runs out first.** When a node stops being the sole writer of a directory, or moves a name out
//!   of one, readers of its *tree* (the internal database of directories and files) see no later change until the
//!   kernel's cache of that directory has run out. The other databases wait for the tree. Without this, a paused node
//!   wakes up, lets the kernel remember that a name is missing, and then shows the row that names the file.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::database::Shared;
use litefs_py_base::applications::ApplicationState;
use litefs_py_logic::cluster::applications::{Application, Applications};

/// How long the kernel may cache names for the sole writer. It is long enough for one request to a web application, and
/// a writer on another node can still wait for its end.
pub const SOLE_WRITER_CACHE_TIME: Duration = Duration::from_millis(100);

/// How much longer than allowed the kernel may keep a name. It counts in ticks of up to 10 ms, rounds up, and begins
/// when it has processed the answer (`fuse_time_to_jiffies`).
pub const KERNEL_DELAY: Duration = Duration::from_millis(25);

/// After this time, the kernel has forgotten what it was allowed to cache for the sole writer.
pub const SOLE_WRITER_CACHE_EXPIRY: Duration = SOLE_WRITER_CACHE_TIME.saturating_add(KERNEL_DELAY);

impl Shared {
    /// The application's epoch, if it is running on this node. It runs only after this node's readers see all that
    /// others wrote, so it reads no old data.
    fn epoch_here(&self, application: &Application) -> Option<u64> {
        let grant = application.grant.filter(|grant| grant.node == self.group.own_id())?;
        (application.state() == ApplicationState::Running).then_some(grant.epoch)
    }

    /// The epoch in which only this node writes at this path, so that it has the newest version of each file there. If
    /// it has lost the grant without knowing that, the log refuses what it writes.
    pub(crate) fn sole_writer_epoch(&self, path: &[u8]) -> Option<u64> {
        self.epoch_here(self.applications.borrow().owner_of(path)?.1)
    }

    /// Updates the applications and their grants from the log. Call it before readers see a later entry.
    pub(crate) fn set_applications(&self, new: &Arc<Applications>) {
        let epochs = |all: &Applications| -> BTreeSet<u64> {
            all.all().filter_map(|(_, application)| self.epoch_here(application)).collect()
        };
        let old = self.applications.send_replace(Arc::clone(new));
        // A grant decides whether this node shows the records that only it has.
        self.committed_batches.note_change();
        self.pending.forget_ended();
        if !epochs(&old).is_subset(&epochs(new)) {
            self.delay_tree_for_kernel_cache();
        }
    }

    /// Holds back the tree's next changes, because this node has just stopped being the sole writer of something.
    pub(crate) fn delay_tree_for_kernel_cache(&self) {
        *self.name_cache_expiry.lock() = Some(Instant::now() + SOLE_WRITER_CACHE_EXPIRY);
    }

    /// For how much longer the kernel may have names that other nodes can change now.
    pub(crate) fn sole_writer_cache_time_left(&self) -> Option<Duration> {
        self.name_cache_expiry.lock().and_then(|until| until.checked_duration_since(Instant::now()))
    }
}
