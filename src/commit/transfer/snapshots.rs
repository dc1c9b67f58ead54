//! Installs a Raft snapshot on a node that is too far behind for the log. Applications keep running meanwhile, and see
//! the new content of a database as one ordinary transaction.
//!
//! A snapshot consists of the *cluster state*, which is Raft's state machine, and the databases. The sender reads the
//! databases one after the other while the cluster goes on writing, so each may be newer than the cluster state.
//! [`SnapshotInstall::run`] takes these steps:
//!
//! 1. It takes over the cluster state.
//! 2. It installs each database whose local copy is *behind*, that is, older than the cluster state says. The others
//!    get the rest from the log. Only the internal database of ordinary files is installed in any case.
//! 3. It *sets aside* the databases that the cluster does not have: it moves their files away for the operator.
//! 4. It makes all databases durable.
//!
//! A local COMMIT can keep a database locked while it waits for the log, which in turn waits for the snapshot. So each
//! wait here first ends such transactions ([`local_writers`]).
//!
//! An *incarnation* tells apart databases that had the same name at different times.

mod local_writers;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::diverged::set_aside_for_snapshot;
use super::durability::make_durable;
use crate::catalog::{Catalog, serve_when_ready};
use crate::counters::count;
use crate::database::Database;
use crate::database::installation::{self, InstallLock, lock_for_install};
use litefs_py_base::{EntryId, Incarnation};
use litefs_py_logic::cluster::State;
use litefs_py_raft::{Content, IncomingDatabase};
use litefs_py_store::StoreError;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The installation of one snapshot. All calls block.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotInstall<'a> {
    catalog: &'a Catalog,
    cluster_state: &'a State,
}

impl<'a> SnapshotInstall<'a> {
    pub(crate) fn new(catalog: &'a Catalog, cluster_state: &'a State) -> Self {
        Self { catalog, cluster_state }
    }

    /// Replaces all databases with those of the snapshot, and makes them durable.
    pub(crate) fn run(
        self,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        let shared = self.catalog.shared();
        count(&shared.counters.snapshots_received);
        self.take_over_cluster_state();
        self.unblock_local_writers();
        for incoming in databases {
            self.install_if_needed(incoming).map_err(io::Error::other)?;
        }
        self.set_aside_absent().map_err(io::Error::other)?;
        // From here on, the node counts the snapshot's last entry as applied.
        self.catalog.last_entries().replace_from_snapshot(self.cluster_state, &shared.applied);
        for database in self.catalog.all() {
            self.wait_until_durable_and_visible(&database).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Takes over what the snapshot has besides databases.
    fn take_over_cluster_state(self) {
        let shared = self.catalog.shared();
        // The batches are the changes of ordinary files that no database has yet. Readers here now get the snapshot's.
        shared.committed_batches.take_state(self.cluster_state);
        shared.set_applications(self.cluster_state.applications());
        shared.set_learners(&self.cluster_state.registry().learners());
        // While an application runs here, the kernel caches the names in its directory. If it has just stopped running
        // here, the snapshot may change those names, so wait until the cache has expired.
        if let Some(left) = shared.sole_writer_cache_time_left() {
            std::thread::sleep(left);
        }
    }

    /// Sets aside the databases that the cluster does not have. One that a local program has created, and not committed
    /// to yet, may stay.
    fn set_aside_absent(self) -> Result<(), StoreError> {
        for database in self.catalog.all() {
            let is_in_snapshot = self
                .cluster_state
                .database(&database.name)
                .is_some_and(|entry| Some(entry.incarnation) == database.state().incarnation());
            if is_in_snapshot {
                continue;
            }
            // This drops the log entries that still wait to be applied to the database, and then says whether anything was
            // ever committed to it.
            let has_commits =
                database.state().drop_queue_for_snapshot(self.cluster_state.applied());
            if has_commits {
                set_aside_for_snapshot(self.catalog, &database)?;
            }
        }
        Ok(())
    }

    /// Syncs a database, and waits until its readers see the snapshot's last entry. A local writer can delay both: it
    /// may hold a lock, or not have made its accepted commit visible in the wal-index yet (`Unpublished`).
    fn wait_until_durable_and_visible(self, database: &Database) -> Result<(), StoreError> {
        let last_entry = self.cluster_state.applied();
        loop {
            self.unblock_local_writers();
            match make_durable(database, last_entry) {
                Ok(()) if database.state().is_visible(last_entry.index) => return Ok(()),
                Ok(()) | Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {}
                Err(error) => return Err(error),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether the local files lack a transaction that the cluster state has for this database, or belong to another
    /// incarnation.
    fn is_behind(self, database: &Database) -> bool {
        !database.local_copy().has_reached(self.cluster_state)
    }

    /// Names the log entry `index`. A snapshot has only the term of its own last entry, which stands in for the real one.
    fn entry_at(self, index: u64) -> EntryId {
        EntryId { term: self.cluster_state.applied().term, index }
    }

    /// Installs one database of the snapshot, unless this node's copy needs nothing from it.
    fn install_if_needed(self, incoming: IncomingDatabase) -> Result<(), StoreError> {
        if self.create_from_received(&incoming)? {
            return Ok(());
        }
        loop {
            let database = self.database_to_overwrite(&incoming)?;
            if !self.needs_install(&database, &incoming) {
                return Ok(());
            }
            if let Some(lock) = self.lock_while_needed(&database, &incoming) {
                let term = self.cluster_state.applied().term;
                return install_and_serve(self.catalog, &database, lock, incoming, term);
            }
            // The lock was not taken, so start over. Either the installation is not needed any more, or an application
            // has deleted the database, or queued log entries have created another incarnation that has to be set aside
            // first.
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the local database that `incoming` may overwrite. Another incarnation of the name is set aside first, so
    /// that no data is lost.
    fn database_to_overwrite(
        self,
        incoming: &IncomingDatabase,
    ) -> Result<Arc<Database>, StoreError> {
        let database = self.catalog.find_or_create(&incoming.name)?;
        match database.state().incarnation() {
            Some(incarnation) if incarnation.conflicts_with(incoming.incarnation) => {
                set_aside_for_snapshot(self.catalog, &database)?;
                return self.catalog.find_or_create(&incoming.name);
            }
            Some(Incarnation::UNASSIGNED) => self.warn_if_converted_data_differs(&database),
            _ => {}
        }
        Ok(database)
    }

    /// Waits for the database's lock. Before each attempt, it ends the local transactions that may hold the lock, and
    /// gives up if the installation is no longer needed.
    fn lock_while_needed(
        self,
        database: &Arc<Database>,
        incoming: &IncomingDatabase,
    ) -> Option<InstallLock> {
        let before_attempt = || {
            self.unblock_local_writers();
            self.needs_install(database, incoming)
        };
        lock_for_install(
            database,
            incoming.incarnation,
            incoming.content.page_size(),
            &before_attempt,
        )
    }

    /// Whether the received database has to be installed. A local copy that is not behind gets the rest from the log. A
    /// COMMIT on such a copy may hold the lock until the log goes on, so the snapshot must not wait for that lock.
    fn needs_install(self, database: &Database, incoming: &IncomingDatabase) -> bool {
        // `AlreadyPresent` means that no pages were sent, because this node had that position already.
        if let Content::AlreadyPresent(position) = incoming.content
            && database.local_copy().is_at(position, incoming.incarnation)
        {
            return false;
        }
        // The tree, the internal database of all ordinary files, is installed even if it is not behind. The other
        // databases may be newer than the cluster state, and the files that their rows refer to must exist. Waiting for
        // the tree's lock is safe, because a change of the tree keeps no lock while it waits for the log.
        self.is_behind(database) || database.name.is_tree()
    }

    /// Handles a database that `litefs-py convert` has made from an earlier installation's data, and that so has no
    /// incarnation of its own. The cluster has the data of the node that founded it, which overwrites this one. It is
    /// not set aside, because the converted directory still has it. Warns if it is ahead of the founder's, or differs.
    fn warn_if_converted_data_differs(self, database: &Database) {
        let founder_position = self.cluster_state.database(&database.name).map(|it| it.position);
        let here = database.store().committed_position();
        if founder_position.is_some_and(|founder| here.txid >= founder.txid && here != founder) {
            tracing::warn!(
                database = %database.name, here = %here,
                "this node had other transactions than the founder, and the founder's replace them; the directory that was \
                 converted still has them"
            );
        }
    }

    /// The shortcut for a name that this node does not have: the received file itself becomes the database. Returns
    /// false if the name is in use, or no pages were sent.
    fn create_from_received(self, incoming: &IncomingDatabase) -> Result<bool, StoreError> {
        let Content::Pages(pages) = &incoming.content else { return Ok(false) };
        if self.catalog.find(&incoming.name).is_some() {
            return Ok(false);
        }
        let entry = self.entry_at(incoming.index);
        let name = &incoming.name;
        let incarnation = incoming.incarnation;
        let store = self.catalog.store().create_from(name, pages.file(), entry, incarnation)?;
        if !self.catalog.insert_if_absent(name, &store, incarnation, entry)? {
            // An application has just created a database of that name. Move the file back, for an ordinary
            // installation.
            self.catalog.store().undo_create_from(&store, &pages.file().path)?;
            return Ok(false);
        }
        Ok(true)
    }
}

/// Installs a received database, and gives applications access if they had none because their copy was damaged. `term`
/// stands in for that of the database's last entry, of which the sender names only the index.
pub fn install_and_serve(
    catalog: &Catalog,
    database: &Arc<Database>,
    held: InstallLock,
    incoming: IncomingDatabase,
    term: u64,
) -> Result<(), StoreError> {
    let entry = EntryId { term, index: incoming.index };
    installation::install(database, held, incoming, entry)?;
    if catalog.is_serving() { serve_when_ready(database) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestNode, name};

    #[test]
    fn a_snapshot_brings_its_databases_and_sets_the_others_aside() {
        let (source, original) = TestNode::with_database();
        source.commit(&original.name, "INSERT INTO a VALUES (1)");
        let node = TestNode::serving();
        let other = node.commit(&name("other.db"), "CREATE TABLE b(x)");
        let uncommitted = node.create("new.db");

        let state = source.state();
        let mut incoming = source.snapshot(&state).into_iter();
        SnapshotInstall::new(node.databases.catalog(), &state).run(&mut incoming).unwrap();

        assert_eq!(node.databases.position_of(&original.name), original.store().position());
        assert_eq!(*node.databases.applied().borrow(), state.applied());
        assert!(other.state().is_deleted() && !uncommitted.state().is_deleted());
        assert_eq!(node.databases.diverged_data().list().unwrap().len(), 1);
    }
}
