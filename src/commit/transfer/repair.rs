//! Finds pages that the disk has corrupted, and repairs them with another node's copy.
//!
//! The store keeps a checksum of each page. A corrupt page is found by a *scrub*, the periodic reading of a whole database, or
//! by a program's read, which puts it into the queue [`CorruptPages`]. The node then asks the other nodes for that page.
//! [`PageRepair`] has the steps of both sides.
//!
//! An *incarnation* identifies one life of a database's name, so that no page of a deleted namesake is used. A *lost* database
//! is being fetched as a whole, and takes no part in this.

use std::time::Duration;

use crate::catalog::Catalog;
use crate::counters::count;
use crate::retry::retry_while_busy;
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_store::{Scrubbed, StoreError};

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

    /// Reads all pages of a database, and lists the corrupt ones. `pause` is called in between, to limit the load. Returns
    /// `None` if there is no such database, or it is being fetched. It blocks the thread.
    ///
    /// # Errors
    /// The disk fails, or writers block the scrub until the timeout.
    pub fn scrub(
        self,
        name: &DatabaseName,
        pause: &dyn Fn(),
    ) -> Result<Option<(Incarnation, Scrubbed)>, StoreError> {
        let Some(database) = self.catalog.find(name).filter(|database| !database.state().is_lost())
        else {
            return Ok(None);
        };
        let Some(incarnation) = database.state().incarnation() else { return Ok(None) };
        let scrubbed = retry_while_busy(BUSY_TIMEOUT, || database.store().scrubber().scrub(pause))?;
        for _ in &scrubbed.rotten {
            count(&self.catalog.shared().counters.rotten);
        }
        Ok(Some((incarnation, scrubbed)))
    }

    /// Reads a page for a node whose own copy is corrupt. It blocks the thread.
    ///
    /// # Errors
    /// This node has no intact copy of that page in that incarnation.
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
        let page = retry_while_busy(BUSY_TIMEOUT, || database.store().scrubber().sound_page(pgno))?;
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
        // The database file cannot be changed while the WAL has commits that the log has not accepted yet.
        let _no_tail = database.without_tail();
        let mended = retry_while_busy(BUSY_TIMEOUT, || {
            database.store().scrubber().repair_page(pgno, bytes)
        })?;
        if mended {
            count(&self.catalog.shared().counters.mended);
        }
        Ok(mended)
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
        assert!(scrubbed.rotten.is_empty());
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
