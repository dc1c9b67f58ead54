//! Installs a Raft snapshot on a node that is too far behind for the log. It consists of the cluster's state machine
//! and the databases. A database that is installed beneath open applications appears to them as one ordinary
//! transaction.
//!
//! The snapshot replaces log entries, so it also has to deliver the *verdicts* that those would have brought: the
//! decisions to accept or refuse this node's waiting COMMITs. A local database that the snapshot does not have, or has
//! in another *incarnation* (life of its name), is *set aside*: moved away and kept for the operator. The *tree* is the
//! internal database of directories and ordinary files, and is installed first.
//!
//! # Rules
//! - **A snapshot never waits for a COMMIT whose verdict it holds up.** Each database is sent as it is at its turn, so
//!   it may be newer than the snapshot's state. A database that has reached that state gets the rest from the log,
//!   which also decides its COMMITs. On a database that is behind the state, the snapshot refuses an undecided COMMIT,
//!   and the node gives the cluster's write lock back. The node compares its pages with the sender's without waiting
//!   for a writer's lock. Without this, the snapshot and a COMMIT wait for each other, or a committed transaction is
//!   reported as refused. Writers that can only fail may also take turns at the lock, and keep the snapshot out.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::diverged::give_way;
use super::durability::durable;
use crate::catalog::{Catalog, serve_when_ready};
use crate::counters::count;
use crate::database::Database;
use crate::database::installation::{self, InstallLock, lock_for_install};
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::cluster::{Refusal, State, Verdict};
use litefs_py_logic::gate::Event;
use litefs_py_raft::{Content, IncomingDatabase};
use litefs_py_store::StoreError;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The installation of one snapshot. `state` is its state machine. All calls block.
#[derive(Clone, Copy)]
pub(crate) struct SnapshotInstall<'a> {
    catalog: &'a Catalog,
    state: &'a State,
}

impl<'a> SnapshotInstall<'a> {
    pub(crate) fn new(catalog: &'a Catalog, state: &'a State) -> Self {
        Self { catalog, state }
    }

    /// Replaces all databases with those of the snapshot, and makes them durable.
    pub(crate) fn run(
        self,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        let shared = self.catalog.shared();
        let state = self.state;
        count(&shared.counters.snapshots_received);
        shared.batches.take_state(state);
        shared.set_applications(state.applications());
        shared.set_learners(&state.registry().learners());
        // The kernel must have forgotten the cached names that the snapshot may change.
        if let Some(left) = shared.cache_time_left() {
            std::thread::sleep(left);
        }
        self.take_verdicts();
        for incoming in databases {
            self.install(incoming).map_err(io::Error::other)?;
        }
        // The committed databases that the snapshot does not have are set aside.
        for database in self.catalog.all() {
            let is_in_snapshot = state
                .database(&database.name)
                .is_some_and(|at| Some(at.incarnation) == database.state().incarnation());
            if !is_in_snapshot && database.state().ends_before(state.applied()) {
                give_way(self.catalog, &database).map_err(io::Error::other)?;
            }
        }
        self.catalog.last_entries().take_state(state, &shared.applied);
        for database in self.catalog.all() {
            // This waits for an application that has not yet made its commit visible.
            loop {
                self.take_verdicts();
                let busy = match durable(&database, state.applied()) {
                    Ok(()) => !database.state().shows(state.applied().index),
                    Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => true,
                    Err(error) => return Err(io::Error::other(error)),
                };
                if !busy {
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Takes the verdicts on this node's open proposals from the snapshot, because the log will not deliver them any
    /// more. That must happen before waiting for the databases, which those transactions keep locked.
    fn take_verdicts(self) {
        let shared = self.catalog.shared();
        let state = self.state;
        shared.proposer.note_state(state);
        for (id, name) in shared.proposer.open_proposals() {
            let stored_verdict = state.verdict(id);
            // A COMMIT on a database that is behind the snapshot has a stale base. Any other may still be accepted
            // later.
            let refusal_if_stale = || {
                let database = self.catalog.find(name.as_ref()?)?;
                (database.state().awaits_verdict() && !database.local_copy().has_reached(state))
                    .then_some(Verdict::Refused(Refusal::Base))
            };
            if let Some(verdict) = stored_verdict.or_else(refusal_if_stale) {
                let EntryId { term, index: last } = state.applied();
                let index = match verdict {
                    Verdict::Accepted { index, .. } => index,
                    Verdict::Refused(_) => last,
                };
                shared.proposer.decide_by_snapshot(id, verdict, EntryId { term, index });
            }
        }
        // The log will refuse the write-behind commits of an application that this node may no longer run (its epoch is
        // over). Their databases take nothing from the snapshot until they know that.
        let is_granted = |epoch| state.applications().in_epoch(epoch).is_some();
        for id in shared.pending.sent_outside(is_granted) {
            shared.proposer.decide_by_snapshot(
                id,
                Verdict::Refused(Refusal::Grant),
                state.applied(),
            );
        }
        // A writer on a database that is behind can only fail, so it must not keep the snapshot waiting.
        for database in self.catalog.all() {
            if let Some(at) = state.database(&database.name)
                && !database.local_copy().has_reached(state)
            {
                database.step(Event::FellBehind { index: at.index });
            }
        }
    }

    /// Installs one database of the snapshot, unless this node's copy needs nothing from it.
    fn install(self, incoming: IncomingDatabase) -> Result<(), StoreError> {
        let state = self.state;
        let position = state.database(&incoming.name).map(|now| now.position);
        if self.create_from_received(&incoming, state.applied().term)? {
            return Ok(());
        }
        let (database, held) = loop {
            let mut database = self.catalog.find_or_create(&incoming.name)?;
            match database.state().incarnation() {
                Some(incarnation) if incarnation.is_another_than(incoming.incarnation) => {
                    // Another incarnation is set aside as a whole, so that no data is overwritten.
                    give_way(self.catalog, &database)?;
                    database = self.catalog.find_or_create(&incoming.name)?;
                }
                // These files come from `litefs-py convert`, and no log entry has created them.
                Some(Incarnation::UNNAMED) => warn_if_unlike_founder(&database, position),
                _ => {}
            }
            if !needs_install(&database, state, &incoming) {
                return Ok(());
            }
            let is_needed = || {
                self.take_verdicts();
                needs_install(&database, state, &incoming)
            };
            let page_size = incoming.content.page_size();
            if let Some(held) =
                lock_for_install(&database, incoming.incarnation, page_size, &is_needed)
            {
                break (database, held);
            }
            // The lock was not taken, so the checks are repeated. An application may have removed the file that it had
            // created under this name, and the snapshot would be deleted with it. Or another incarnation has to be set
            // aside first.
            std::thread::sleep(POLL_INTERVAL);
        };
        install_one(self.catalog, &database, held, incoming, state.applied().term)?;
        Ok(())
    }

    /// If no database has that name, makes one of the received file. Returns whether it did.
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
        if !self.catalog.adopt_new(name, &store, incarnation, entry)? {
            // An application has just created one.
            self.catalog.store().give_back(&store, &pages.file().path)?;
            return Ok(false);
        }
        Ok(true)
    }
}

/// Installs a received database, and gives applications access if they had none because their copy was damaged.
pub fn install_one(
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

/// Whether the received database has to be installed. One that has reached the snapshot's state gets the rest from the
/// log. A COMMIT on it may hold the lock until the log goes on, so the snapshot must not wait for that lock.
fn needs_install(database: &Database, state: &State, incoming: &IncomingDatabase) -> bool {
    // `Here` means that no pages were sent, because this node had that position already.
    if let Content::Here(at) = incoming.content
        && database.local_copy().is_at(at, incoming.incarnation)
    {
        return false;
    }
    // The tree is installed in any case: the other databases may be newer than the state, and it must have the files of
    // their rows. A change of the tree keeps no lock while it waits for its verdict.
    !database.local_copy().has_reached(state) || database.name.is_tree()
}

/// Warns if the data that was converted on this node is ahead of, or has diverged from, that of the node which founded
/// the cluster. It is not set aside, because the directory that it was converted from still has it.
fn warn_if_unlike_founder(database: &Database, founders: Option<Position>) {
    let here = database.store().head();
    if founders.is_some_and(|at| here.txid >= at.txid && here != at) {
        tracing::warn!(
            database = %database.name, here = %here,
            "this node had other transactions than the founder, and the founder's replace them; the directory that was \
             converted still has them"
        );
    }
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
