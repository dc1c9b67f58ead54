//! Starts a [`RaftNode`], this node's member of the Raft group, which wraps openraft.
//!
//! [`RaftNode::assemble`] gets three interfaces from the daemon: `links` calls the other nodes, `replica` is the local
//! databases, to which committed entries are applied, and `staged` has the files of transactions that are too large for
//! a log entry. It then goes through these steps:
//!
//! 1. It opens the node's directory. That fails if an earlier process has *halted* at a *fork*, where its log
//!    contradicted the leader's in a committed entry.
//! 2. It chooses the [`StartMode`], because a node that may have lost its log must not vote yet.
//! 3. It loads the log and the *state file*, which has the replicated state as of one entry. [`align_log`] makes the
//!    two agree.
//! 4. It builds [`Services`], which answers the other nodes, and [`Network`], which calls them. Then it starts
//!    openraft, which replays the log from the state file's entry to the last one that is known to be committed.
//! 5. It enters the group as the mode says, and starts the background tasks.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use parking_lot::Mutex;

use super::{Inner, RaftNode, stopped};
use crate::RaftError;
use crate::blocking::blocking;
use crate::compaction::{Compactor, Pins, compact_by_size};
use crate::config::{Compaction, RaftConfig};
use crate::group::elections::Elections;
use crate::group::joiner::Joiner;
use crate::group::joining::Participation;
use crate::group::members::bootstrap;
use crate::group::read_index::ReadIndex;
use crate::group::status;
use crate::history::ForkDetector;
use crate::history::halt::Halt;
use crate::links::Links;
use crate::log::Log;
use crate::log::disk::{Directory, Disk};
use crate::log::staged::StagedFiles;
use crate::network::client::Network;
use crate::network::replication_health::ReplicationHealth;
use crate::network::server::Services;
use crate::replica::Replica;
use crate::snapshot::pages::Inbox;
use crate::snapshot::staged::StagedTransfer;
use crate::state_file::StateFile;
use crate::state_machine::{AppliedState, Machine, Raft, SharedMachine};
use crate::types::entry_id;
use crate::witness::{WitnessLink, WitnessProxy};
use litefs_py_base::{NodeId, panics};

/// How a starting node enters the group.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartMode {
    /// The node may have lost a log. It first asks the others, and catches up before it votes.
    Join,
    /// The node is a full member, but neither founds a group nor campaigns before [`RaftNode::allow_campaigning`].
    Deferred,
    /// The node is a full member, and founds the group at once if the configuration has its first members.
    Active,
}

impl StartMode {
    fn new(participation: &Participation, config: &RaftConfig) -> Self {
        if !participation.is_full_member() {
            Self::Join
        } else if config.defers_campaigning {
            Self::Deferred
        } else {
            Self::Active
        }
    }
}

impl RaftNode {
    pub(super) async fn assemble(
        config: RaftConfig,
        links: Arc<dyn Links>,
        replica: Arc<dyn Replica>,
        staged: Arc<dyn StagedFiles>,
    ) -> Result<RaftNode, RaftError> {
        // Open the directory. `Halt::open` fails if an earlier process has halted at a fork.
        let halt = Halt::open(&config.directory)?;
        let io_error = |source| RaftError::Directory { path: config.directory.clone(), source };
        let disk = Directory::new(&config.directory.join("log")).map_err(io_error)?;
        crate::snapshot::pages::clean(&config.directory, SystemTime::now()).map_err(io_error)?;
        let (file, content) = StateFile::open(&config.directory)?;

        // Decide how far this node may take part. With an empty directory it has to join first, unless it cannot have
        // lost a log: it has no peers, or its id was never used before.
        let began_empty = content.is_none() && disk.list().map_err(io_error)?.is_empty();
        let nothing_to_forget = config.peers.is_empty() || config.has_new_id;
        let participation = Participation::open(&config.directory, began_empty, nothing_to_forget);
        let participation = Arc::new(participation.map_err(io_error)?);
        let mode = StartMode::new(&participation, &config);
        let settings = Arc::new(config.openraft(mode == StartMode::Active)?);

        // Load the state file and the log, and prepare the replay.
        let stored = match content {
            Some((meta, state)) => AppliedState::read(&meta, state)?,
            None => AppliedState::default(),
        };
        let on_fatal = || Arc::clone(&config.on_fatal);
        let log = Log::open(Arc::new(disk), config.log, Arc::clone(&staged), on_fatal())?;
        align_log(&log, &stored)?;
        // A pin keeps entries from being purged while a snapshot is sent. The network and the compactor share the pins.
        let pins = Arc::new(Pins::default());
        begin_replay(&replica, &stored).await?;
        let machine = Arc::new(SharedMachine::new(Arc::clone(&replica), file, log.clone(), stored));

        // Build both sides of the network, and start openraft, which replays the committed entries.
        let is_deferred = mode == StartMode::Deferred;
        // The *witness* is a voter without data. The proxy casts the witness's vote while this node has borrowed it.
        let proxy = WitnessProxy::new(log.clone());
        let services = Arc::new(Services {
            elections: Elections::new(&config, &links, &log, &participation, &proxy, is_deferred),
            raft: OnceLock::new(),
            participation: Arc::clone(&participation),
            log: log.clone(),
            fork_detector: ForkDetector::open(&config.directory, &log, &links),
            halt_file: halt,
            staged: StagedTransfer { links: Arc::clone(&links), files: Arc::clone(&staged) },
            inbox: Inbox::new(&config.directory, replica, Arc::default()),
            health: ReplicationHealth::default(),
            pacer: Arc::default(),
            read_index: ReadIndex::new(config.id, Arc::clone(&links)),
            witness_proxy: proxy,
            witness: WitnessLink::new(&config, &machine),
        });
        let network = build_network(config.id, &services, &pins);
        let raft =
            Raft::new(config.id.0, settings, network, log.clone(), Machine(Arc::clone(&machine)))
                .await
                .map_err(stopped)?;
        // Cannot fail: it is set only here.
        let _ = services.raft.set(raft.clone());

        // Start the election timer, and enter the group. `config.bootstrap` has the first members of a new group.
        let mut tasks = vec![services.elections.start(&raft)];
        let mut first_members = None;
        match mode {
            StartMode::Join => {
                let joiner = Joiner {
                    participation,
                    raft: raft.clone(),
                    log: log.clone(),
                    links: Arc::clone(&links),
                    id: config.id,
                    peers: config.peers,
                    founded: config.was_founded,
                    bootstrap: config.bootstrap,
                    applied: machine.applied(),
                };
                tasks.push(joiner.start(on_fatal()));
            }
            StartMode::Deferred => first_members = config.bootstrap,
            StartMode::Active => {
                if let Some(members) = config.bootstrap {
                    bootstrap(&raft, members).await?;
                }
            }
        }

        // Start the tasks that compact the log, report an unexpected end of openraft, and publish leader and members.
        let compactor = build_compactor(&raft, &services, &machine, pins, config.compaction);
        let stopping = Arc::new(AtomicBool::new(false));
        tasks.push(tokio::spawn(status::watch_end(raft.clone(), stopping.clone(), on_fatal())));
        let compact = compact_by_size(Arc::clone(&compactor), Arc::clone(&stopping), on_fatal());
        tasks.push(tokio::spawn(panics::watch_task(compact)));
        let (leadership, membership, watchers) = status::spawn_publishers(&raft, machine.applied());
        tasks.extend(watchers);
        // The pacer batches the entries that a leader sends to its followers.
        services.pacer.set_membership(membership.clone());
        let inner = Inner {
            id: config.id,
            raft,
            log,
            machine,
            links,
            services,
            staged,
            compactor,
            first_members: Mutex::new(first_members),
            began_empty,
            leadership,
            membership,
            stopping,
            tasks,
        };
        Ok(RaftNode { inner: Arc::new(inner) })
    }
}

/// Builds the sending side of the network from the parts that it shares with the answering side.
fn build_network(id: NodeId, services: &Services, pins: &Arc<Pins>) -> Network {
    Network {
        id,
        links: Arc::clone(&services.staged.links),
        spare_streams: Arc::clone(&services.elections.spare_streams),
        log: services.log.clone(),
        fork_detector: Arc::clone(&services.fork_detector),
        participation: Arc::clone(&services.participation),
        pacer: Arc::clone(&services.pacer),
        pins: Arc::clone(pins),
        transfers: Arc::clone(&services.inbox.transfers),
        proxy: Arc::clone(&services.witness_proxy),
    }
}

fn build_compactor(
    raft: &Raft,
    services: &Services,
    machine: &Arc<SharedMachine>,
    pins: Arc<Pins>,
    bounds: Compaction,
) -> Arc<Compactor> {
    Arc::new(Compactor {
        raft: raft.clone(),
        log: services.log.clone(),
        fork_detector: Arc::clone(&services.fork_detector),
        machine: Arc::clone(machine),
        pins,
        staged: Arc::clone(&services.staged.files),
        bounds: Mutex::new(bounds),
        purge_goal: Mutex::default(),
    })
}

/// Gives the replica the state on which the log is about to be replayed.
async fn begin_replay(replica: &Arc<dyn Replica>, stored: &AppliedState) -> Result<(), RaftError> {
    let replica = Arc::clone(replica);
    let state = Arc::clone(&stored.state);
    blocking(move || replica.on_replay_start(&state)).await.map_err(stopped)
}

/// Makes the log agree with `stored`, the content of the state file. The two differ if the last process has ended after
/// it installed a snapshot, and before it dropped the log that the snapshot replaces.
fn align_log(log: &Log, stored: &AppliedState) -> Result<(), RaftError> {
    let last_applied = stored.applied.as_ref().map(entry_id);
    // If the log is purged beyond the state file, the entries between the two are lost.
    if let Some(purged) = log.purged()
        && last_applied.is_none_or(|entry| entry.index < purged.index)
    {
        let state = last_applied.map(|entry| entry.index);
        return Err(RaftError::Gap { purged: purged.index, state });
    }
    let Some(last_applied) = last_applied else { return Ok(()) };
    log.note_state_file_reaches(last_applied.index);

    // The two agree if the state file's last entry is in the log, or is the last one that was purged from it.
    let agrees =
        log.id_at(last_applied.index).or(log.purged()).is_some_and(|id| id == last_applied);
    if !agrees {
        // Empty the log, and let it continue after `last_applied`. No committed entry is lost: either the log ends
        // before that entry, or it contradicts that committed entry, and then its later entries were never committed
        // either.
        tracing::info!(
            state = ?last_applied,
            "the Raft log is older than the state file and continues after it"
        );
        log.truncate_after(log.purged()).map_err(stopped)?;
        log.purge(last_applied).map_err(stopped)?;
    }
    Ok(())
}
