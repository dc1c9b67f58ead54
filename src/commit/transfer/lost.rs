//! The second half of Rule 13: a database whose files do not match the log is set aside, and fetched from another node.
//!
//! Until it has arrived, opening it fails with EIO, because it must not be mistaken for an empty database. The cluster
//! goes on writing to it meanwhile, and this node queues those entries. The copy arrives as of some entry, and the
//! later entries are applied to it before the first open.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::database::Database;
use crate::databases::AllDatabases;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId};
use litefs_py_logic::cluster;
use litefs_py_raft::{IncomingDatabase, SnapshotDatabase};
use litefs_py_store::StoreError;

/// The delay between two rounds of asking the other nodes.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The first warning comes after this many failed rounds, because a node may start before its peers.
const WARN_AFTER_ROUNDS: u32 = 5;
const WARN_EVERY_ROUNDS: u32 = 60;
/// A database may be ahead of this node's own log, which follows soon.
const LOG_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node that is asked for a database waits to reach the requested entry. It is shorter than the asking
/// node's timeout.
pub(crate) const SHOW_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a lost database was not fetched.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("the database was deleted meanwhile")]
    Deleted,
    #[error(transparent)]
    Transfer(Box<dyn std::error::Error + Send + Sync>),
    #[error("this node's log does not reach entry {index}")]
    LogBehind { index: u64 },
    #[error(transparent)]
    Install(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    /// The reason for each node that was asked.
    #[error("{}", .0.join("; "))]
    AllNodes(Vec<String>),
}

impl AllDatabases {
    /// Compares the files with the state on which the log is replayed. A database that is missing or older than that
    /// state is lost, because no entry can bring it back.
    pub(crate) fn replay_begins(&self, state: &cluster::State) -> Result<(), StoreError> {
        for (name, at) in state.databases() {
            // nothing-discarded: an interrupted snapshot may have set the database aside.
            let found = match self.find(name) {
                None => self.take_back(name, at.incarnation)?,
                found => found,
            };
            // A later incarnation is complete, because all its entries are still in the log.
            let whole = found.as_ref().is_some_and(|found| {
                found.incarnation() >= Some(at.incarnation)
                    && found.store().applied().index >= at.index
            });
            if whole {
                self.knows(name, at.index);
                continue;
            }
            // The log may still delete it. So only `begin_to_serve` reports which databases are lost.
            if let Some(found) = found {
                tracing::error!(database = %name, "the database's files are damaged, or older than the log expects");
                self.put_aside(&found, "its files were of another time than the log")?;
            }
            self.knows(name, at.index);
            self.lose(name, at.incarnation, u64::from(at.pages) * u64::from(at.page_size))?;
        }
        self.passed(state.applied());
        Ok(())
    }

    fn take_back(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
    ) -> Result<Option<Arc<Database>>, StoreError> {
        let Some(store) = self.store().take_back(name, incarnation)? else { return Ok(None) };
        let visible = store.applied().index;
        tracing::info!(database = %name, "the database was restored from aside/, because the snapshot that was to replace it was interrupted");
        let database = self.new_database(store, name.clone(), Some(incarnation), visible);
        self.adopt(Arc::clone(&database));
        Ok(Some(database))
    }

    /// Sets the files aside, and replaces them with a lost database that nobody can open.
    pub(crate) fn replace_damaged(
        &self,
        database: &Arc<Database>,
        why: &str,
    ) -> Result<(), StoreError> {
        let store = database.store();
        let bytes = u64::from(store.pages()) * u64::from(store.page_size());
        let incarnation = database.incarnation().or(store.incarnation()).unwrap_or_default();
        // This comes first, so that an entry that arrives meanwhile finds the lost database instead of creating a new
        // one.
        self.lose(&database.name, incarnation, bytes)?;
        database.delete();
        self.tell_of_lost(&database.name, "its files are not what the log says");
        self.keep_aside(database, why)
    }

    fn lose(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        bytes: u64,
    ) -> Result<(), StoreError> {
        let slot = self.store().create_slot(name)?;
        let database = self.new_database(slot, name.clone(), Some(incarnation), 0);
        database.state.lock().gate.lose(bytes);
        self.adopt(database);
        Ok(())
    }

    pub(crate) fn tell_of_lost(&self, name: &DatabaseName, why: &str) {
        let others = self.shared().group.others().len();
        if others == 0 {
            tracing::error!(
                database = %name, why,
                "the database cannot be opened, and there is no other node to fetch it from. Repair a copy of what \
                 was set aside, or take a backup; remove the database in the mount, and bring it \
                 back with .restore"
            );
        } else {
            tracing::error!(database = %name, why, "the database cannot be opened until it is fetched again from another node");
        }
    }

    /// The databases that this node has to fetch.
    pub fn lost(&self) -> Vec<Arc<Database>> {
        self.all().into_iter().filter(|database| database.is_lost()).collect()
    }

    /// Fetches lost databases until none is left (converges). A single node has nobody to ask, and returns at once.
    pub async fn fetch_lost(self: Arc<Self>) {
        let mut rounds = 0_u32;
        while !self.shared().group.others().is_empty() {
            let lost = self.lost();
            if lost.is_empty() {
                return;
            }
            rounds = rounds.saturating_add(1);
            for database in lost {
                match self.fetch_from_any(&database).await {
                    Ok(from) => {
                        tracing::info!(database = %database.name, from = from.0, "fetched again");
                    }
                    Err(why)
                        if rounds == WARN_AFTER_ROUNDS
                            || rounds.is_multiple_of(WARN_EVERY_ROUNDS) =>
                    {
                        tracing::warn!(
                            database = %database.name, why = why.to_string(),
                            "the database is still not fetched, and applications cannot open it; retrying"
                        );
                    }
                    Err(why) => {
                        tracing::debug!(database = %database.name, why = why.to_string(), "not fetched yet");
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Asks the leader first, and then the other nodes.
    async fn fetch_from_any(
        self: &Arc<Self>,
        database: &Arc<Database>,
    ) -> Result<NodeId, FetchError> {
        let group = &self.shared().group;
        let leader = group.leadership().borrow().leader;
        let mut others = group.others();
        others.sort_by_key(|other| Some(*other) != leader);
        let mut whys = Vec::new();
        for from in others {
            match self.fetch(database, from).await {
                Ok(()) => return Ok(from),
                Err(why) => whys.push(why.to_string()),
            }
        }
        Err(FetchError::AllNodes(whys))
    }

    async fn fetch(
        self: &Arc<Self>,
        database: &Arc<Database>,
        from: NodeId,
    ) -> Result<(), FetchError> {
        let name = database.name.clone();
        let incarnation = database.begin_fetch().ok_or(FetchError::Deleted)?;
        // This is read after the queue was emptied, so that the copy covers every entry that was in it.
        let at_least = self.last_index(&name);
        let group = &self.shared().group;
        let incoming = group.fetch_database(from, name, incarnation, at_least).await;
        let incoming = incoming.map_err(|error| FetchError::Transfer(error.into()))?;
        // Rule 10: only what this node's own log has flushed is put into its files.
        let index = incoming.index;
        let mut applied = self.applied();
        let reached = applied.wait_for(|entry| entry.index >= index);
        match timeout(LOG_TIMEOUT, reached).await {
            Ok(Ok(entry)) => drop(entry),
            _ => return Err(FetchError::LogBehind { index }),
        }
        // Rule 73.
        if let Some(tree) = self.find(&DatabaseName::of_tree()) {
            tree.until_shown(index).await;
        }
        let all = Arc::clone(self);
        let database = Arc::clone(database);
        let work = move || all.put_in_place(&database, incoming);
        Ok(tokio::task::spawn_blocking(work).await??)
    }

    fn put_in_place(&self, database: &Arc<Database>, incoming: IncomingDatabase) -> io::Result<()> {
        let term = self.applied().borrow().term;
        let entry = EntryId { term, index: incoming.index };
        let gone = || io::Error::other("deleted meanwhile");
        let held = database.hold_to_apply(incoming.incarnation, None, &|| true).ok_or_else(gone)?;
        self.install_one(database, held, incoming, term).map_err(io::Error::other)?;
        database.make_durable(entry).map_err(io::Error::other)
    }

    /// Reads a database for a node that has lost its own copy.
    pub(crate) fn database_for(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<SnapshotDatabase> {
        let refused = |why: &str| io::Error::other(format!("{name} {why}"));
        let database = self.find(name).ok_or_else(|| refused("is not served by this node"))?;
        super::snapshots::wait_until(
            &database,
            SHOW_TIMEOUT,
            "to show the requested entry",
            || self.shared().applied.borrow().index >= at_least && database.shows(at_least),
        )?;
        let mut found = self.snapshot_of(name, &database)?;
        if found.incarnation != incarnation {
            return Err(refused("has another incarnation on this node"));
        }
        // No other entry up to `at_least` changed this database. A node that got it in a Raft snapshot knows it by the
        // snapshot's index, not by that of its last transaction.
        found.index = found.index.max(at_least);
        Ok(found)
    }
}
