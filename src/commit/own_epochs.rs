//! The epochs in which this node is the sole writer of an application's directory.
//!
//! Rule 87: in such a directory the kernel may cache all names, and their absence, without any record of them. So when
//! such an epoch ends, the tree shows no later change until those caches have run out. The other databases wait for the
//! tree (Rule 73).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::database::Shared;
use litefs_py_base::applications::ApplicationState;
use litefs_py_logic::cluster::applications::{Application, Applications};

/// It is long enough for one request to a web application, and a writer on another node can still wait for its end.
pub const SOLE_WRITER_CACHE_TIME: Duration = Duration::from_millis(100);

/// The kernel counts in ticks of up to 10 ms, rounds up, and begins when it has processed the answer
/// (`fuse_time_to_jiffies`).
pub const KERNEL_DELAY: Duration = Duration::from_millis(25);

/// After this time, the kernel has forgotten what it was allowed to cache for the sole writer.
pub const SOLE_WRITER_CACHE_EXPIRY: Duration = SOLE_WRITER_CACHE_TIME.saturating_add(KERNEL_DELAY);

impl Shared {
    /// An application runs only after its node has shown all that others wrote, so it reads no old data (Rule 56).
    fn epoch_here(&self, application: &Application) -> Option<u64> {
        let grant = application.grant.filter(|grant| grant.node == self.group.me())?;
        (application.state() == ApplicationState::Running).then_some(grant.epoch)
    }

    /// The epoch in which only this node writes at this path, so that it has the newest version of each file there. If
    /// it has lost the grant without knowing that, the log refuses what it writes (Rule 55).
    pub(crate) fn own_epoch(&self, path: &[u8]) -> Option<u64> {
        self.epoch_here(self.applications.borrow().owner_of(path)?.1)
    }

    /// Takes the applications of the log, before any database shows a later entry.
    pub(crate) fn set_applications(&self, new: &Arc<Applications>) {
        let epochs = |all: &Applications| -> BTreeSet<u64> {
            all.all().filter_map(|(_, application)| self.epoch_here(application)).collect()
        };
        let old = self.applications.send_replace(Arc::clone(new));
        // A grant decides whether this node shows the records that only it has.
        self.batches.note_change();
        self.pending.forget_ended();
        if !epochs(&old).is_subset(&epochs(new)) {
            self.outlast_kernel_cache();
        }
    }

    /// Holds back the tree's next changes, because this node has just stopped being the sole writer of something.
    pub(crate) fn outlast_kernel_cache(&self) {
        *self.cached_until.lock() = Some(Instant::now() + SOLE_WRITER_CACHE_EXPIRY);
    }

    /// For how much longer the kernel may have names that other nodes can change now.
    pub(crate) fn cache_time_left(&self) -> Option<Duration> {
        self.cached_until.lock().and_then(|until| until.checked_duration_since(Instant::now()))
    }
}
