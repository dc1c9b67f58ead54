//! Connects Raft to the databases: implements [`Replica`], through which Raft applies entries, makes them durable
//! before it purges its log, and sends and installs snapshots.
//!
//! This file only passes the calls on. [`super::entry_applier`] handles the entries, and [`super::transfer`] the
//! snapshots.
//!
//! Directories and ordinary files are stored in an internal database, the *tree*. To be fast, some of their changes are
//! first logged as small *records*, in *batches*. A later transaction *folds* the records, that is, writes them into
//! the tree. An *incarnation* identifies one life of a database's name, from its creation to its deletion.

use std::io;
use std::time::Duration;

use super::counters::count;
use super::databases::AllDatabases;
use super::retry::wait_until;
use super::transfer::durability::all_durable;
use super::transfer::snapshots::SnapshotInstall;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};
use litefs_py_logic::cluster::State;
use litefs_py_raft::{Applied, IncomingDatabase, OutgoingDatabase, PageReader, Replica};
use litefs_py_store::StoreError;

/// How long a purge waits for a database that an application keeps busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);

/// Before the tree is sent in a snapshot, its records should be folded into it. The wait for that is limited, because
/// the fold may need the vote of the very node that waits for the snapshot. That node then gets the records from the
/// snapshot's state or from the log.
const FOLD_TIMEOUT: Duration = Duration::from_secs(3);

impl Replica for AllDatabases {
    /// Takes the state on top of which the log is replayed at the start: the transaction ids that this node has used, the
    /// batches, the applications and the learners. Databases whose files are missing or older than that state are marked
    /// to be fetched from another node.
    fn on_replay_start(&self, state: &State) -> io::Result<()> {
        self.shared().proposer.skip_used_ids(state);
        self.shared().committed_batches.take_state(state);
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
            let is_cancelled = || self.shared().long_work.was_cancelled(&database.name);
            // An entry is visible once it is in the files. The text completes the error of a timeout.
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
