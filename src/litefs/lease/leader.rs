//! The Raft leader's side of the lease: it ends a lease that is not renewed, and chooses the next primary.
//!
//! LiteFS's *primary*, the only node that takes writes, is the one whose Consul-style *session* holds the *lease* in the
//! Raft log. It need not be the Raft leader. [`watch_lease`] runs on every node, and acts while that node leads:
//!
//! - While the lease has a holder, [`Renewals`] tracks when it was last renewed. After [`timing::lost`] without a
//!   renewal, the holder has certainly stopped writing, and the leader ends the lease.
//! - While the lease is vacant, the leader collects the latest transactions of all nodes, lets [`choose`] pick one, and
//!   records that choice in the log. Only the chosen node's LiteFS can then acquire the lease.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::election::{Choice, Election, choose};
use crate::calls::StatusCall;
use crate::node::Litefs;
use crate::positions::LitefsStatus;
use crate::timing;
use litefs_py_base::NodeId;
use litefs_py_base::clock::unix_ms;
use litefs_py_logic::cluster::{LeaseChange, SessionEnd};
use litefs_py_mesh::{Call, PeerEventKind};

/// The interval between checks while no log entry arrives.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shorter interval during the first seconds without a primary.
const VACANCY_POLL_INTERVAL: Duration = Duration::from_millis(20);
const VACANCY_POLL_DURATION: Duration = Duration::from_secs(5);
/// If a check comes this long after the previous one, this process was paused, for example with its virtual machine.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// How long a node may take to report its positions.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a change of the lease may take.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the chosen node may take to acquire the lease before another election.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a node that has more transactions, before the others continue without them.
const RETURN_TIMEOUT: Duration = Duration::from_secs(5);

/// The leader's progress in filling a vacant lease, during one Raft term.
#[derive(Default)]
struct Vacancy {
    term: u64,
    /// When the lease was first found vacant. `None` while it has a holder.
    since: Option<Instant>,
    /// When an election last had a winner. That node gets [`ACQUIRE_TIMEOUT`] to acquire the lease.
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
            litefs.local_lease.renewals.lock().restart();
        }
        if let Some(term) = litefs.leading_term() {
            if vacancy.term != term {
                vacancy = Vacancy { term, ..Vacancy::default() };
            }
            litefs.check_lease(&mut vacancy).await;
        }
        checked = Instant::now();
        let is_newly_vacant =
            vacancy.since.is_some_and(|since| since.elapsed() < VACANCY_POLL_DURATION);
        let pause = if is_newly_vacant { VACANCY_POLL_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = sleep(pause) => {}
        }
    }
}

impl Litefs {
    /// Ends the lease if it is overdue: not renewed for [`timing::lost`]. If it is vacant, holds an election, unless a
    /// chosen node still has time to acquire it.
    async fn check_lease(&self, vacancy: &mut Vacancy) {
        let state = self.raft.state();
        let Some(holder) = state.lease().holder() else {
            vacancy.since.get_or_insert_with(Instant::now);
            let awaits_chosen_node = state.lease().chosen().is_some()
                && vacancy
                    .chosen_at
                    .is_some_and(|chosen_at| chosen_at.elapsed() <= ACQUIRE_TIMEOUT);
            if !awaits_chosen_node {
                self.hold_election(vacancy).await;
            }
            return;
        };
        vacancy.since = None;
        vacancy.chosen_at = None;
        let silence_max = timing::lost(Duration::from_millis(holder.ttl_ms));
        let overdue = self.local_lease.renewals.lock().end_if_overdue(
            vacancy.term,
            &holder.session,
            silence_max,
            Instant::now(),
        );
        if overdue {
            let name = self.name_of(holder.node);
            tracing::warn!("{name} has not renewed its lease for {silence_max:?}; the lease ends");
            let node = holder.node;
            let session = holder.session.clone();
            let change =
                LeaseChange::End { node, session, end: SessionEnd::Expired, now_ms: unix_ms() };
            if let Err(error) = self.propose(change, COMMIT_TIMEOUT).await {
                tracing::warn!(why = error.to_string(), "cannot end the lease yet");
            }
        }
    }

    /// Holds one election for the next primary, and commits the choice to the log. If it fails, logs the reason.
    async fn hold_election(&self, vacancy: &mut Vacancy) {
        let answers = self.all_statuses().await;
        let membership = self.raft.membership().borrow().clone();
        let state = self.raft.state();
        let lease = state.lease();
        // Once missing nodes have had this long to come back, a node may be chosen that lacks some transactions.
        let waited = vacancy.since.is_some_and(|since| since.elapsed() > RETURN_TIMEOUT);
        // Before the first primary of a cluster, wait for all voters: the one that has the data may start last.
        let all_voters_answered = membership.voters.iter().all(|voter| answers.contains_key(voter));
        let is_first_primary = lease.primary_count() == 0;
        if is_first_primary && !all_voters_answered && !waited {
            return;
        }
        let election = Election {
            voters: &membership.voters,
            answers: &answers,
            cluster_id: lease.cluster_id(),
            waited,
        };
        // Among equally good nodes, prefer the one that is chosen already. Otherwise prefer the last holder, because
        // applications may still be connected to it.
        let last_holder = lease.history().back().map(|period| period.node);
        let preferred = lease.chosen().map(|chosen| chosen.node).or(last_holder);
        // Each arm either returns, or gives the reason why there is no primary.
        let why = match choose(&election, preferred) {
            Choice::Node(node) => {
                vacancy.chosen_at = Some(Instant::now());
                if lease.chosen().is_some_and(|chosen| chosen.node == node) {
                    return;
                }
                // `asked` would name whoever has requested a switchover.
                let change = LeaseChange::Choose { node, requested_by: None };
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
            // It is too early to give up on the missing nodes, which is not worth a warning.
            Choice::Nobody => return,
        };
        if vacancy.warned.as_ref() != Some(&why) {
            tracing::warn!(why, "cannot choose a primary");
            vacancy.warned = Some(why);
        }
    }

    /// Fetches the status of LiteFS from all members, concurrently. Those that do not answer are left out.
    pub(crate) async fn all_statuses(&self) -> BTreeMap<NodeId, LitefsStatus> {
        let members = self.raft.membership().borrow().members.clone();
        let requests = members.keys().map(async |id| {
            let status = if *id == self.node_id {
                Some(self.current_status(STATUS_TIMEOUT).await)
            } else if self.mesh.peer_state(*id) != Some(PeerEventKind::Up) {
                None
            } else {
                StatusCall::call(&self.mesh, *id, &(), STATUS_TIMEOUT).await.ok()
            };
            status.map(|status| (*id, status))
        });
        futures::future::join_all(requests).await.into_iter().flatten().collect()
    }
}

/// How many checks in a row must find a session overdue before it ends. If the whole machine was
/// paused, the first check finds the holder overdue, but it has renewed before the next one.
const OVERDUE_CHECKS: u32 = 2;

/// The leader's note of when the holder's session was last renewed.
///
/// It is kept only in memory, and starts empty in every term. That cannot end a session too early, because the previous
/// leader confirmed no renewal after this one was elected.
#[derive(Debug, Default)]
pub struct Renewals {
    term: u64,
    /// The session, and the time from which its timeout counts.
    renewed: Option<(String, Instant)>,
    /// How many checks in a row have found the session overdue.
    overdue: u32,
    /// The session that is being ended. Its renewals are not confirmed any more.
    ending: Option<String>,
}

impl Renewals {
    /// Forgets everything if `term` is a new one.
    fn enter_term(&mut self, term: u64) {
        if self.term != term {
            *self = Self { term, ..Self::default() };
        }
    }

    /// Records a renewal, after a quorum has confirmed this leader. Returns false if the session is
    /// being ended.
    pub fn renew(&mut self, term: u64, session: &str, now: Instant) -> bool {
        self.enter_term(term);
        if self.ending.as_deref() == Some(session) {
            return false;
        }
        self.renewed = Some((session.to_owned(), now));
        self.overdue = 0;
        true
    }

    /// Checks whether the session has not been renewed for longer than `after`. If it returns true,
    /// the session can no longer be renewed, and the caller ends it in the log.
    pub fn end_if_overdue(
        &mut self,
        term: u64,
        session: &str,
        after: Duration,
        now: Instant,
    ) -> bool {
        self.enter_term(term);
        match &self.renewed {
            Some((known, at)) if known == session => {
                if now.duration_since(*at) <= after {
                    self.overdue = 0;
                    return false;
                }
            }
            // The session was granted just now, or this leader is new. Its time starts here.
            _ => {
                self.renewed = Some((session.to_owned(), now));
                self.overdue = 0;
                return false;
            }
        }
        self.overdue += 1;
        if self.overdue < OVERDUE_CHECKS {
            return false;
        }
        self.ending = Some(session.to_owned());
        true
    }

    /// Restarts the timeout, because this node may have been paused, and so unable to receive renewals.
    pub fn restart(&mut self) {
        self.renewed = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3);
    const BIT: Duration = Duration::from_millis(1);

    /// A renewed session is not ended, and one that is being ended is not renewed. Otherwise there could be two primaries.
    #[test]
    fn a_session_is_renewed_or_ended_but_never_both() {
        let mut renewals = Renewals::default();
        let begun = Instant::now();
        assert!(!renewals.end_if_overdue(1, "s", LONG, begun), "found just now");
        let renewed = begun + LONG / 2;
        assert!(renewals.renew(1, "s", renewed));
        assert!(!renewals.end_if_overdue(1, "s", LONG, renewed + LONG));
        let late = renewed + LONG + BIT;
        assert!(!renewals.end_if_overdue(1, "s", LONG, late), "the machine may have been paused");
        assert!(renewals.end_if_overdue(1, "s", LONG, late));
        assert!(!renewals.renew(1, "s", renewed + LONG + BIT));
        assert!(renewals.renew(1, "t", renewed + LONG + BIT), "another session can be renewed");
    }

    /// A new leader counts from when it began, and so does one that was paused.
    #[test]
    fn a_new_term_restarts_the_timeout() {
        let mut renewals = Renewals::default();
        let begun = Instant::now();
        assert!(renewals.renew(1, "s", begun));
        assert!(!renewals.end_if_overdue(2, "s", LONG, begun + LONG * 2));
        renewals.restart();
        assert!(!renewals.end_if_overdue(2, "s", LONG, begun + LONG * 4));
        let late = begun + LONG * 6;
        let checks: Vec<bool> =
            (0..OVERDUE_CHECKS).map(|_| renewals.end_if_overdue(2, "s", LONG, late)).collect();
        assert_eq!(checks, [false, true]);
    }
}
