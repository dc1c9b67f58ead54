//! Connects Raft to the databases: implements [`Replica`], through which Raft applies entries, makes them durable before it
//! purges its log, and sends and installs snapshots.
//!
//! By the time an entry arrives here, the cluster's state machine has accepted or refused its command, which is the
//! *verdict*. [`LogEntries`] passes that to the local writer that waits for it, whose pages are in the files already. Any
//! other accepted transaction goes into the queue of its database, and is written to the files later.
//!
//! Directories and ordinary files are stored in an internal database, the *tree*. Some of their changes are logged as
//! batches of *records* instead, which a later transaction *folds* into the tree. An *incarnation* is one life of a
//! database's name, from its creation to its deletion.

use std::io;
use std::time::Duration;

use super::counters::count;
use super::databases::AllDatabases;
use super::retry::wait_until;
use super::transfer::durability::all_durable;
use super::transfer::snapshots::SnapshotInstall;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};
use litefs_py_logic::cluster::State;
use litefs_py_raft::{Applied, IncomingDatabase, Offered, Pages, Replica};
use litefs_py_store::StoreError;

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

/// Converts an error of the store, with an `ErrorKind` that distinguishes temporary errors from those that stop the node.
fn not_yet(error: StoreError) -> io::Error {
    match error {
        StoreError::Busy { .. } | StoreError::Unpublished { .. } => {
            io::Error::new(io::ErrorKind::ResourceBusy, error)
        }
        _ if error.is_disk_full() => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => io::Error::other(error),
    }
}
