//! Installs a Raft snapshot on a node that is too far behind for the log. Applications keep running meanwhile, and see
//! the new content of a database as one ordinary transaction.
//!
//! A snapshot consists of the cluster's state machine and the databases. The sender reads the databases one after the
//! other while the cluster goes on writing, so each may be newer than the state machine. A local database is *behind* if
//! it lacks something that the state machine says of it.
//!
//! The difficulty is a local COMMIT that waits for its *verdict*, the log's decision to accept or refuse it. It keeps
//! its database locked, and the entry with its verdict may be among those that the snapshot replaces. So the
//! installation delivers such verdicts itself, and does so again whenever it waits for a database.
//!
//! An *incarnation* tells apart databases that had the same name at different times. To *set aside* a database is to
//! move its files away, and keep them for the operator.
//!
//! # Rules
//! - **A snapshot never waits for a COMMIT whose verdict it holds up,** or the two would wait for each other.
//!   - A database that is not behind is left alone ([`SnapshotInstall::needs_install`]). It gets the rest from the log,
//!     which also decides its COMMITs. Refusing them here could report a committed transaction as refused.
//!   - On a database that is behind, an undecided COMMIT is refused, and the node gives the cluster's write lock back
//!     ([`SnapshotInstall::deliver_verdicts`]). Otherwise one doomed writer after another could take the database's lock,
//!     and keep the snapshot out.
//!   - The node compares its pages with the sender's without waiting for a writer's lock ([`super::snapshot_source`]).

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
use litefs_py_logic::cluster::{Refusal, State, Verdict};
use litefs_py_logic::gate::Event;
use litefs_py_raft::{Content, IncomingDatabase};
use litefs_py_store::StoreError;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The installation of one snapshot. All calls block.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotInstall<'a> {
    catalog: &'a Catalog,
    /// The snapshot's state machine.
    snapshot: &'a State,
}

impl<'a> SnapshotInstall<'a> {
    pub(crate) fn new(catalog: &'a Catalog, snapshot: &'a State) -> Self {
        Self { catalog, snapshot }
    }

    /// Replaces all databases with those of the snapshot, and makes them durable.
    pub(crate) fn run(
        self,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        let shared = self.catalog.shared();
        count(&shared.counters.snapshots_received);
        self.take_over_cluster_state();
        self.deliver_verdicts();
        for incoming in databases {
            self.install_if_needed(incoming).map_err(io::Error::other)?;
        }
        self.set_aside_absent().map_err(io::Error::other)?;
        // From here on, the node counts the snapshot's last entry as applied.
        self.catalog.last_entries().replace_from_snapshot(self.snapshot, &shared.applied);
        for database in self.catalog.all() {
            self.wait_until_durable_and_visible(&database).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Takes over what the snapshot has besides databases.
    fn take_over_cluster_state(self) {
        let shared = self.catalog.shared();
        // The batches are logged changes of ordinary files.
        shared.batches.take_state(self.snapshot);
        shared.set_applications(self.snapshot.applications());
        shared.set_learners(&self.snapshot.registry().learners());
        // The kernel may still cache file names that the snapshot changes, so wait until those have expired.
        if let Some(left) = shared.sole_writer_cache_time_left() {
            std::thread::sleep(left);
        }
    }

    /// Sets aside the databases that the cluster does not have. One that a local program has created, and not committed
    /// to yet, may stay.
    fn set_aside_absent(self) -> Result<(), StoreError> {
        for database in self.catalog.all() {
            let is_in_snapshot = self
                .snapshot
                .database(&database.name)
                .is_some_and(|entry| Some(entry.incarnation) == database.state().incarnation());
            if is_in_snapshot {
                continue;
            }
            // This drops the log entries that still wait to be applied to the database.
            let has_commits = database.state().drop_queue_for_snapshot(self.snapshot.applied());
            if has_commits {
                set_aside_for_snapshot(self.catalog, &database)?;
            }
        }
        Ok(())
    }

    /// Syncs a database, and waits until its readers see the snapshot's last entry. A local writer can delay both: it
    /// may hold a lock, or not have made its accepted commit visible in the wal-index yet (`Unpublished`).
    fn wait_until_durable_and_visible(self, database: &Database) -> Result<(), StoreError> {
        let last_entry = self.snapshot.applied();
        loop {
            self.deliver_verdicts();
            match make_durable(database, last_entry) {
                Ok(()) if database.state().is_visible(last_entry.index) => return Ok(()),
                Ok(()) | Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => {}
                Err(error) => return Err(error),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn is_behind(self, database: &Database) -> bool {
        !database.local_copy().has_reached(self.snapshot)
    }

    /// Decides this node's waiting COMMITs as far as the snapshot can, and makes the writers on databases that are
    /// behind fail. Call it before and while waiting for a database, because those transactions keep it locked.
    fn deliver_verdicts(self) {
        let shared = self.catalog.shared();
        let snapshot = self.snapshot;
        // New proposals must not reuse a transaction id that the snapshot has.
        shared.proposer.skip_used_ids(snapshot);
        for (id, name) in shared.proposer.undecided_proposals() {
            // The state machine remembers the verdict if the proposal was among the replaced entries.
            let stored_verdict = snapshot.verdict(id);
            // Otherwise, a COMMIT on a database that is behind was built on outdated pages, and can never be accepted.
            // Any other COMMIT may still be accepted by a later entry, and goes on waiting.
            let refusal_if_stale = || {
                let database = self.catalog.find(name.as_ref()?)?;
                let is_stale = database.state().awaits_verdict() && self.is_behind(&database);
                is_stale.then_some(Verdict::Refused(Refusal::Base))
            };
            if let Some(verdict) = stored_verdict.or_else(refusal_if_stale) {
                let EntryId { term, index: last } = snapshot.applied();
                let index = match verdict {
                    Verdict::Accepted { index, .. } => index,
                    Verdict::Refused(_) => last,
                };
                shared.proposer.deliver_snapshot_verdict(id, verdict, EntryId { term, index });
            }
        }
        // With write-behind, an application's COMMITs return before their verdict. They are valid only during its
        // epoch, the period for which the cluster lets this node run it. If the epoch has ended, the log is sure to
        // refuse them. Refuse them now, because their databases cannot be installed while they are undecided.
        let is_current = |epoch| snapshot.applications().in_epoch(epoch).is_some();
        for id in shared.pending.undecided_proposals_of_ended_epochs(is_current) {
            shared.proposer.deliver_snapshot_verdict(
                id,
                Verdict::Refused(Refusal::Grant),
                snapshot.applied(),
            );
        }
        // A writer on a database that is behind can only fail. This event fails it, and gives the cluster's lock back.
        for database in self.catalog.all() {
            if let Some(in_snapshot) = snapshot.database(&database.name)
                && self.is_behind(&database)
            {
                database.step(Event::FellBehind { index: in_snapshot.index });
            }
        }
    }

    /// Installs one database of the snapshot, unless this node's copy needs nothing from it.
    fn install_if_needed(self, incoming: IncomingDatabase) -> Result<(), StoreError> {
        let term = self.snapshot.applied().term;
        if self.create_from_received(&incoming, term)? {
            return Ok(());
        }
        loop {
            let database = self.database_to_overwrite(&incoming)?;
            if !self.needs_install(&database, &incoming) {
                return Ok(());
            }
            if let Some(lock) = self.lock_while_needed(&database, &incoming) {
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

    /// Waits for the database's lock. Before each attempt, it delivers the verdicts for which the holder may be waiting,
    /// and gives up if the installation is no longer needed.
    fn lock_while_needed(
        self,
        database: &Arc<Database>,
        incoming: &IncomingDatabase,
    ) -> Option<InstallLock> {
        let before_attempt = || {
            self.deliver_verdicts();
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
        // databases may be newer than the state machine, and the files that their rows refer to must exist. Waiting for
        // the tree's lock is safe, because a change of the tree keeps no lock while it waits for its verdict.
        self.is_behind(database) || database.name.is_tree()
    }

    /// Handles a database that `litefs-py convert` has made from an earlier installation's data, and that so has no
    /// incarnation of its own. The cluster has the data of the node that founded it, which overwrites this one. It is
    /// not set aside, because the converted directory still has it. Warns if it is ahead of the founder's, or differs.
    fn warn_if_converted_data_differs(self, database: &Database) {
        let founder_position = self.snapshot.database(&database.name).map(|it| it.position);
        let here = database.store().head();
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
    fn create_from_received(
        self,
        incoming: &IncomingDatabase,
        term: u64,
    ) -> Result<bool, StoreError> {
        let Content::Pages(pages) = &incoming.content else { return Ok(false) };
        if self.catalog.find(&incoming.name).is_some() {
            return Ok(false);
        }
        let entry = EntryId { term, index: incoming.index };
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

/// Installs a received database, and gives applications access if they had none because their copy was damaged.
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
