//! Finds pages that the disk has corrupted, and repairs them with another node's copy.
//!
//! The store keeps a checksum of each page. A corrupt page is found by a *scrub*, the periodic reading of a whole
//! database, or by a program's read, which puts it into the queue [`CorruptPages`]. The node then asks the other nodes
//! for that page. [`PageRepair`] has the steps of both sides.
//!
//! An *incarnation* identifies one life of a database's name, so that no page of a deleted namesake is used. A *lost*
//! database is being fetched as a whole, and takes no part in this.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::catalog::Catalog;
use crate::counters::count;
use crate::retry::retry_while_busy;
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_store::{ScrubFindings, StoreError};

/// How long writers may block an operation.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Why this node cannot supply a page for another node's repair.
#[derive(Debug, thiserror::Error)]
pub enum PageError {
    #[error("this node does not have {0}")]
    Missing(DatabaseName),
    #[error("this node has another incarnation of {0}")]
    OtherIncarnation(DatabaseName),
    #[error("page {pgno} of {name} is damaged or missing on this node too")]
    Corrupt { name: DatabaseName, pgno: u32 },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Both sides of a repair: the node with the corrupt page, and the node that has a sound one.
#[derive(Clone, Copy)]
pub struct PageRepair<'a> {
    catalog: &'a Catalog,
}

impl<'a> PageRepair<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Reads all pages of a database, and lists the corrupt ones. `pause` is called in between, to limit the load.
    /// Returns `None` if there is no such database, or it is being fetched. It blocks the thread.
    ///
    /// # Errors
    /// The disk fails, or writers block the scrub until the timeout.
    pub fn scrub(
        self,
        name: &DatabaseName,
        pause: &dyn Fn(),
    ) -> Result<Option<(Incarnation, ScrubFindings)>, StoreError> {
        let Some(database) = self.catalog.find(name).filter(|database| !database.state().is_lost())
        else {
            return Ok(None);
        };
        let Some(incarnation) = database.state().incarnation() else { return Ok(None) };
        let scrubbed = retry_while_busy(BUSY_TIMEOUT, || database.store().scrubber().scrub(pause))?;
        for _ in &scrubbed.corrupt_pages {
            count(&self.catalog.shared().counters.corrupt_pages);
        }
        Ok(Some((incarnation, scrubbed)))
    }

    /// Reads a page for a node whose own copy is corrupt. It blocks the thread.
    ///
    /// # Errors
    /// This node has no intact copy of that page in that incarnation, the disk fails, or writers block the read until
    /// the timeout.
    pub fn page_for(
        self,
        name: &DatabaseName,
        incarnation: Incarnation,
        pgno: u32,
    ) -> Result<Vec<u8>, PageError> {
        let database = self.catalog.find(name).filter(|database| !database.state().is_lost());
        let database = database.ok_or_else(|| PageError::Missing(name.clone()))?;
        if database.state().incarnation() != Some(incarnation) {
            return Err(PageError::OtherIncarnation(name.clone()));
        }
        let page =
            retry_while_busy(BUSY_TIMEOUT, || database.store().scrubber().read_intact_page(pgno))?;
        page.ok_or_else(|| PageError::Corrupt { name: name.clone(), pgno })
    }

    /// Replaces a corrupt page if `bytes` match its checksum, and returns whether it did. It blocks the thread.
    ///
    /// # Errors
    /// The disk fails, or writers block the repair until the timeout.
    pub fn repair_page(
        self,
        name: &DatabaseName,
        pgno: u32,
        bytes: &[u8],
    ) -> Result<bool, StoreError> {
        let Some(database) = self.catalog.find(name) else { return Ok(false) };
        // The database file cannot be changed while the WAL ends in commits that the Raft log has not accepted yet (its
        // "tail"). This waits a while for those to be decided, and allows no new ones until the guard is dropped.
        let _no_tail = database.try_drain_tail();
        let mended = retry_while_busy(BUSY_TIMEOUT, || {
            database.store().scrubber().repair_page(pgno, bytes)
        })?;
        if mended {
            count(&self.catalog.shared().counters.repaired_pages);
        }
        Ok(mended)
    }
}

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
    /// Wakes [`CorruptPages::next`] when a page is queued.
    page_queued: Notify,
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
        self.page_queued.notify_one();
        Reported { is_new: known.is_none(), is_repairing: true }
    }

    /// Waits for a queued page, and marks its repair as running. The caller reports the result with
    /// [`CorruptPages::done`].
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
                None => self.page_queued.notified().await,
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestNode, name};

    #[test]
    fn a_page_is_supplied_only_from_the_same_incarnation() {
        let (node, database) = TestNode::with_database();
        let repair = node.databases.page_repair();
        let (incarnation, scrubbed) = repair.scrub(&database.name, &|| ()).unwrap().unwrap();
        assert!(scrubbed.corrupt_pages.is_empty());
        let page = repair.page_for(&database.name, incarnation, 2).unwrap();
        assert_eq!(page, node.bytes_of(&database.name)[4096..]);
        let other = repair.page_for(&database.name, Incarnation(99), 2);
        assert!(matches!(other, Err(PageError::OtherIncarnation(_))));
        assert!(matches!(
            repair.page_for(&name("no.db"), incarnation, 2),
            Err(PageError::Missing(_))
        ));
    }
}
