//! This node's election timer: it decides when to campaign. The [`campaign`] module has the pre-vote and the election.
//!
//! openraft has a timer too, but that is set so long that it does not fire first. The reason is that a leader whose
//! quorum takes longer than openraft's timeout to answer refuses writes (`ensure_writable_leader_handler` in
//! `core/raft_core.rs`, 0.10.2), and the timeout is fixed at the start. So one that suits a LAN would stop a leader whose
//! quorum is far away.
//!
//! A follower campaigns in two cases ([`LeaderHealth`]):
//!
//! - **The leader is silent.** With each heartbeat, the follower grants its leader a *lease*, during which it votes for
//!   nobody else. It campaigns when the lease and then a random election timeout have passed.
//! - **The leader is dead,** that is, its process is known to have ended. Nobody waits for the lease then. The
//!   survivors campaign in the order of their ids, [`STAGGER`] apart. If the leader was not dead after all, that costs
//!   an election.
//!
//! A cluster of two nodes has a third voter without data, the *witness*. A node that has lost the other one can borrow
//! the witness's vote, and win with it. So the timer starts over when that happens.
//!
//! Each decision rests on a [`CoreState`], a copy of openraft's state. Its `vote.node` is this node's leader, or the
//! candidate for which it has voted last, and `silence()` is the time since that vote or the leader's last message.
//!
//! None of this bears on safety. An election is an ordinary one, which only a node with an up-to-date log wins, and
//! reads rely on no lease, so a replaced leader confirms none.

mod campaign;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{RwLock, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::joining::Participation;
use super::status::quorum_age;
use super::timers::Timers;
use super::view::CoreState;
use crate::RaftError;
use crate::config::RaftConfig;
use crate::links::Links;
use crate::log::Log;
use crate::spare_streams::SpareStreams;
use crate::state_machine::Raft;
use crate::witness::WitnessProxy;
use litefs_py_base::{NodeId, panics};

/// The survivors of a dead leader campaign this far apart, so that on a LAN only one of them has to.
const STAGGER: Duration = Duration::from_millis(20);

/// What a follower knows of its leader.
enum LeaderHealth {
    Alive { lease_left: Duration },
    Silent { since_lease_ended: Duration },
    Dead { known_for: Duration },
}

/// The election timer of this node, and its side of other nodes' pre-votes.
pub struct Elections {
    id: u64,
    /// The lengths of the lease and of the election timeout, which adapt to the delays of the network.
    pub timers: Timers,
    /// The streams for entries that this node opens before it campaigns, so that it can lead without delay.
    pub spare_streams: Arc<SpareStreams>,
    links: Arc<dyn Links>,
    log: Log,
    /// Says whether this node may vote at all. It may not while it recovers a lost log.
    participation: Arc<Participation>,
    /// Casts the witness's vote while this node has borrowed it.
    witness_proxy: Arc<WitnessProxy>,
    /// Whether this node has just started, and must not campaign before [`Self::allow_campaigning`].
    is_deferred: AtomicBool,
    /// The last leader whose process died, and when this node learned of that.
    dead_leader: watch::Sender<Option<(NodeId, Instant)>>,
    /// The number of pre-votes that this node has granted to better candidates. If it grows during this node's own
    /// pre-vote, this node leaves the election to that candidate, so that the two do not split the vote.
    concessions: AtomicU64,
    /// It is locked for writing during this node's own election, when the node grants no pre-vote.
    candidacy: RwLock<()>,
}

impl Elections {
    pub fn new(
        config: &RaftConfig,
        links: &Arc<dyn Links>,
        log: &Log,
        participation: &Arc<Participation>,
        witness_proxy: &Arc<WitnessProxy>,
        is_deferred: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            id: config.id.0,
            timers: Timers::new(config.heartbeat, config.election),
            spare_streams: SpareStreams::new(links),
            links: Arc::clone(links),
            log: log.clone(),
            participation: Arc::clone(participation),
            witness_proxy: Arc::clone(witness_proxy),
            is_deferred: AtomicBool::new(is_deferred),
            dead_leader: watch::Sender::default(),
            concessions: AtomicU64::new(0),
            candidacy: RwLock::default(),
        })
    }

    /// Starts the task that campaigns when that is due. It runs until Raft stops.
    pub fn start(self: &Arc<Self>, raft: &Raft) -> JoinHandle<()> {
        tokio::spawn(panics::watch_task(Arc::clone(self).watch_leader(raft.clone())))
    }

    pub fn allow_campaigning(&self) {
        self.is_deferred.store(false, Ordering::Relaxed);
    }

    pub fn note_dead_leader(&self, leader: NodeId) {
        self.dead_leader.send_replace(Some((leader, Instant::now())));
    }

    /// Campaigns whenever that is due. The first two branches cancel the present wait or attempt, so that the next one
    /// takes their news into account.
    async fn watch_leader(self: Arc<Self>, raft: Raft) {
        let mut dead_leader = self.dead_leader.subscribe();
        loop {
            tokio::select! {
                biased;
                // This node has borrowed the witness's vote, so it can win without the other node.
                () = self.witness_proxy.next_loan() => {}
                _ = dead_leader.changed() => {}
                attempt = self.campaign_when_due(&raft) => if attempt.is_err() { return },
            }
        }
    }

    /// Makes one attempt when it is due, and then pauses for an election timeout.
    async fn campaign_when_due(&self, raft: &Raft) -> Result<(), RaftError> {
        let election_timeout = self.timers.draw_election_timeout();
        let core = self.wait_until_due(raft, election_timeout).await?;
        self.campaign(raft, &core).await?;
        sleep(election_timeout).await;
        Ok(())
    }

    /// Waits until this node should campaign, and returns openraft's state at that moment.
    async fn wait_until_due(
        &self,
        raft: &Raft,
        election_timeout: Duration,
    ) -> Result<CoreState, RaftError> {
        loop {
            let core = CoreState::read(raft).await?;
            let time_to_next_check = match self.leader_health(&core) {
                _ if !self.may_campaign(&core) => election_timeout,
                LeaderHealth::Alive { lease_left } => lease_left,
                LeaderHealth::Silent { since_lease_ended } => {
                    self.prepare_to_lead(&core);
                    election_timeout.saturating_sub(since_lease_ended)
                }
                LeaderHealth::Dead { known_for } => {
                    self.prepare_to_lead(&core);
                    self.own_stagger(&core).saturating_sub(known_for)
                }
            };
            if time_to_next_check.is_zero() {
                return Ok(core);
            }
            let wake_at = Instant::now() + time_to_next_check;
            sleep_until(wake_at).await;
            // A follower that was too busy to wake this task in time may not have read its heartbeats either. The timers
            // remember such a delay, and allow for it in the lease.
            if !core.is_leader {
                self.timers.note_delay(wake_at.elapsed(), Instant::now());
            }
        }
    }

    fn leader_health(&self, core: &CoreState) -> LeaderHealth {
        let lease = self.lease(core);
        let silence = core.silence();
        if let Some(known_for) = self.leader_known_dead_for(core) {
            LeaderHealth::Dead { known_for }
        } else if silence < lease {
            LeaderHealth::Alive { lease_left: lease.saturating_sub(silence) }
        } else {
            LeaderHealth::Silent { since_lease_ended: silence.saturating_sub(lease) }
        }
    }

    /// How long this node has known that its leader is dead, or `None` if the leader is not known to be dead.
    fn leader_known_dead_for(&self, core: &CoreState) -> Option<Duration> {
        let (leader, learned_at) = (*self.dead_leader.borrow())?;
        // The last messages of a dead leader may arrive after the news of its death. One that comes a whole lease later
        // shows that it is alive again.
        let kept_sending_for = learned_at.elapsed().saturating_sub(core.silence());
        let is_alive_again = kept_sending_for >= self.lease(core);
        (core.follows(leader) && !is_alive_again).then(|| learned_at.elapsed())
    }

    /// Opens the streams that this node needs if it wins.
    fn prepare_to_lead(&self, core: &CoreState) {
        for voter in self.other_survivors(core) {
            self.spare_streams.prepare(voter);
        }
    }

    /// How long after the death of the leader it is this node's turn to campaign.
    fn own_stagger(&self, core: &CoreState) -> Duration {
        let lower_ids = self.other_survivors(core).into_iter().filter(|id| *id < self.id).count();
        STAGGER * lower_ids as u32
    }

    /// The ids of the other voting nodes, apart from the lost leader, or the candidate for which this node has voted last.
    fn other_survivors(&self, core: &CoreState) -> Vec<u64> {
        let ids = core.voting_nodes().into_iter().map(|voter| voter.0);
        ids.filter(|id| ![self.id, core.vote.node].contains(id)).collect()
    }

    /// Whether this node is a voter that could campaign. A single voter need not, because openraft elects it without a
    /// timer.
    fn may_campaign(&self, core: &CoreState) -> bool {
        let voters = core.voting_nodes();
        !core.is_leader
            && voters.contains(&NodeId(self.id))
            && voters.len() > 1
            && self.participation.is_full_member()
            && !self.is_deferred.load(Ordering::Relaxed)
    }

    /// Whether this node is free to vote for another leader: its lease has ended, or it leads and has long lost its
    /// quorum.
    pub fn has_no_leader(&self, raft: &Raft, core: &CoreState) -> bool {
        if core.is_leader {
            return quorum_age(raft).is_some_and(|age| age >= self.timers.lease_max());
        }
        core.silence() >= self.lease(core)
    }

    /// The lease of the node for which this one has voted, or zero if it has voted for itself. A candidate gets a lease
    /// like a leader, because its first heartbeat takes a round trip.
    fn lease(&self, core: &CoreState) -> Duration {
        if core.vote.node == self.id { Duration::ZERO } else { self.timers.lease(Instant::now()) }
    }
}
