//! Derives events from the entries of the Raft log, as they are applied.
//!
//! Raft applies its log to a [`Replica`], which is the node's databases. [`Recorder`] wraps that replica and passes
//! every call on. On the way, it adds what each entry did, its [`EventPayload`]s, to the *backlog*, the list of the newest
//! events from which subscribers and webhooks read. It also broadcasts each change of the applications, for the history
//! of incidents.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::broadcast;

use litefs_py_base::console::EventMember;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};
use litefs_py_events::{Backlog, EventPayload, Placement, read_backlog, write_backlog};
use litefs_py_logic::cluster::State;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_raft::{
    Applied, IncomingDatabase, Membership, OutgoingDatabase, PageReader, Replica,
};

/// How many changes of the applications may wait for their reader.
const CHANGES_MAX: usize = 1024;

/// An entry of the log has changed the applications.
#[derive(Clone)]
pub struct ApplicationsChange {
    pub index: u64,
    pub before: Arc<Applications>,
    pub after: Arc<Applications>,
}

/// A [`Replica`] that records events, and leaves everything else to the databases.
pub struct Recorder {
    databases: Arc<dyn Replica>,
    /// The file of the backlog.
    path: PathBuf,
    pub backlog: Mutex<Backlog>,
    /// The applications as of the last applied entry.
    applications: Mutex<Arc<Applications>>,
    pub application_changes: broadcast::Sender<ApplicationsChange>,
}

impl Recorder {
    pub fn new(databases: Arc<dyn Replica>, path: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            databases,
            path,
            backlog: Mutex::default(),
            applications: Mutex::default(),
            application_changes: broadcast::Sender::new(CHANGES_MAX),
        })
    }
}

/// Builds the event that lists the cluster's members after a change.
fn members(membership: &Membership) -> EventPayload {
    let members = membership.members.iter().map(|(id, member)| EventMember {
        name: member.name.clone(),
        address: member.address.clone(),
        voter: membership.voters.contains(id),
    });
    EventPayload::Members(members.collect())
}

impl Replica for Recorder {
    /// Loads the backlog that the previous daemon has saved.
    fn on_replay_start(&self, state: &State) -> io::Result<()> {
        *self.backlog.lock() = Backlog::begin(state.applied(), read_backlog(&self.path));
        *self.applications.lock() = Arc::clone(state.applications());
        self.databases.on_replay_start(state)
    }

    /// Records the entry's events before it passes the entry on. Subscribers wake up when the databases have the entry,
    /// and must find its events then.
    fn applied(&self, applied: Applied) {
        let payloads = match &applied {
            // A command for a database, such as a transaction, with what the state machine has made of it.
            Applied { command: Some(command), effect: Some(effect), .. } => {
                EventPayload::from_command(command, *effect)
            }
            // A change of the voters takes two entries, and the second one completes it.
            Applied { membership: Some(membership), .. } if !membership.joint => {
                vec![members(membership)]
            }
            // A change of the applications. It is an event only if it changes an application's state or machine.
            Applied { applications: Some(after), .. } => {
                let before = std::mem::replace(&mut *self.applications.lock(), Arc::clone(after));
                let placement = Placement::changed(&before, after);
                let change = ApplicationsChange {
                    index: applied.entry.index,
                    before,
                    after: Arc::clone(after),
                };
                let _nobody_reads_yet = self.application_changes.send(change);
                placement.map(EventPayload::Application).into_iter().collect()
            }
            _ => Vec::new(),
        };
        self.backlog.lock().apply(applied.entry, payloads);
        self.databases.applied(applied);
    }

    /// Also saves the backlog, because the next start replays the log only from `up_to` on.
    fn make_durable(&self, up_to: EntryId) -> io::Result<()> {
        self.databases.make_durable(up_to)?;
        let records = self.backlog.lock().all();
        if let Err(error) = write_backlog(&self.path, &records) {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the backlog; the next start lacks the earlier events");
        }
        Ok(())
    }

    /// Empties the backlog, because this node never sees the entries that the snapshot replaces.
    fn install_snapshot(
        &self,
        state: &State,
        databases: &mut dyn Iterator<Item = IncomingDatabase>,
    ) -> io::Result<()> {
        *self.backlog.lock() = Backlog::begin(state.applied(), None);
        *self.applications.lock() = Arc::clone(state.applications());
        self.databases.install_snapshot(state, databases)
    }

    // The remaining methods serve the transfer of snapshots, and cause no events.
    fn open_for_sending(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<OutgoingDatabase> {
        self.databases.open_for_sending(name, incarnation, at_least)
    }

    fn open_local_pages(&self, name: &DatabaseName) -> Option<Box<dyn PageReader>> {
        self.databases.open_local_pages(name)
    }

    fn is_at(&self, name: &DatabaseName, incarnation: Incarnation, position: Position) -> bool {
        self.databases.is_at(name, incarnation, position)
    }

    fn note_snapshot_begun(&self) {
        self.databases.note_snapshot_begun();
    }
}
