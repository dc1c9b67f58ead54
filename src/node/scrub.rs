//! Finds database pages that the disk has damaged, and replaces them with the copies that other nodes have.
//!
//! The node knows the checksum of every page. A *scrub* reads a whole database and compares, which happens on a
//! schedule. An application's own reads find damaged pages too, and so does `litefs-py check`. A page is requested
//! together with its database's *incarnation*, which tells that database from an earlier one of the same name.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::parts::NodeContext;
use litefs_py_base::engine::Copy;
use litefs_py_base::{DatabaseName, Incarnation};
use litefs_py_mesh::{Call, HandlerError, calls};

/// The pause after each MiB of a scheduled scrub. It limits the scrub to about 200 MB/s on the fastest disk, and leaves
/// time for other programs.
const PAUSE_PER_MIB: Duration = Duration::from_millis(5);
/// The delay of the first scrub, which leaves the disk to applications after a start.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
/// How long another node may take to send a page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(12);

calls! {
    /// Asks a node to check its copy of this database, within this many milliseconds.
    pub CheckCall = 66: Postcard<(DatabaseName, u64)> => Json<Copy>;
    /// Asks a node for a page that is damaged on the caller.
    pub PageCall = 72: Json<PageRequest> => Raw<Vec<u8>>;
}

/// Identifies the page that a node asks for.
#[derive(Debug, Serialize, Deserialize)]
pub struct PageRequest {
    name: DatabaseName,
    incarnation: Incarnation,
    pgno: u32,
}

/// Why a damaged page could not be repaired.
#[derive(Debug, thiserror::Error)]
enum RepairError {
    #[error("there is no other node")]
    NoOtherNode,
    /// No other node had the page. This has the reason for each of them.
    #[error("{}", .0.join("; "))]
    NoCopy(Vec<String>),

    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Scrubs and repairs this node's databases, and provides pages to other nodes.
#[derive(Clone)]
pub struct Scrubber {
    context: Arc<NodeContext>,
    /// The damaged pages that could not be repaired, each with its database.
    unrepaired: Arc<Mutex<BTreeSet<(DatabaseName, u32)>>>,
}

impl Scrubber {
    pub fn new(context: &Arc<NodeContext>) -> Self {
        Self { context: Arc::clone(context), unrepaired: Arc::default() }
    }

    /// A database that still has a damaged page.
    pub fn damaged_database(&self) -> Option<DatabaseName> {
        let pages = self.unrepaired.lock().clone();
        pages
            .into_iter()
            .map(|(name, _)| name)
            .find(|name| self.context.databases.find(name).is_some())
    }

    /// Reads all databases at every `interval`; never, if that is 0. Runs until the node stops.
    pub async fn scrub_on_schedule(self, interval: Duration) {
        if interval.is_zero() {
            return;
        }
        loop {
            tokio::time::sleep(interval).await;
            for database in self.context.databases.all() {
                self.scrub(database.name.clone(), PAUSE_PER_MIB).await;
            }
        }
    }

    /// Scrubs some databases once, soon after the start. Normally a start reads all pages to compute their checksums.
    /// These databases loaded their checksums from a file instead, so their pages have not been read yet.
    pub async fn scrub_unread(self) {
        tokio::time::sleep(FIRST_PAUSE).await;
        for database in self.context.databases.all() {
            if database.store().history().has_checksums_from_file() {
                self.scrub(database.name.clone(), PAUSE_PER_MIB).await;
            }
        }
    }

    /// Reads one database with a `pause` after each MiB, and replaces its damaged pages.
    async fn scrub(&self, name: DatabaseName, pause: Duration) {
        let databases = Arc::clone(&self.context.databases);
        let moved_name = name.clone();
        let work =
            move || databases.page_repair().scrub(&moved_name, &|| std::thread::sleep(pause));
        let result = match tokio::task::spawn_blocking(work).await {
            Ok(result) => result,
            Err(error) => {
                return tracing::error!(database = %name, %error, "reading the database failed");
            }
        };
        let (incarnation, scrubbed) = match result {
            Ok(Some(scrubbed)) => scrubbed,
            Ok(None) => return,
            Err(error) => {
                return tracing::warn!(database = %name, %error, "cannot read the whole database");
            }
        };
        // Forget the unrepaired pages of this database that are no longer damaged.
        self.unrepaired
            .lock()
            .retain(|(database, pgno)| *database != name || scrubbed.corrupt_pages.contains(pgno));
        if scrubbed.corrupt_pages.is_empty() {
            return tracing::debug!(database = %name, pages = scrubbed.pages, "the scrub found no damaged page");
        }
        tracing::error!(
            database = %name, pages = ?scrubbed.corrupt_pages, position = %scrubbed.position,
            "pages are not what was written: the disk changed them; asking the other nodes"
        );
        for pgno in scrubbed.corrupt_pages {
            self.repair_and_log(&name, incarnation, pgno).await;
        }
    }

    /// Replaces the damaged pages that applications' reads find. Runs until the node stops.
    pub async fn repair_on_reads(self) {
        let corrupt_pages = &self.context.databases.shared().corrupt_pages;
        loop {
            let page = corrupt_pages.next().await;
            let (name, incarnation, pgno) = &page;
            let repaired = self.repair_and_log(name, *incarnation, *pgno).await;
            corrupt_pages.done(&page, repaired);
        }
    }

    /// Returns whether the page was repaired. One that was not is remembered, and shows as a problem of the node.
    async fn repair_and_log(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        pgno: u32,
    ) -> bool {
        let repaired = self.repair(name, incarnation, pgno).await;
        match &repaired {
            Ok(from) => tracing::warn!(database = %name, pgno, from, "a damaged page was repaired"),
            Err(why) => tracing::error!(
                database = %name, pgno, why = why.to_string(),
                "a damaged page could not be repaired; restart the node, so that it fetches the database again"
            ),
        }
        if repaired.is_ok() {
            self.unrepaired.lock().remove(&(name.clone(), pgno));
        } else {
            self.unrepaired.lock().insert((name.clone(), pgno));
        }
        repaired.is_ok()
    }

    /// Asks one node after the other for the page, and returns the name of the one whose copy was used.
    async fn repair(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        pgno: u32,
    ) -> Result<String, RepairError> {
        let known = self.context.peers.member_list();
        let mut failures = Vec::new();
        for node in self.context.peers.others() {
            let wanted = PageRequest { name: name.clone(), incarnation, pgno };
            let page = match PageCall::call(&self.context.peers, node, &wanted, PAGE_TIMEOUT).await
            {
                Ok(page) => page,
                Err(error) => {
                    failures.push(error.to_string());
                    continue;
                }
            };
            let databases = Arc::clone(&self.context.databases);
            let name = name.clone();
            let replaced = tokio::task::spawn_blocking(move || {
                databases.page_repair().repair_page(&name, pgno, &page)
            })
            .await;
            match replaced? {
                Ok(true) => return Ok(known.name_of(node)),
                // The other node's page does not have the checksum that this node expects.
                Ok(false) => {
                    failures.push(format!(
                        "{}: its page is not of the same version",
                        known.name_of(node)
                    ));
                }
                Err(error) => failures.push(error.to_string()),
            }
        }
        Err(if failures.is_empty() {
            RepairError::NoOtherNode
        } else {
            RepairError::NoCopy(failures)
        })
    }

    /// Reads this node's copy of a database. Damaged pages are repaired right afterwards, so that the next check
    /// passes.
    pub async fn check_copy(&self, name: DatabaseName, timeout: Duration) -> Copy {
        let databases = Arc::clone(&self.context.databases);
        let read = name.clone();
        let read = tokio::task::spawn_blocking(move || databases.verify_copy(&read, timeout)).await;
        let copy = read.unwrap_or_else(|error| Copy::Unread { why: error.to_string() });
        if matches!(copy, Copy::Damaged { .. }) {
            let this = self.clone();
            self.context.tasks.spawn(async move { this.scrub(name, Duration::ZERO).await });
        }
        copy
    }

    /// Reads a page for a node whose own copy is damaged.
    pub async fn read_page(&self, wanted: PageRequest) -> Result<Vec<u8>, HandlerError> {
        let databases = Arc::clone(&self.context.databases);
        let read =
            move || databases.page_repair().page_for(&wanted.name, wanted.incarnation, wanted.pgno);
        let page = tokio::task::spawn_blocking(read).await.map_err(HandlerError::failed)?;
        page.map_err(|error| error.to_string()).map_err(HandlerError::failed)
    }
}
