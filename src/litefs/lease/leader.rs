//! The leader's part in the lease: it ends a lease that is not renewed, and chooses the next
//! primary when nobody holds it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::election::{Choice, Election, choose};
use crate::messages::StatusCall;
use crate::node::Litefs;
use crate::positions::LitefsStatus;
use crate::timing;
use litefs_py_base::NodeId;
use litefs_py_base::clock::unix_ms;
use litefs_py_logic::cluster::{End, LeaseChange};
use litefs_py_mesh::{Call, PeerEventKind};

/// The interval between checks while no log entry arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shorter interval during the first seconds without a primary.
const VACANCY_POLL_INTERVAL: Duration = Duration::from_millis(20);
const VACANCY_POLL_DURATION: Duration = Duration::from_secs(5);
/// If a check comes this long after the previous one, the process was paused.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long a node may take to report its positions.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a change of the lease may take.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the chosen node may take to acquire the lease before another election.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a node that has more transactions, before the others continue without them.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// What the leader remembers between two checks.
#[derive(Default)]
struct Vacancy {
    term: u64,
    /// Since when nobody holds the lease.
    since: Option<Instant>,
    /// When a node was last chosen.
    chosen_at: Option<Instant>,
    /// The last warning, which is not repeated.
    warned: Option<String>,
}

/// Watches the lease while this node leads the Raft group. Runs until LiteFS has stopped.
pub async fn watch_lease(litefs: Arc<Litefs>) {
    let mut applied = litefs.raft.applied();
    let mut vacancy = Vacancy::default();
    let mut checked = Instant::now();
    loop {
        applied.mark_unchanged();
        if checked.elapsed() > PAUSE_MIN {
            litefs.lease.renewals.lock().restart();
        }
        if let Some(term) = litefs.leading() {
            if vacancy.term != term {
                vacancy = Vacancy { term, ..Vacancy::default() };
            }
            litefs.check_lease(&mut vacancy).await;
        }
        checked = Instant::now();
        let soon = vacancy.since.is_some_and(|since| since.elapsed() < VACANCY_POLL_DURATION);
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = sleep(if soon { VACANCY_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
        }
    }
}

impl Litefs {
    async fn check_lease(&self, vacancy: &mut Vacancy) {
        let state = self.raft.state();
        let Some(holder) = state.lease().holder() else {
            vacancy.since.get_or_insert_with(Instant::now);
            let chosen = state.lease().chosen().is_some();
            if !chosen || vacancy.chosen_at.is_none_or(|at| at.elapsed() > ACQUIRE_TIMEOUT) {
                self.choose(vacancy).await;
            }
            return;
        };
        vacancy.since = None;
        vacancy.chosen_at = None;
        let lost = timing::lost(Duration::from_millis(holder.ttl_ms));
        let overdue = self.lease.renewals.lock().end_if_overdue(
            vacancy.term,
            &holder.session,
            lost,
            Instant::now(),
        );
        if overdue {
            let name = self.name_of(holder.node);
            tracing::warn!("{name} has not renewed its lease for {lost:?}; the lease ends");
            let node = holder.node;
            let session = holder.session.clone();
            let change = LeaseChange::End { node, session, end: End::Expired, now_ms: unix_ms() };
            if let Err(error) = self.propose(change, COMMIT_TIMEOUT).await {
                tracing::warn!(why = error.to_string(), "cannot end the lease yet");
            }
        }
    }

    async fn choose(&self, vacancy: &mut Vacancy) {
        let answers = self.all_statuses().await;
        let membership = self.raft.membership().borrow().clone();
        let state = self.raft.state();
        let lease = state.lease();
        let waited = vacancy.since.is_some_and(|since| since.elapsed() > RETURN_TIMEOUT);
        // In a new cluster, the node that has all the data may be the last one to start.
        let all = membership.voters.iter().all(|voter| answers.contains_key(voter));
        if lease.tenures() == 0 && !all && !waited {
            return;
        }
        let asked = Election {
            voters: &membership.voters,
            answers: &answers,
            cluster_id: lease.cluster_id(),
            waited,
        };
        // Prefer the last holder, because applications may still be connected to it.
        let last = lease.history().back().map(|tenure| tenure.node);
        let why = match choose(&asked, lease.chosen().map(|chosen| chosen.node).or(last)) {
            Choice::Node(node) => {
                vacancy.chosen_at = Some(Instant::now());
                if lease.chosen().is_some_and(|chosen| chosen.node == node) {
                    return;
                }
                let change = LeaseChange::Choose { node, asked: None };
                match self.propose(change, COMMIT_TIMEOUT).await {
                    Ok(Ok(())) => {
                        vacancy.warned = None;
                        tracing::info!("{} is chosen as primary", self.name_of(node));
                        return;
                    }
                    Ok(Err(refused)) => refused.to_string(),
                    Err(error) => error.to_string(),
                }
            }
            Choice::NoMajority => "no quorum of the voters has reported its positions".to_owned(),
            Choice::Nobody if waited => {
                let running = answers.values().filter(|status| status.running).count();
                format!("none of {} nodes can be primary; LiteFS runs on {running}", answers.len())
            }
            Choice::Nobody => return,
        };
        if vacancy.warned.as_ref() != Some(&why) {
            tracing::warn!(why, "cannot choose a primary");
            vacancy.warned = Some(why);
        }
    }

    /// The status of LiteFS on all nodes that can be reached.
    pub(crate) async fn all_statuses(&self) -> BTreeMap<NodeId, LitefsStatus> {
        let members = self.raft.membership().borrow().members.clone();
        let asked = members.keys().map(async |id| {
            let status = if *id == self.me {
                Some(self.current_status(STATUS_TIMEOUT).await)
            } else if self.mesh.peer_state(*id) != Some(PeerEventKind::Up) {
                None
            } else {
                StatusCall::call(&self.mesh, *id, &(), STATUS_TIMEOUT).await.ok()
            };
            status.map(|status| (*id, status))
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }
}
