//! The Raft state machine, which openraft drives.
//!
//! It has two parts. The replicated [`State`] is in memory: the cluster's metadata, and the number and checksum of each
//! database's last transaction. The databases themselves are behind the trait [`Replica`], which is told of each entry
//! with an [`Applied`].
//!
//! Building a snapshot copies nothing: it syncs the databases and writes the `State` to the *state file*, after which
//! the log may be purged. The *committed mark* is the commit index as the log stores it, and a restart replays the log
//! from the state file up to that mark.
//!
//! # Rules
//! - **No database gets ahead of the log.** A node applies only what its log has synced, and the committed mark is
//!   durable before pages reach a database file. Otherwise a database could, after a crash, have transactions that the
//!   replayed log does not have.
//! - **The log is purged last.** The node first writes the pages into the database, then syncs the database, its
//!   directory and its metadata, and only then purges the log. Otherwise a crash could lose transactions that are
//!   neither in the log nor in the database.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::alias::SnapshotOf;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::blocking::blocking;
use crate::log::{Log, wait_durable};
use crate::membership::Membership;
use crate::replica::{Applied, Replica};
use crate::snapshot::SnapshotData;
use crate::state_file::StateFile;
use crate::types::{
    Entry, LogId, Payload, Proposal, ProposalResponse, SnapshotMeta, StoredMembership, Types,
    entry_id, log_id,
};
use crate::wire::WireMeta;
use litefs_py_base::{ClusterVersion, EntryId};
use litefs_py_logic::cluster::{Change, Digests, State};
use litefs_py_supervision::Job;

/// The pause before the state is made durable again, if an application kept a database busy.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The handle of openraft, running with this state machine.
pub type Raft = openraft::Raft<Types, Machine>;

type Snapshot = SnapshotOf<Types, SnapshotData>;

/// The replicated state and the membership, as of the entry `applied`. That is `None` before the first entry.
#[derive(Clone, Default)]
pub struct AppliedState {
    pub state: Arc<State>,
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
}

impl AppliedState {
    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }
}

/// The state machine, as openraft and the rest of the node share it.
pub struct SharedMachine {
    current: Mutex<AppliedState>,
    /// A checksum over all databases after each recent entry. Members compare these, so that different data does not go
    /// unnoticed. Whoever needs both locks takes `current` first.
    pub digests: Mutex<Digests>,
    /// The last entry that was applied.
    last_applied: watch::Sender<Option<EntryId>>,
    /// A notification after each snapshot, and after each [`Change`] of the cluster's metadata.
    pub changes: watch::Sender<()>,
    pub replica: Arc<dyn Replica>,
    pub file: StateFile,
    pub log: Log,
    /// Whether an entry is applied only once the log has synced it. This is `false` only in openraft's test suite, which
    /// applies entries that were never in a log.
    waits_for_log: bool,
}

impl SharedMachine {
    pub fn new(
        replica: Arc<dyn Replica>,
        file: StateFile,
        log: Log,
        initial: AppliedState,
    ) -> Self {
        let last_applied = watch::Sender::new(initial.applied.as_ref().map(entry_id));
        let digests = Mutex::new(Digests::from_state(&initial.state));
        let changes = watch::Sender::default();
        Self {
            current: Mutex::new(initial),
            digests,
            last_applied,
            changes,
            replica,
            file,
            log,
            waits_for_log: true,
        }
    }

    /// Lets the machine apply entries that the log does not have, for openraft's test suite.
    #[cfg(test)]
    pub fn without_waiting_for_log(mut self) -> Self {
        self.waits_for_log = false;
        self
    }

    /// A copy of the current state. It shares the `State`, which is cloned only if an entry is applied while the copy
    /// exists.
    pub fn current_state(&self) -> AppliedState {
        self.current.lock().clone()
    }

    /// The cluster's version, which limits the features that may be used during an upgrade.
    pub fn version(&self) -> ClusterVersion {
        self.current.lock().state.version()
    }

    pub fn applied(&self) -> watch::Receiver<Option<EntryId>> {
        self.last_applied.subscribe()
    }

    /// Makes `target` durable in this order: committed mark, databases, state file. Only then is the log told that it
    /// may be purged up to the last entry of `target`.
    async fn make_durable(self: &Arc<Self>, target: AppliedState) -> io::Result<()> {
        let Some(applied) = target.applied.as_ref().map(entry_id) else { return Ok(()) };
        let shared = Arc::clone(self);
        blocking(move || {
            // A failed log never recovers, so its error gets the kind `Other`, which `is_temporary` does not accept.
            shared.sync_committed().map_err(io::Error::other)?;
            shared.replica.make_durable(applied)?;
            let meta = WireMeta::from_openraft(target.applied.as_ref(), &target.membership);
            shared.file.write(&meta, &target.state)?;
            shared.log.note_state_file_reaches(applied.index);
            Ok(())
        })
        .await
    }

    /// Durably marks the applied entries as committed, which must happen before any of them is written into a database
    /// file. Otherwise that file could be ahead of what a restart replays. Blocks until the log's writer has synced the
    /// mark.
    pub fn sync_committed(&self) -> io::Result<()> {
        wait_durable(|done| self.log.sync_committed(done))
    }
}

/// The handle of the state machine that openraft owns.
pub struct Machine(pub Arc<SharedMachine>);

impl Machine {
    /// Applies one committed entry to the state, and then passes it to the replica.
    async fn apply_entry(&self, entry: Entry) -> io::Result<ProposalResponse> {
        let id = entry_id(&entry.log_id);
        // openraft applies entries that a majority has synced. This node must have synced them too, or a crash could
        // leave its databases ahead of its log.
        if self.0.waits_for_log {
            self.0.log.wait_flushed(id.index).await?;
        }
        let is_change = matches!(entry.payload, Payload::Normal(Proposal::Change(_)));
        let (report, response) = self.apply_to_state(entry);
        self.0.replica.applied(report);
        self.0.last_applied.send_replace(Some(id));
        if is_change {
            self.0.changes.send_replace(());
        }
        Ok(response)
    }

    /// Applies an entry to the state in memory. Returns the report for the replica, and the response for the proposer.
    fn apply_to_state(&self, entry: Entry) -> (Applied, ProposalResponse) {
        let id = entry_id(&entry.log_id);
        // The report has only the parts that the entry changes.
        let mut report = Applied {
            entry: id,
            command: None,
            effect: None,
            membership: None,
            applications: None,
            learners: None,
        };
        let mut response = ProposalResponse::default();
        let mut current = self.0.current.lock();
        let mut digests = self.0.digests.lock();
        let state = Arc::make_mut(&mut current.state);
        match entry.payload {
            // `skip` only advances the state's last applied entry.
            Payload::Blank => state.skip(id),
            Payload::Membership(new) => {
                state.skip(id);
                current.membership = StoredMembership::new(Some(entry.log_id), new);
                report.membership = Some(Membership::from_stored(&current.membership));
            }
            // An operation on the data, such as a transaction. `digests.apply` applies it to `state`, and updates the
            // checksum. The effect says what it did, or why it was refused.
            Payload::Normal(Proposal::Command(command)) => {
                report.effect = Some(digests.apply(state, id, &command));
                report.command = Some(command);
            }
            // A change of the cluster's metadata. If the state refuses it, the proposer gets the reason.
            Payload::Normal(Proposal::Change(change)) => {
                response = ProposalResponse(state.apply_change(id, &change).err());
                if matches!(change, Change::Application(_)) {
                    report.applications = Some(Arc::clone(state.applications()));
                } else {
                    report.learners = Some(state.registry().learners());
                }
            }
        }
        current.applied = Some(entry.log_id);
        digests.note_applied(id);
        (report, response)
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let current = self.0.current.lock();
        Ok((current.applied, current.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let response = self.apply_entry(entry).await?;
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { shared: Arc::clone(&self.0), target: self.0.current_state() }
    }

    /// Installs a snapshot from the leader: first its databases, then the state file, and last the state in memory.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let new = AppliedState {
            state: Arc::clone(&snapshot.state),
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
        };
        let Some(applied) = new.applied.as_ref().map(entry_id) else { return Ok(()) };
        let shared = Arc::clone(&self.0);
        let installed = new.clone();
        blocking(move || {
            let mut databases = snapshot.into_databases()?.into_iter();
            shared.replica.install_snapshot(&installed.state, &mut databases)?;
            let meta = WireMeta::from_openraft(installed.applied.as_ref(), &installed.membership);
            shared.file.write(&meta, &installed.state)?;
            Ok(())
        })
        .await?;
        *self.0.digests.lock() = Digests::from_state(&new.state);
        *self.0.current.lock() = new;
        self.0.last_applied.send_replace(Some(applied));
        self.0.changes.send_replace(());
        // The log waits for this before it drops the entries that the snapshot replaces.
        self.0.log.note_state_file_reaches(applied.index);
        Ok(())
    }

    /// Returns a snapshot that refers to the live state and databases. Nothing is copied until it is sent.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let current = self.0.current_state();
        Ok(current.applied.is_some().then(|| live_snapshot(&self.0, &current)))
    }
}

/// A snapshot with this state, which refers to the node's live databases and copies none of them.
fn live_snapshot(shared: &SharedMachine, applied: &AppliedState) -> Snapshot {
    Snapshot {
        meta: applied.meta(),
        snapshot: SnapshotData::live(Arc::clone(&applied.state), Arc::clone(&shared.replica)),
    }
}

/// Whether making the state durable may succeed later: an application keeps a database busy, or the disk is full.
fn is_temporary(error: &io::Error) -> bool {
    use io::ErrorKind::{ResourceBusy, StorageFull, TimedOut};
    matches!(error.kind(), TimedOut | ResourceBusy | StorageFull)
}

/// Makes the state durable, which openraft calls building a snapshot.
pub struct Builder {
    shared: Arc<SharedMachine>,
    /// The state at the moment when openraft asked for the snapshot.
    target: AppliedState,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        // Returning an error stops openraft, so temporary ones are retried. `Job::retry` repeats an attempt until that
        // returns `Ok`, which here wraps the final outcome. The job's name appears in warnings.
        let attempt = || async {
            match self.shared.make_durable(self.target.clone()).await {
                Err(error) if is_temporary(&error) => Err(error),
                final_outcome => Ok(final_outcome),
            }
        };
        Job::new("purging the log", RETRY_DELAY).retry(attempt).await?;
        Ok(live_snapshot(&self.shared, &self.target))
    }
}

impl AppliedState {
    /// Converts the content of the state file.
    pub fn read(meta: &WireMeta, state: State) -> Result<Self, crate::wire::WireError> {
        Ok(Self {
            state: Arc::new(state),
            applied: meta.applied.map(log_id),
            membership: meta.membership()?,
        })
    }
}
