//! Installs a Raft snapshot, which consists of the state machine and the databases.
//!
//! A database that is installed beneath open applications appears to them as one ordinary transaction.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::aside::give_way;
use super::durability::durable;
use crate::catalog::{Catalog, serve_when_ready};
use crate::counters::count;
use crate::database::Database;
use crate::database::installation::{self, Installing, hold_to_apply};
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
        // Rule 87: the kernel must have forgotten the names that the snapshot may change.
        shared.cache_time_left().into_iter().for_each(std::thread::sleep);
        self.take_verdicts();
        for incoming in databases {
            self.install(incoming).map_err(io::Error::other)?;
        }
        for database in self.catalog.all() {
            let lives = state
                .database(&database.name)
                .is_some_and(|at| Some(at.incarnation) == database.state().incarnation());
            if !lives && database.state().ends_before(state.applied()) {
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

    /// Takes the verdicts on this node's open proposals from a snapshot (Rule 5), because the log will not deliver them
    /// any more. That must happen before waiting for the databases, which those transactions keep locked.
    fn take_verdicts(self) {
        let shared = self.catalog.shared();
        let state = self.state;
        shared.proposer.note_state(state);
        for (id, name) in shared.proposer.open() {
            let judged = state.verdict(id);
            // Any other transaction may still be accepted after the snapshot (Rule 102).
            let hopeless = || {
                let database = self.catalog.find(name.as_ref()?)?;
                (database.state().awaits_verdict() && !database.local_copy().has_reached(state))
                    .then_some(Verdict::Refused(Refusal::Base))
            };
            if let Some(verdict) = judged.or_else(hopeless) {
                let EntryId { term, index: last } = state.applied();
                let index = match verdict {
                    Verdict::Accepted { index, .. } => index,
                    Verdict::Refused(_) => last,
                };
                shared.proposer.decide_by_snapshot(id, verdict, EntryId { term, index });
            }
        }
        // Their databases take nothing from the snapshot until they know that the log will refuse these.
        let is_granted = |epoch| state.applications().in_epoch(epoch).is_some();
        for id in shared.pending.sent_outside(is_granted) {
            shared.proposer.decide_by_snapshot(
                id,
                Verdict::Refused(Refusal::Grant),
                state.applied(),
            );
        }
        for database in self.catalog.all() {
            if let Some(at) = state.database(&database.name)
                && !database.local_copy().has_reached(state)
            {
                database.step(Event::FellBehind { index: at.index });
            }
        }
    }

    fn install(self, incoming: IncomingDatabase) -> Result<(), StoreError> {
        let state = self.state;
        let position = state.database(&incoming.name).map(|now| now.position);
        if self.begin_with(&incoming, state.applied().term)? {
            return Ok(());
        }
        let (database, held) = loop {
            let mut database = self.catalog.find_or_create(&incoming.name)?;
            match database.state().incarnation() {
                Some(incarnation) if incarnation.is_another_than(incoming.incarnation) => {
                    // nothing-discarded: another incarnation is set aside as a whole.
                    give_way(self.catalog, &database)?;
                    database = self.catalog.find_or_create(&incoming.name)?;
                }
                Some(Incarnation::UNNAMED) => tell_of_more(&database, position),
                _ => {}
            }
            if !needs_install(&database, state, &incoming) {
                return Ok(());
            }
            let is_needed = || {
                self.take_verdicts();
                needs_install(&database, state, &incoming)
            };
            let life = incoming.incarnation;
            let page_size = incoming.content.page_size();
            if let Some(held) = hold_to_apply(&database, life, page_size, &is_needed) {
                break (database, held);
            }
            // one-history: an application has removed the file that it had created under this name, and the snapshot
            // would be deleted with it. Or another incarnation has to be set aside first.
            std::thread::sleep(POLL_INTERVAL);
        };
        install_one(self.catalog, &database, held, incoming, state.applied().term)?;
        Ok(())
    }

    /// If no database has that name, makes one of the received file. Returns whether it did.
    fn begin_with(self, incoming: &IncomingDatabase, term: u64) -> Result<bool, StoreError> {
        let Content::Pages(pages) = &incoming.content else { return Ok(false) };
        if self.catalog.find(&incoming.name).is_some() {
            return Ok(false);
        }
        let entry = EntryId { term, index: incoming.index };
        let name = &incoming.name;
        let life = incoming.incarnation;
        let store = self.catalog.store().create_from(name, pages.file(), entry, life)?;
        if !self.catalog.adopt_new(name, &store, life, entry)? {
            // An application has just created one.
            self.catalog.store().give_back(&store, &pages.file().path)?;
            return Ok(false);
        }
        Ok(true)
    }
}

/// Installs a received database, and gives applications access if they had none because theirs was damaged (Rule 13).
pub fn install_one(
    catalog: &Catalog,
    database: &Arc<Database>,
    held: Installing,
    incoming: IncomingDatabase,
    term: u64,
) -> Result<(), StoreError> {
    let entry = EntryId { term, index: incoming.index };
    installation::install(database, held, incoming, entry)?;
    if catalog.is_serving() { serve_when_ready(database) } else { Ok(()) }
}

/// Rule 102: a database that has reached the snapshot's state gets the rest from the log. A COMMIT on it may hold the
/// lock until the log goes on, so the snapshot must not wait for that lock.
fn needs_install(database: &Database, state: &State, incoming: &IncomingDatabase) -> bool {
    if let Content::Here(at) = incoming.content
        && database.local_copy().is_at(at, incoming.incarnation)
    {
        return false;
    }
    // Rule 73: the other databases may be newer than the state, and the tree must have the files of their rows.
    // A change of the tree keeps no lock while it waits for its verdict.
    !database.local_copy().has_reached(state) || database.name.is_tree()
}

/// Warns if the data that was converted on this node is ahead of the founder's, or has diverged from it. It is not set
/// aside, because the directory that it was converted from still has it.
fn tell_of_more(database: &Database, founders: Option<Position>) {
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
