//! Installs a Raft snapshot on a node that is too far behind for the log. Applications keep running meanwhile, and see
//! the new content of a database as one ordinary transaction.
//!
//! A snapshot consists of the cluster's state machine (`state`) and the databases. The sender reads the databases one
//! after the other while the cluster goes on writing, so each may be newer than `state`. A local database is *behind*
//! if it lacks something that `state` says of it.
//!
//! The difficulty is a local COMMIT that waits for its *verdict*, the log's decision to accept or refuse it. It keeps
//! its database locked, and the entry with its verdict may be among those that the snapshot replaces. So the
//! installation delivers such verdicts itself, and does so again whenever it waits for a database.
//!
//! An *incarnation* tells apart databases that had the same name at different times. To *set aside* a database is to
//! move its files away, and keep them for the operator.
//!
//! # Rules
//! - **A snapshot never waits for a COMMIT whose verdict it holds up.** A database that is not behind is left alone: it
//!   gets the rest from the log, which also decides its COMMITs. On a database that is behind, the snapshot refuses an
//!   undecided COMMIT, and the node gives the cluster's write lock back. The node also compares its pages with the
//!   sender's without waiting for a writer's lock. Without this, the snapshot and a COMMIT wait for each other, or a
//!   committed transaction is reported as refused. Writers that can only fail may also take turns at the lock, and keep
//!   the snapshot out.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::diverged::make_room_for_snapshot;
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
        // Take over what `state` has besides databases. The batches are logged changes of ordinary files.
        shared.batches.take_state(state);
        shared.set_applications(state.applications());
        shared.set_learners(&state.registry().learners());
        // The kernel may still cache file names that the snapshot changes, so wait until those have expired.
        if let Some(left) = shared.cache_time_left() {
            std::thread::sleep(left);
        }
        // Install the databases, after releasing the COMMITs that keep them locked.
        self.deliver_verdicts();
        for incoming in databases {
            self.install(incoming).map_err(io::Error::other)?;
        }
        // Set aside the databases that the cluster does not have. One that a local program has created, and not
        // committed to yet, may stay.
        for database in self.catalog.all() {
            let is_in_snapshot = state
                .database(&database.name)
                .is_some_and(|entry| Some(entry.incarnation) == database.state().incarnation());
            if is_in_snapshot {
                continue;
            }
            let has_commits = database.state().drop_queue_for_snapshot(state.applied());
            if has_commits {
                make_room_for_snapshot(self.catalog, &database).map_err(io::Error::other)?;
            }
        }
        // From here on, the node counts the snapshot's last entry as applied.
        self.catalog.last_entries().replace_from_snapshot(state, &shared.applied);
        // Sync each database, and wait until its readers see that entry. A local writer can delay both: it may hold a
        // lock, or not have made its accepted commit visible in the wal-index yet (`Unpublished`).
        for database in self.catalog.all() {
            loop {
                self.deliver_verdicts();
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

    /// Decides this node's waiting COMMITs as far as the snapshot can, and makes the writers on databases that are
    /// behind fail. Call it before and while waiting for a database, because those transactions keep it locked.
    fn deliver_verdicts(self) {
        let shared = self.catalog.shared();
        let state = self.state;
        // New proposals must not reuse a transaction id that the snapshot has.
        shared.proposer.note_state(state);
        for (id, name) in shared.proposer.open_proposals() {
            // The state machine remembers the verdict if the proposal was among the replaced entries.
            let stored_verdict = state.verdict(id);
            // Otherwise, a COMMIT on a database that is behind was built on outdated pages, and can never be accepted.
            // Any other COMMIT may still be accepted by a later entry, and goes on waiting.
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
        // With write-behind, an application's COMMITs return before their verdict. They are valid only during its
        // epoch, the period for which the cluster lets this node run it. If the epoch has ended, the log is sure to
        // refuse them. Refuse them now, because their databases cannot be installed while they are undecided.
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
            if let Some(in_snapshot) = state.database(&database.name)
                && !database.local_copy().has_reached(state)
            {
                database.step(Event::FellBehind { index: in_snapshot.index });
            }
        }
    }

    /// Installs one database of the snapshot, unless this node's copy needs nothing from it.
    fn install(self, incoming: IncomingDatabase) -> Result<(), StoreError> {
        let state = self.state;
        let position = state.database(&incoming.name).map(|in_snapshot| in_snapshot.position);
        if self.create_from_received(&incoming, state.applied().term)? {
            return Ok(());
        }
        // There is a local database of that name. Make sure that it may be overwritten, and take its write lock.
        let (database, held) = loop {
            let mut database = self.catalog.find_or_create(&incoming.name)?;
            match database.state().incarnation() {
                Some(incarnation) if incarnation.conflicts_with(incoming.incarnation) => {
                    // Another incarnation is set aside as a whole, so that no data is overwritten.
                    make_room_for_snapshot(self.catalog, &database)?;
                    database = self.catalog.find_or_create(&incoming.name)?;
                }
                // `litefs-py convert` has made these files from an earlier installation's data. They are overwritten.
                Some(Incarnation::UNNAMED) => warn_if_unlike_founder(&database, position),
                _ => {}
            }
            if !needs_install(&database, state, &incoming) {
                return Ok(());
            }
            // `lock_for_install` calls this before each attempt, and gives up if it returns false.
            let is_needed = || {
                self.deliver_verdicts();
                needs_install(&database, state, &incoming)
            };
            let page_size = incoming.content.page_size();
            if let Some(held) =
                lock_for_install(&database, incoming.incarnation, page_size, &is_needed)
            {
                break (database, held);
            }
            // The lock was not taken, so start over. Either the installation is not needed any more, or an application
            // has deleted the database, or queued log entries have created another incarnation that has to be set aside
            // first.
            std::thread::sleep(POLL_INTERVAL);
        };
        install_one(self.catalog, &database, held, incoming, state.applied().term)?;
        Ok(())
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
        if !self.catalog.adopt_new(name, &store, incarnation, entry)? {
            // An application has just created a database of that name. Move the file back, for an ordinary
            // installation.
            self.catalog.store().undo_create_from(&store, &pages.file().path)?;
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

/// Whether the received database has to be installed. A local copy that is not behind gets the rest from the log. A
/// COMMIT on such a copy may hold the lock until the log goes on, so the snapshot must not wait for that lock.
fn needs_install(database: &Database, state: &State, incoming: &IncomingDatabase) -> bool {
    // `AlreadyPresent` means that no pages were sent, because this node had that position already.
    if let Content::AlreadyPresent(position) = incoming.content
        && database.local_copy().is_at(position, incoming.incarnation)
    {
        return false;
    }
    // The tree, the internal database of all ordinary files, is installed even if it is not behind. The other databases
    // may be newer than `state`, and the files that their rows refer to must exist. Waiting for the tree's lock is
    // safe, because a change of the tree keeps no lock while it waits for its verdict.
    !database.local_copy().has_reached(state) || database.name.is_tree()
}

/// Warns if the data that was converted on this node is ahead of, or has diverged from, that of the node which founded
/// the cluster. It is not set aside, because the directory that it was converted from still has it.
fn warn_if_unlike_founder(database: &Database, founder_position: Option<Position>) {
    let here = database.store().head();
    if founder_position.is_some_and(|founder| here.txid >= founder.txid && here != founder) {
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
