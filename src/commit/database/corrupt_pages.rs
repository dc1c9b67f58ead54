//! The queue of pages that reads have found corrupt. The node takes pages from it and repairs them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use litefs_py_base::{DatabaseName, Incarnation};

/// How long after a failed repair the other nodes are asked for the page again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A page number in one incarnation of a database.
pub type CorruptPage = (DatabaseName, Incarnation, u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    Queued,
    Running,
    /// No node had the right bytes at this time.
    Failed(Instant),
}

#[derive(Default)]
pub struct CorruptPages {
    pages: Mutex<BTreeMap<CorruptPage, Repair>>,
    found: Notify,
}

impl CorruptPages {
    /// Queues a page. Returns whether it was unknown so far, and whether a repair is queued or running.
    pub fn add(&self, page: CorruptPage) -> (bool, bool) {
        let mut pages = self.pages.lock();
        let known = pages.get(&page).copied();
        match known {
            Some(Repair::Failed(at)) if at.elapsed() < RETRY_DELAY => return (false, false),
            Some(Repair::Queued | Repair::Running) => return (false, true),
            Some(Repair::Failed(_)) | None => {}
        }
        pages.insert(page, Repair::Queued);
        self.found.notify_one();
        (known.is_none(), true)
    }

    /// Waits for a queued page. The caller reports the result with [`CorruptPages::done`].
    pub async fn next(&self) -> CorruptPage {
        loop {
            let waiting = {
                let mut pages = self.pages.lock();
                let waiting = pages.iter_mut().find(|(_, repair)| **repair == Repair::Queued);
                waiting.map(|(page, repair)| {
                    *repair = Repair::Running;
                    page.clone()
                })
            };
            match waiting {
                Some(page) => return page,
                None => self.found.notified().await,
            }
        }
    }

    /// Records whether the repair succeeded.
    pub fn done(&self, page: &CorruptPage, repaired: bool) {
        let mut pages = self.pages.lock();
        if repaired {
            pages.remove(page);
        } else if let Some(repair) = pages.get_mut(page) {
            *repair = Repair::Failed(Instant::now());
        }
    }
}
