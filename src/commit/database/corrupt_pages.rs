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

/// How far the repair of one page is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Repair {
    Queued,
    Running,
    /// No node had the right bytes at this time.
    Failed(Instant),
}

/// The queue of pages that reads have found corrupt. The node takes pages from it and repairs them.
#[derive(Default)]
pub struct CorruptPages {
    pages: Mutex<BTreeMap<CorruptPage, Repair>>,
    found: Notify,
}

/// The result of [`CorruptPages::add`].
pub struct Reported {
    /// The page was not known to be corrupt before.
    pub is_new: bool,
    /// A repair is queued or running. It is false for a while after one has failed.
    pub is_repairing: bool,
}

impl CorruptPages {
    /// Queues a page, unless it is queued already or its repair has failed recently.
    pub fn add(&self, page: CorruptPage) -> Reported {
        let mut pages = self.pages.lock();
        let known = pages.get(&page).copied();
        match known {
            Some(Repair::Failed(at)) if at.elapsed() < RETRY_DELAY => {
                return Reported { is_new: false, is_repairing: false };
            }
            Some(Repair::Queued | Repair::Running) => {
                return Reported { is_new: false, is_repairing: true };
            }
            Some(Repair::Failed(_)) | None => {}
        }
        pages.insert(page, Repair::Queued);
        self.found.notify_one();
        Reported { is_new: known.is_none(), is_repairing: true }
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
