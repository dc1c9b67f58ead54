//! Finds the databases whose files do not match the Raft log when the node starts, and fetches them from another node.
//!
//! Such a database is *lost*. Its files are *set aside*, that is, moved away and kept for the operator, and a
//! placeholder takes its name. Opening the placeholder fails with EIO, because it must not be mistaken for an empty
//! database. The node calls [`LostDatabases`] three times:
//!
//! 1. [`LostDatabases::check_before_replay`] finds the databases that are missing, or too old for the log to update.
//! 2. After the replay, [`LostDatabases::serve_or_set_aside`] verifies the others, and opens them to applications.
//! 3. [`LostDatabases::fetch_all`] replaces each placeholder with a copy from another node.
//!
//! The cluster goes on writing to a lost database, and the placeholder queues those log entries. A fetch drops the ones
//! so far, and asks for a copy that includes them. The later ones are applied to the copy before the first open.
//!
//! `database.state()` is a database's state in memory, and `database.store()` its files on disk. Each names an
//! *incarnation*, which tells apart databases that had the same name at different times. A later one has a higher
//! number. A placeholder has an incarnation only in memory.
//!
//! # Rules
//! - **Files are checked before they are served.** After a recovery, the node compares checksums, and recomputes them
//!   if the stored ones do not match. A database that still does not match is set aside and fetched again. Without
//!   this, a node serves a damaged page, and spreads it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::diverged::{set_files_aside, withdraw_and_set_aside};
use super::snapshots::install_and_serve;
use crate::catalog::{Catalog, serve_when_ready};
use crate::database::Database;
use crate::database::installation::lock_for_install;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId};
use litefs_py_logic::cluster;
use litefs_py_raft::IncomingDatabase;
use litefs_py_store::StoreError;

/// The delay between two rounds of asking the other nodes.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The first warning comes after this many failed rounds, because a node may start before its peers.
const WARN_AFTER_ROUNDS: u32 = 5;
const WARN_EVERY_ROUNDS: u32 = 60;
/// How long a fetch waits for this node's own log, because the copy may be ahead of it.
const LOG_TIMEOUT: Duration = Duration::from_secs(20);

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

/// Finds the databases that do not match the log at a start, and replaces them.
#[derive(Clone, Copy)]
pub(crate) struct LostDatabases<'a> {
    /// The databases of this node by name, including the placeholders. `catalog.store()` has their files.
    catalog: &'a Arc<Catalog>,
}

impl<'a> LostDatabases<'a> {
    pub(crate) fn new(catalog: &'a Arc<Catalog>) -> Self {
        Self { catalog }
    }

    /// Compares the files with `cluster_state`, the state machine on which the log is about to be replayed. A database that is
    /// missing or older than `cluster_state` is lost, because the log lacks the entries that would update it. Its files are set
    /// aside, and it gets a placeholder.
    pub(crate) fn check_before_replay(
        self,
        cluster_state: &cluster::State,
    ) -> Result<(), StoreError> {
        for (name, expected) in cluster_state.databases() {
            // An interrupted snapshot may have set the database aside.
            let local = match self.catalog.find(name) {
                None => self.take_back(name, expected.incarnation)?,
                local => local,
            };
            // Either way, the catalog learns the index of the last log entry that changed the database.
            if local.as_ref().is_some_and(|local| can_be_replayed(local, expected)) {
                self.catalog.last_entries().note(name, expected.index);
                continue;
            }
            if let Some(outdated) = local {
                tracing::error!(database = %name, "the database's files are damaged, or older than the log expects");
                // This takes the database out of the catalog, which forgets that index, and moves its files.
                withdraw_and_set_aside(
                    self.catalog,
                    &outdated,
                    "its files were of another time than the log",
                )?;
            }
            self.catalog.last_entries().note(name, expected.index);
            // `report_lost` is not called yet, because the replay may still delete the database. `serve_or_set_aside`
            // calls it for the placeholders that remain.
            let bytes = u64::from(expected.pages) * u64::from(expected.page_size);
            self.add_placeholder(name, expected.incarnation, bytes)?;
        }
        self.catalog.shared().applied.send_replace(cluster_state.applied());
        Ok(())
    }

    /// Restores a database that was set aside for a snapshot which did not finish. Returns `None` if there is none.
    fn take_back(
        self,
        name: &DatabaseName,
        incarnation: Incarnation,
    ) -> Result<Option<Arc<Database>>, StoreError> {
        let Some(files) = self.catalog.store().take_back(name, incarnation)? else {
            return Ok(None);
        };
        let last_index = files.applied().index;
        tracing::info!(database = %name, "the database was restored from aside/, because the snapshot that was to replace it was interrupted");
        let database =
            self.catalog.new_database(files, name.clone(), Some(incarnation), last_index);
        self.catalog.insert_or_replace(Arc::clone(&database));
        Ok(Some(database))
    }

    /// Gives applications access once the log is replayed into the files. A database whose files do not match the log
    /// is set aside, and stays closed until [`Self::fetch_all`] has fetched it.
    ///
    /// # Errors
    /// The files cannot be read or moved.
    pub(crate) fn serve_or_set_aside(self) -> Result<(), StoreError> {
        // From here on the catalog opens each new database at once, which covers those that appear during the loop.
        self.catalog.serve_new_databases();
        for database in self.catalog.all() {
            // A placeholder has no files to verify.
            if is_placeholder(&database) {
                self.report_lost(&database.name, "its files are missing");
                continue;
            }
            // This waits until the database's share of the replay is applied, and fails if the files then are wrong.
            match serve_when_ready(&database) {
                Ok(()) => {}
                Err(error) if error.is_damage() || database.state().is_lost() => {
                    tracing::error!(database = %database.name, %error, "not what the log says");
                    self.replace_damaged(&database, &error.to_string())?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Replaces a damaged database with a placeholder, and sets its files aside.
    fn replace_damaged(self, database: &Arc<Database>, why: &str) -> Result<(), StoreError> {
        let files = database.store();
        let bytes = u64::from(files.pages()) * u64::from(files.page_size());
        // The incarnation in memory is preferred, because the damaged files may name none.
        let incarnation =
            database.state().incarnation().or(files.incarnation()).unwrap_or_default();
        // The placeholder takes the name before the damaged database is closed. If the name were free in between, a log
        // entry that arrives then would create a new, empty database.
        self.add_placeholder(&database.name, incarnation, bytes)?;
        // Despite its name, this only closes the database to programs. Its files are moved below.
        database.mark_deleted();
        self.report_lost(&database.name, "its files are not what the log says");
        set_files_aside(self.catalog, database, why)
    }

    /// Puts the placeholder of a lost database under this name. Programs see it with a size of `bytes`.
    fn add_placeholder(
        self,
        name: &DatabaseName,
        incarnation: Incarnation,
        bytes: u64,
    ) -> Result<(), StoreError> {
        // The placeholder is an empty database, to which no log entry has been applied.
        let empty_files = self.catalog.store().create_empty(name)?;
        let last_index = 0;
        let database =
            self.catalog.new_database(empty_files, name.clone(), Some(incarnation), last_index);
        // The gate is the state machine that decides who may use a database. From now on it admits no program.
        database.state().lock().gate.mark_lost(bytes);
        self.catalog.insert_or_replace(database);
        Ok(())
    }

    /// Tells the operator that the database cannot be opened, and what happens next.
    fn report_lost(self, name: &DatabaseName, why: &str) {
        let others = self.catalog.shared().group.others().len();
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
    pub(crate) fn list(self) -> Vec<Arc<Database>> {
        self.catalog.all().into_iter().filter(|database| database.state().is_lost()).collect()
    }

    /// Fetches lost databases until none is left. A single node has nobody to ask, and returns at once.
    pub(crate) async fn fetch_all(self) {
        let mut rounds = 0_u32;
        while !self.catalog.shared().group.others().is_empty() {
            let lost = self.list();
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

    /// Tries the leader first, and then the other nodes. Returns the node whose copy was installed.
    async fn fetch_from_any(self, database: &Arc<Database>) -> Result<NodeId, FetchError> {
        let group = &self.catalog.shared().group;
        let leader = group.leadership().borrow().leader;
        let mut others = group.others();
        // `false` sorts first, which puts the leader in front.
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

    /// Fetches the database from one node, and installs it.
    async fn fetch(self, database: &Arc<Database>, from: NodeId) -> Result<(), FetchError> {
        let shared = self.catalog.shared();
        let name = database.name.clone();
        let incarnation = database.state().begin_fetch().ok_or(FetchError::Deleted)?;
        // `begin_fetch` has dropped the log entries that the placeholder had queued, so the copy must include them. The
        // index of the last such entry is therefore read only now.
        let at_least = self.catalog.last_index(&name);
        let group = &shared.group;
        let incoming = group.fetch_database(from, name, incarnation, at_least).await;
        let incoming = incoming.map_err(|error| FetchError::Transfer(error.into()))?;
        // The sender may have applied more of the log than this node. The files must not get ahead of this node's own
        // log, so wait until the log has reached the copy's last entry.
        let index = incoming.index;
        let mut applied = shared.applied.subscribe();
        let reached = applied.wait_for(|entry| entry.index >= index);
        match timeout(LOG_TIMEOUT, reached).await {
            Ok(Ok(entry)) => drop(entry),
            _ => return Err(FetchError::LogBehind { index }),
        }
        // A row in the copy may refer to an ordinary file that the application wrote first, such as an upload, and a
        // reader of the row must find that file. Ordinary files are stored in the tree, an internal database. So wait
        // until the tree's readers see the same log entry.
        if let Some(tree) = self.catalog.find(&DatabaseName::tree()) {
            tree.state().until_visible(index).await;
        }
        let catalog = Arc::clone(self.catalog);
        let database = Arc::clone(database);
        let work = move || put_in_place(&catalog, &database, incoming);
        Ok(tokio::task::spawn_blocking(work).await??)
    }
}

/// Whether the log has all entries that the local files lack. Files of a later incarnation will do as well, because all
/// entries since its creation are still in the log.
fn can_be_replayed(local: &Database, expected: &cluster::DatabaseState) -> bool {
    local.state().incarnation().is_some_and(|incarnation| incarnation >= expected.incarnation)
        && local.store().applied().index >= expected.index
}

/// Whether the database is lost and has only empty files, which name no incarnation.
fn is_placeholder(database: &Database) -> bool {
    database.state().is_lost() && database.store().incarnation().is_none()
}

/// Installs the fetched copy, opens it to applications and makes it durable. It blocks the thread.
fn put_in_place(
    catalog: &Catalog,
    database: &Arc<Database>,
    incoming: IncomingDatabase,
) -> io::Result<()> {
    let term = catalog.shared().applied.borrow().term;
    let entry = EntryId { term, index: incoming.index };
    let gone = || io::Error::other("deleted meanwhile");
    // The page size only decides whether readers have to be locked out, and a placeholder has no readers.
    let page_size = None;
    let is_still_needed = || true;
    let lock = lock_for_install(database, incoming.incarnation, page_size, &is_still_needed)
        .ok_or_else(gone)?;
    install_and_serve(catalog, database, lock, incoming, term).map_err(io::Error::other)?;
    database.make_durable(entry).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::{Access, DatabaseFiles, Errno, FileKind, Handle};
    use crate::testing::TestNode;

    #[test]
    fn a_missing_database_cannot_be_opened_until_a_copy_is_in_place() {
        let (source, original) = TestNode::with_database();
        let node = TestNode::replaying();
        let lost = node.databases.lost_databases();
        lost.check_before_replay(&source.group.state.lock()).unwrap();
        lost.serve_or_set_aside().unwrap();
        let [database] = &lost.list()[..] else { panic!("not one lost database") };
        let open = || database.open(FileKind::Database, Handle(1), Access::Read);
        assert_eq!(open(), Err(Errno(libc::EIO)));
        assert_eq!(database.size(FileKind::Database), Ok(2 * 4096));

        let incoming = source.snapshot(&source.state()).remove(0);
        assert_eq!(database.state().begin_fetch(), Some(incoming.incarnation));
        put_in_place(node.databases.catalog(), database, incoming).unwrap();
        assert!(lost.list().is_empty());
        assert_eq!(open(), Ok(()));
        assert_eq!(database.position(), original.position());
    }
}
