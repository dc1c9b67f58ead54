//! Connects Raft to the databases: implements [`Replica`], through which Raft applies entries, makes them durable
//! before it purges its log, and sends and installs snapshots.
//!
//! By the time an entry arrives here, the cluster's state machine has accepted or refused its command, which is the
//! *verdict*. [`LogEntries`] passes that to the local writer that waits for it, whose pages are in the files already.
//! Any other accepted transaction goes into the queue of its database, and is written to the files later.
//!
//! Directories and ordinary files are stored in an internal database, the *tree*. Some of their changes are logged as
//! batches of *records* instead, which a later transaction *folds* into the tree. An *incarnation* is one life of a
//! database's name, from its creation to its deletion.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::catalog::Catalog;
use super::counters::count;
use super::database::Database;
use super::databases::AllDatabases;
use super::retry::wait_until;
use super::stop::stop_to_recover;
use super::transfer::durability::all_durable;
use super::transfer::snapshots::SnapshotInstall;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};
use litefs_py_logic::cluster::{Command, Commit, Effect, State, Verdict};
use litefs_py_logic::gate::Queued;
use litefs_py_raft::{Applied, IncomingDatabase, Offered, Pages, Replica};
use litefs_py_store::{StoreError, off_worker};

/// How long a purge waits for a database that an application keeps busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the tree waits for its records to be folded before it is sent. The fold may need the vote of the very node
/// that is to get the snapshot, which then has the records from the state or the log.
const FOLD_TIMEOUT: Duration = Duration::from_secs(3);

impl Replica for AllDatabases {
    /// Takes the state on top of which the log is replayed at the start.
    fn begins(&self, state: &State) -> io::Result<()> {
        self.shared().proposer.note_state(state);
        self.shared().batches.take_state(state);
        self.shared().set_applications(state.applications());
        self.shared().set_learners(&state.registry().learners());
        self.lost_databases().replay_begins(state).map_err(io::Error::other)
    }

    fn applied(&self, applied: Applied) {
        if let Some(applications) = applied.applications {
            self.shared().set_applications(&applications);
        }
        if let Some(learners) = applied.learners {
            self.shared().set_learners(&learners);
        }
        self.log_entries().apply(applied.entry, applied.command.as_ref(), applied.effect);
    }

    /// Syncs all databases up to this entry, so that the log may be purged without dropping an entry that a file lacks.
    fn make_durable(&self, up_to: EntryId) -> io::Result<()> {
        let databases = self.all();
        for database in &databases {
            let was_ended = || self.shared().work.was_ended(&database.name);
            wait_until(
                &database.name,
                BUSY_TIMEOUT,
                "to show all that is to be made durable",
                || database.state().shows(up_to.index) || was_ended(),
            )?;
            if was_ended() {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the node is stopping"));
            }
        }
        all_durable(&databases, up_to).map_err(not_yet)
    }

    fn offer(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<Offered> {
        self.visibility().wait_for_fold_of(name, FOLD_TIMEOUT);
        self.snapshot_source().offered(name, incarnation, at_least)
    }

    fn pages_here(&self, name: &DatabaseName) -> Option<Box<dyn Pages>> {
        self.snapshot_source().pages_of(name)
    }

    fn is_at(&self, name: &DatabaseName, incarnation: Incarnation, position: Position) -> bool {
        self.find(name).is_some_and(|database| database.local_copy().is_at(position, incarnation))
    }

    fn sends_snapshot(&self) {
        count(&self.shared().counters.snapshots_sent);
    }

    fn install_snapshot(
        &self,
        state: &State,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        SnapshotInstall::new(self.catalog(), state).run(databases)
    }
}

/// Converts an error of the store, with an `ErrorKind` that distinguishes temporary errors from those that stop the
/// node.
fn not_yet(error: StoreError) -> io::Error {
    match error {
        StoreError::Busy { .. } | StoreError::Unpublished { .. } => {
            io::Error::new(io::ErrorKind::ResourceBusy, error)
        }
        _ if error.is_disk_full() => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => io::Error::other(error),
    }
}

/// Hands each applied entry to the proposer that waits for it, or to the queue of its database. Only the one thread
/// that applies the log uses it.
#[derive(Clone, Copy)]
pub struct LogEntries<'a> {
    catalog: &'a Catalog,
}

impl<'a> LogEntries<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Handles the next entry of the log. `effect` is what the state machine has made of its command. Slow work is
    /// queued, not done here.
    pub fn apply(self, entry: EntryId, command: Option<&Command>, effect: Option<Effect>) {
        if let (Some(command), Some(effect)) = (command, effect) {
            self.apply_command(entry, command, effect);
        }
        self.catalog.shared().applied.send_replace(entry);
    }

    fn apply_command(self, entry: EntryId, command: &Command, effect: Effect) {
        let shared = self.catalog.shared();
        let verdict = effect.verdict();
        // A proposal may be in the log several times, and only its first entry changes anything.
        let is_first = !matches!(effect, Effect::Duplicate(_));
        if matches!(effect, Effect::Accepted { .. }) {
            shared.batches.apply(entry.index, command);
        }
        if matches!(command, Command::Folded { .. }) {
            let shown = self.catalog.position_of(&DatabaseName::of_tree());
            shared.batches.lock().drop_folded(shown.txid.0);
        }
        let commits = command.commits();
        if is_first
            && !commits.is_empty()
            && let Verdict::Accepted { incarnation, .. } = verdict
        {
            for commit in commits {
                self.catalog.last_entries().note(&commit.database, entry.index);
                if let Some(database) = self.catalog.find(&commit.database) {
                    database.storage().last_commit().note_commit(shared, entry.index, commit);
                }
            }
            // Even if a local writer waited, the files may lack the pages in two cases, and `enqueue` skips those that
            // have them. After a restart, only some databases of an entry with several commits may still have had their
            // frames. And a first transaction is accepted even if a deletion has taken its writer's database away
            // meanwhile.
            let may_be_missing = commits.len() > 1 || commits[0].incarnation.is_none();
            if !shared.proposer.decide(command.id(), verdict, entry) || may_be_missing {
                for commit in commits {
                    self.enqueue(entry, commit, commit.incarnation.unwrap_or(incarnation));
                }
            }
        } else if is_first
            && matches!(verdict, Verdict::Accepted { .. })
            && let Command::Delete { id, database, .. } | Command::DeleteAt { id, database, .. } =
                command
        {
            off_worker(|| self.apply_deletion(database, entry));
            shared.proposer.decide(*id, verdict, entry);
        } else {
            shared.proposer.decide(command.id(), verdict, entry);
        }
        // The leader grants no write lock of a database while a proposal for it is in flight.
        shared.arbiter().proposal_finished(command.id());
    }

    /// Removes the database that this entry has deleted. It blocks the thread.
    fn apply_deletion(self, database: &DatabaseName, entry: EntryId) {
        let tree_shows = |index| {
            self.catalog.find(&DatabaseName::of_tree()).is_none_or(|tree| tree.state().shows(index))
        };
        self.catalog.deletions().note(database, entry.index, tree_shows);
        // During the replay, files that hold a later entry belong to a newer database of this name, which may be open.
        let is_newer = |found: Arc<Database>| found.store().applied().index > entry.index;
        if self.catalog.find(database).is_some_and(is_newer) {
            return;
        }
        self.catalog.last_entries().forget(database);
        // The files are removed only once the deletion would be replayed after a power loss.
        if let Err(error) = self.catalog.shared().group.sync_committed_mark() {
            tracing::error!(%database, %error, "the log's mark cannot be synced; stopping");
            stop_to_recover();
        }
        self.catalog.remove(database);
    }

    /// Queues an accepted transaction for its database, which is created if this node does not have it yet.
    fn enqueue(self, entry: EntryId, commit: &Commit, incarnation: Incarnation) {
        let shared = self.catalog.shared();
        let known = self.catalog.find(&commit.database).is_some();
        let new = commit.new;
        let payload = commit.payload.clone();
        let page_size = commit.page_size;
        let since = shared.now();
        let queued = Queued { entry, incarnation, new, page_size, payload, since };
        loop {
            let database = match self.catalog.find_or_create_logged(&commit.database) {
                Ok(database) => database,
                Err(_logged) => stop_to_recover(),
            };
            if !known {
                database.storage().last_commit().note_commit(shared, entry.index, commit);
            }
            // Files that already hold this entry, as they may during the replay, are not changed by it again.
            if database.store().applied().index >= entry.index {
                return;
            }
            if database.enqueue(&queued) {
                break;
            }
            // An application has just removed an empty file of this name. Its database is about to disappear.
            std::thread::yield_now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::wait_limit::WaitLimit;
    use crate::testing::{TIMEOUT, TestNode, until};
    use litefs_py_base::TransactionId;

    #[test]
    fn a_repeated_entry_is_not_applied_again() {
        let (node, database) = TestNode::with_database();
        let first = node.group.proposed.lock()[0].clone();
        node.group.append(&first);
        assert_eq!(node.databases.applied().borrow().index, 2);
        assert_eq!(node.databases.last_index(&database.name), 1);
        assert_eq!(database.state().behind(), 0);
    }

    #[test]
    fn a_first_transaction_is_applied_although_its_writer_had_a_database_that_is_gone() {
        let (origin, database) = TestNode::with_database();
        let Command::Commit(first) = origin.group.proposed.lock()[0].clone() else { panic!() };
        let node = TestNode::serving();
        let make = move |id| Command::Commit(Commit { id, ..first });
        let limit = WaitLimit::after(TIMEOUT);
        node.databases.shared().proposer.submit(None, make, limit, Box::new(|_, _| {}));
        until("the transaction", || {
            node.databases.position_of(&database.name) == database.store().position()
        });
    }

    #[test]
    fn a_deletion_removes_only_its_own_incarnation() {
        let (node, database) = TestNode::with_database();
        let delete = |incarnation| {
            let id: TransactionId = node.databases.shared().proposer.next_id();
            node.group.append(&Command::Delete {
                id,
                database: database.name.clone(),
                incarnation,
            });
        };
        delete(Incarnation(99));
        assert!(!database.state().is_deleted());
        delete(database.state().incarnation().unwrap());
        assert!(database.state().is_deleted());
        assert!(node.databases.find(&database.name).is_none());
        assert_eq!(node.databases.last_deletion(), 3);
    }
}
