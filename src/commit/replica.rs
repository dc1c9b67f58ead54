//! Connects Raft to the databases: implements [`Replica`], through which Raft applies entries, makes them durable
//! before it purges its log, and sends and installs snapshots.
//!
//! By the time an entry arrives here, the cluster's state machine has accepted or refused its command, which is the
//! *verdict*. [`EntryApplier`] passes that to the local writer that waits for it, whose pages are in the files already.
//! Any other accepted transaction goes into the queue of its database, and is written to the files later.
//!
//! Directories and ordinary files are stored in an internal database, the *tree*. To be fast, some of their changes are
//! first logged as small *records*, in *batches*. A later transaction *folds* the records, that is, writes them into
//! the tree. An *incarnation* identifies one life of a database's name, from its creation to its deletion.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use super::catalog::Catalog;
use super::consensus::propose::LocalPages;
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
use litefs_py_raft::{Applied, IncomingDatabase, OutgoingDatabase, PageReader, Replica};
use litefs_py_store::{StoreError, off_worker};

/// How long a purge waits for a database that an application keeps busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);

/// Before the tree is sent in a snapshot, its records should be folded into it. The wait for that is limited, because
/// the fold may need the vote of the very node that waits for the snapshot. That node then gets the records from the
/// snapshot's state or from the log.
const FOLD_TIMEOUT: Duration = Duration::from_secs(3);

impl Replica for AllDatabases {
    /// Takes the state on top of which the log is replayed at the start. Databases whose files are missing or older
    /// than that state are marked to be fetched from another node.
    fn on_replay_start(&self, state: &State) -> io::Result<()> {
        self.shared().proposer.skip_used_ids(state);
        self.shared().batches.take_state(state);
        self.shared().set_applications(state.applications());
        self.shared().set_learners(&state.registry().learners());
        self.lost_databases().check_before_replay(state).map_err(io::Error::other)
    }

    fn applied(&self, applied: Applied) {
        if let Some(applications) = applied.applications {
            self.shared().set_applications(&applications);
        }
        if let Some(learners) = applied.learners {
            self.shared().set_learners(&learners);
        }
        self.entry_applier().apply(applied.entry, applied.command.as_ref(), applied.effect);
    }

    /// Syncs all databases up to this entry, so that the log may be purged without dropping an entry that a file lacks.
    fn make_durable(&self, up_to: EntryId) -> io::Result<()> {
        let databases = self.all();
        for database in &databases {
            // A stop of the node can cancel the applying of a large transaction, and the database then gets no further.
            let is_cancelled = || self.shared().work.was_cancelled(&database.name);
            // `shows` means that the entries are in the files, where readers see them. The text is for the timeout's
            // error.
            wait_until(
                &database.name,
                BUSY_TIMEOUT,
                "to show all that is to be made durable",
                || database.state().is_visible(up_to.index) || is_cancelled(),
            )?;
            if is_cancelled() {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the node is stopping"));
            }
        }
        all_durable(&databases, up_to).map_err(to_io_error)
    }

    /// Opens a database for sending to another node, as of the entry `at_least` or a later one.
    fn open_for_sending(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase> {
        self.visibility().block_until_folded(name, FOLD_TIMEOUT);
        self.snapshot_source().open_for_sending(name, incarnation, at_least)
    }

    /// Opens this node's own copy, so that a sender can leave out the pages that this node has already.
    fn open_local_pages(&self, name: &DatabaseName) -> Option<Box<dyn PageReader>> {
        self.snapshot_source().open_local_copy(name)
    }

    fn is_at(&self, name: &DatabaseName, incarnation: Incarnation, position: Position) -> bool {
        self.find(name).is_some_and(|database| database.local_copy().is_at(position, incarnation))
    }

    fn note_snapshot_begun(&self) {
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
fn to_io_error(error: StoreError) -> io::Error {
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
pub struct EntryApplier<'a> {
    catalog: &'a Catalog,
}

impl<'a> EntryApplier<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Handles the next entry of the log. `effect` is the verdict on its command, and says whether the entry only repeats
    /// an earlier one. Slow work is queued, not done here.
    pub fn apply(self, entry: EntryId, command: Option<&Command>, effect: Option<Effect>) {
        if let (Some(command), Some(effect)) = (command, effect) {
            self.apply_command(entry, command, effect);
        }
        self.catalog.shared().applied.send_replace(entry);
    }

    /// Passes an accepted command to the databases, and the verdict to its local proposer, if there is one.
    fn apply_command(self, entry: EntryId, command: &Command, effect: Effect) {
        let shared = self.catalog.shared();
        let verdict = effect.verdict();
        // The command's records come first. A row of its transactions may name a file that they create, and a reader
        // of the row must find that file.
        if matches!(effect, Effect::Accepted { .. }) {
            shared.batches.apply(entry.index, command);
        }
        if matches!(command, Command::Folded { .. }) {
            // Readers no longer need the batches that this node's tree already contains.
            let tree_position = self.catalog.position_of(&DatabaseName::tree());
            shared.batches.lock().drop_folded(tree_position.txid.0);
        }

        // A proposal may be in the log several times, and only its first entry changes anything.
        let is_first = !matches!(effect, Effect::Duplicate(_));
        match verdict {
            Verdict::Accepted { incarnation, .. } if is_first && !command.commits().is_empty() => {
                self.apply_commits(entry, command, verdict, incarnation);
            }
            Verdict::Accepted { .. } if is_first => {
                if let Command::Delete { database, .. } | Command::DeleteAt { database, .. } =
                    command
                {
                    off_worker(|| self.apply_deletion(database, entry));
                }
                shared.proposer.deliver_verdict(command.id(), verdict, entry);
            }
            _ => _ = shared.proposer.deliver_verdict(command.id(), verdict, entry),
        }

        // The leader grants no write lock of a database while a proposal for it is in flight. This ends that wait.
        shared.arbiter().proposal_finished(command.id());
    }

    /// Delivers the verdict on an accepted command with one or more transactions, and queues those that the files lack.
    /// `new_incarnation` is for a transaction that creates its database, and so names no incarnation itself.
    fn apply_commits(
        self,
        entry: EntryId,
        command: &Command,
        verdict: Verdict,
        new_incarnation: Incarnation,
    ) {
        let shared = self.catalog.shared();
        let commits = command.commits();
        // Record each database's last entry, and the time of its last commit.
        for commit in commits {
            self.catalog.last_entries().note(&commit.database, entry.index);
            if let Some(database) = self.catalog.find(&commit.database) {
                database.storage().last_commit().note_commit(shared, entry.index, commit);
            }
        }
        // A local writer that waits for the verdict has put the pages into the files itself, so nothing has to be
        // queued. There are two exceptions, in which `enqueue` finds out for each database whether the pages are there:
        //
        // - The entry has the commits of several databases. After a restart of the daemon, only some of them may still
        //   have those commits in their WALs.
        // - The transaction creates its database. It is accepted even if a deletion has removed the writer's files.
        let is_exception = commits.len() > 1 || commits[0].incarnation.is_none();
        let local_pages = shared.proposer.deliver_verdict(command.id(), verdict, entry);
        if local_pages == LocalPages::MayBeMissing || is_exception {
            for commit in commits {
                self.enqueue(entry, commit, commit.incarnation.unwrap_or(new_incarnation));
            }
        }
    }

    /// Removes the database that this entry has deleted. It blocks the thread.
    fn apply_deletion(self, database: &DatabaseName, entry: EntryId) {
        // The deletion takes effect now, while earlier changes of the tree may still be queued. So it is noted, and a
        // lookup of this name waits until the tree has caught up.
        let tree_shows = |index| {
            self.catalog
                .find(&DatabaseName::tree())
                .is_none_or(|tree| tree.state().is_visible(index))
        };
        self.catalog.deletions().note(database, entry.index, tree_shows);
        // During the replay, files that hold a later entry belong to a newer database of this name, which may be open.
        let is_newer = |existing: Arc<Database>| existing.store().applied().index > entry.index;
        if self.catalog.find(database).is_some_and(is_newer) {
            return;
        }
        self.catalog.last_entries().forget(database);
        // The "mark" is the log's commit index on disk. With it synced, the deletion is replayed after a power loss,
        // and only then may the files go.
        if let Err(error) = self.catalog.shared().group.sync_committed_mark() {
            tracing::error!(%database, %error, "the log's mark cannot be synced; stopping");
            stop_to_recover();
        }
        self.catalog.remove(database);
    }

    /// Queues an accepted transaction for its database, which is created if this node does not have it yet.
    fn enqueue(self, entry: EntryId, commit: &Commit, incarnation: Incarnation) {
        let shared = self.catalog.shared();
        let existed = self.catalog.find(&commit.database).is_some();
        let new = commit.new;
        let payload = commit.payload.clone();
        let page_size = commit.page_size;
        let since = shared.now();
        let queued = Queued { entry, incarnation, new, page_size, payload, since };
        loop {
            let Ok(database) = self.catalog.find_or_create_or_eio(&commit.database) else {
                stop_to_recover()
            };
            if !existed {
                // `apply_commits` found no database in which to record the time of this commit.
                database.storage().last_commit().note_commit(shared, entry.index, commit);
            }
            // Files that already hold this entry, as they may during the replay, are not changed by it again.
            if database.store().applied().index >= entry.index {
                return;
            }
            if database.enqueue(&queued) {
                break;
            }
            // A program has just unlinked an empty database of this name, which is about to leave the catalog. The next
            // round creates a new one.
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
