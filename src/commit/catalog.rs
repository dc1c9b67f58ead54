//! The [`Catalog`]: finds the databases of this node by name, and adds and removes them.
//!
//! A database appears when the node starts, when an application creates it, or when the Raft log or a snapshot brings
//! it. A name can be deleted and created again, and each such life is an *incarnation*. The catalog also remembers which
//! log entries have changed and deleted its databases ([`log_indexes`]).
//!
//! `catalog.store()` is the [`Store`] with the files of all databases, and `database.store()` has the files of one.
//!
//! The catalog is also this node's side of the cluster-wide write locks ([`LocalHolder`]). The leader *recalls* a lock
//! when another node wants it, and names it by the [`Ticket`] of its request. The catalog passes that on to the
//! database's *gate*, the state machine with that database's locks.

mod log_indexes;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub use self::log_indexes::{Deletions, LastEntries};
use super::consensus::arbiter::LocalHolder;
use super::database::{Database, Shared, send_release};
use super::file_api::Errno;
use super::lagging::LaggingDatabases;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, NodeId, Position};
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate;
use litefs_py_store::{Database as StoredDatabase, DiskRwLock, Store, StoreError, off_worker};

/// Owns the store, which manages the databases' files on disk, and the objects of all databases. A name has at most one
/// database at a time.
///
/// `by_name` is locked before a database's mutex. No database owns the catalog.
pub struct Catalog {
    /// The parts of the node that all databases use.
    shared: Arc<Shared>,
    store: Store,
    by_name: DiskRwLock<BTreeMap<DatabaseName, Arc<Database>>>,
    /// See [`Self::lagging`].
    lagging: Arc<LaggingDatabases<Database>>,
    last_entries: LastEntries,
    deletions: Deletions,
    /// The replay of the log at the start is over, so a new database is open to applications at once.
    serving: AtomicBool,
}

impl Catalog {
    /// `existing` has the databases that were in the store at the start.
    pub fn new(shared: &Arc<Shared>, store: Store, existing: Vec<Arc<StoredDatabase>>) -> Self {
        let catalog = Self {
            shared: Arc::clone(shared),
            store,
            by_name: DiskRwLock::default(),
            lagging: Arc::new(LaggingDatabases::new()),
            last_entries: LastEntries::default(),
            deletions: Deletions::default(),
            serving: AtomicBool::new(false),
        };
        for files in existing {
            let name = files.name().clone();
            let incarnation = files.incarnation();
            let applied_index = files.applied().index;
            catalog.insert_or_replace(catalog.new_database(
                files,
                name,
                incarnation,
                applied_index,
            ));
        }
        catalog
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    pub fn last_entries(&self) -> &LastEntries {
        &self.last_entries
    }

    pub fn deletions(&self) -> &Deletions {
        &self.deletions
    }

    /// The databases whose readers may not see all applied log entries yet. A caller that waits for those entries checks
    /// only these databases, because a node may have thousands.
    pub fn lagging(&self) -> Vec<Arc<Database>> {
        self.lagging.all()
    }

    /// Builds a database around its files, without adding it to the catalog. `applied_index` is the last log entry that
    /// the files have. `incarnation` is `None` if nothing was committed to the database yet.
    pub fn new_database(
        &self,
        files: Arc<StoredDatabase>,
        name: DatabaseName,
        incarnation: Option<Incarnation>,
        applied_index: u64,
    ) -> Arc<Database> {
        Database::new(&self.shared, &self.lagging, files, name, incarnation, applied_index)
    }

    pub fn all(&self) -> Vec<Arc<Database>> {
        self.by_name.read().values().cloned().collect()
    }

    /// The names that begin with `prefix`, in order.
    pub fn names_with(&self, prefix: &str) -> Vec<DatabaseName> {
        let all = self.by_name.read();
        let later =
            all.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).map(|(name, _)| name);
        later.take_while(|name| name.as_str().starts_with(prefix)).cloned().collect()
    }

    pub fn find(&self, name: &DatabaseName) -> Option<Arc<Database>> {
        self.by_name.read().get(name).cloned()
    }

    /// The position (transaction number and checksum) that a new reader on this node sees.
    pub fn position_of(&self, name: &DatabaseName) -> Position {
        self.find(name).map_or(Position::EMPTY, |found| found.store().position())
    }

    /// The databases in an application's directory.
    pub fn databases_in(&self, directory: &str) -> Vec<Arc<Database>> {
        let names = self.names_with(&format!("{directory}/"));
        names.iter().filter_map(|name| self.find(name)).collect()
    }

    /// The last entry of the log that changed the database. For an unknown name it is the last applied entry, because a
    /// node that creates the database again must have seen its deletion.
    pub fn last_index(&self, name: &DatabaseName) -> u64 {
        let known = self.last_entries.index_of(name);
        known.unwrap_or_else(|| {
            let applied = self.shared.applied.borrow().index;
            applied.max(self.deletions.last_index())
        })
    }

    /// Adds a database to the catalog, in place of any other of the same name.
    pub fn insert_or_replace(&self, database: Arc<Database>) {
        let name = database.name.clone();
        self.last_entries.note(&name, database.store().applied().index);
        self.by_name.write().insert(name, database);
    }

    /// Like [`Self::find_or_create`], but logs the error and returns `EIO`.
    pub fn find_or_create_or_eio(&self, name: &DatabaseName) -> Result<Arc<Database>, Errno> {
        self.find_or_create(name).map_err(|error| {
            tracing::error!(database = %name, %error, "cannot create the database's directory");
            Errno(libc::EIO)
        })
    }

    /// Returns the database of that name, and creates it if there is none.
    pub fn find_or_create(&self, name: &DatabaseName) -> Result<Arc<Database>, StoreError> {
        let mut names = self.by_name.write();
        if let Some(database) = names.get(name) {
            return Ok(Arc::clone(database));
        }
        // `off_worker` is tokio's `block_in_place`, for work that may wait for the disk.
        let files = off_worker(|| self.store.create_empty(name))?;
        let database = self.new_database(files, name.clone(), None, 0);
        if self.serving.load(Ordering::Acquire) {
            // This returns false only while log entries are queued, and none is for a database that is not in the catalog yet.
            off_worker(|| database.begin_to_serve())?;
        }
        names.insert(name.clone(), Arc::clone(&database));
        Ok(database)
    }

    /// Adds a database that arrived in a snapshot as of `entry`, and opens it to applications if the node is serving.
    /// Returns false, and does nothing, if the name has been taken meanwhile. It blocks the thread.
    ///
    /// The installation of the snapshot sets [`LastEntries`] afterwards, for all databases at once.
    pub fn insert_if_absent(
        &self,
        name: &DatabaseName,
        files: &Arc<StoredDatabase>,
        incarnation: Incarnation,
        entry: EntryId,
    ) -> Result<bool, StoreError> {
        let mut names = self.by_name.write();
        if names.contains_key(name) {
            return Ok(false);
        }
        let files = Arc::clone(files);
        let database = self.new_database(files, name.clone(), Some(incarnation), entry.index);
        if self.serving.load(Ordering::Acquire) {
            database.begin_to_serve()?;
        }
        names.insert(name.clone(), database);
        Ok(true)
    }

    /// Stops serving the name, and deletes the files.
    pub fn remove(&self, name: &DatabaseName) {
        let Some(database) = self.withdraw(name) else { return };
        if let Err(error) = self.store.delete(database.store()) {
            tracing::warn!(database = %name, %error, "files of a deleted database remain");
        }
        database.release_files();
    }

    /// Stops serving the name and returns its database, but leaves the files. Programs that have it open get errors.
    pub fn withdraw(&self, name: &DatabaseName) -> Option<Arc<Database>> {
        let database = self.by_name.write().remove(name)?;
        self.last_entries.forget(name);
        // A transaction that would create this database may still be committed. Its pages are in the files that are
        // given up here, so its writer is timed out, which makes this node apply it from the log instead.
        self.shared.proposer.time_out_creations(name);
        // This only marks the object as deleted.
        database.mark_deleted();
        Some(database)
    }

    /// Whether the log's replay at the start is over.
    pub fn is_serving(&self) -> bool {
        self.serving.load(Ordering::Acquire)
    }

    /// From now on, each new database is open to applications at once.
    pub fn serve_new_databases(&self) {
        self.serving.store(true, Ordering::Release);
    }
}

impl LocalHolder for Catalog {
    fn recall(&self, term: u64, database: &DatabaseName, ticket: Ticket) {
        match self.find(database) {
            Some(database) => database.step(gate::Event::ClusterLockRecalled { ticket, term }),
            // The database was deleted meanwhile. The lock is released, so that a node that creates the name again does
            // not wait for it.
            None => send_release(&self.shared, database, term, ticket),
        }
    }

    fn may_write(&self, node: NodeId, database: &DatabaseName) -> bool {
        self.shared.applications.borrow().may_write(node, database.as_str().as_bytes())
    }

    fn held(&self, term: u64) -> Vec<(DatabaseName, Ticket)> {
        self.all()
            .into_iter()
            .filter_map(|database| {
                // If this node holds the database's lock, the gate moves it into the new `term`, and returns its ticket.
                let ticket = database.state().lock().gate.report_to_new_leader(term)?;
                Some((database.name.clone(), ticket))
            })
            .collect()
    }
}

/// Blocks until the log entries that are queued for the database are applied, and then gives applications access.
pub fn serve_when_ready(database: &Arc<Database>) -> Result<(), StoreError> {
    while !database.begin_to_serve()? {
        database.state().wait_briefly_for_replay();
    }
    // Entries that have arrived since are applied on another thread, because that goes on for as long as more arrive.
    database.apply_in_background();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestNode;

    #[test]
    fn a_name_has_one_database_until_that_is_removed() {
        let node = TestNode::serving();
        let first = node.create("app.db");
        assert!(Arc::ptr_eq(&first, &node.create("app.db")));
        node.databases.catalog().remove(&first.name);
        assert!(first.state().is_deleted());
        assert!(node.databases.catalog().find(&first.name).is_none());
        assert_ne!(node.create("app.db").store().slot(), first.store().slot());
    }

    #[test]
    fn a_directory_has_only_the_databases_beneath_it() {
        let node = TestNode::serving();
        for path in ["a.db", "a/b/y.db", "a/x.db", "ab/z.db"] {
            node.create(path);
        }
        let found = node.databases.catalog().databases_in("a");
        let names: Vec<_> = found.iter().map(|database| database.name.as_str()).collect();
        assert_eq!(names, ["a/b/y.db", "a/x.db"]);
    }

    #[test]
    fn a_new_database_is_served_at_once_only_after_the_replay() {
        let node = TestNode::replaying();
        let is_served = |path| node.create(path).state().lock().gate.is_open_to_applications();
        assert!(!is_served("early.db"));
        node.databases.catalog().serve_new_databases();
        assert!(is_served("late.db"));
    }
}
