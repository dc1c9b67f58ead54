//! Follows the other members' health, and acts on what they say.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::Value;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use super::comparison::Comparison;
use super::messages::{Answer, HOLD_TIME, Health, HealthCall, Question};
use super::own::OwnHealth;
use super::view::HealthView;
use crate::cluster_settings::ClusterSettings;
use crate::parts::Parts;
use crate::safety::{Clock, Conditions, MemberHealth, NoCondition, check_stop};
use crate::standing::{Message, Restart, StandingCall};
use litefs_py_api::Engine;
use litefs_py_base::NodeId;
use litefs_py_base::engine::{DiskCondition, StopCheck};
use litefs_py_commit::Arbiter;
use litefs_py_config::ChangeError;
use litefs_py_logic::cluster::{CRASH_RETURN_TIME, Fingerprint, RETURN_TIME};
use litefs_py_members::Peers;
use litefs_py_mesh::{Call, PeerEvent};
use litefs_py_raft::RaftNode;

/// How often new members are looked for.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before a member is asked again that has not answered.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A member whose answer takes longer, apart from holding the question or exercising, is silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a restart waits for the other nodes to acknowledge its announcement.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(100);

pub struct HealthExchange {
    peers: Peers,
    raft: Arc<RaftNode>,
    arbiter: Arc<Arbiter>,
    view: Arc<HealthView>,
    pub own: Arc<OwnHealth>,
    settings: Arc<ClusterSettings>,
    pub comparison: Comparison,
}

/// What a member has answered.
struct Heard {
    member: MemberHealth,
    message: Message,
    /// Both are `None` without an answer.
    stamp: Option<u64>,
    data: Option<Fingerprint>,
}

impl Heard {
    fn nothing(why: NoCondition) -> Self {
        let member = MemberHealth::unknown(why);
        Self { member, message: Message::default(), stamp: None, data: None }
    }

    /// `last` has the health that the answer leaves out if it is unchanged.
    fn of(answer: Answer, took: Duration, last: Option<Self>) -> Self {
        let last =
            last.map(|last| Health { message: last.message, condition: last.member.condition });
        let round_trip = took.saturating_sub(Duration::from_millis(answer.held_ms));
        // An answer that has waited, such as for this process, does not tell the present health or time.
        let health = answer.health.or(last).filter(|_| round_trip < ANSWER_TIMEOUT);
        let Some(Health { message, condition }) = health else {
            return Self::nothing(NoCondition::NoAnswer);
        };
        let mut disk = message.standing.as_ref().map(|standing| standing.disk.clone());
        if let Some(disk) = &mut disk {
            disk.sync_ms = answer.sync_ms;
        }
        let member = MemberHealth {
            condition,
            disk,
            round_trip: Some(round_trip),
            clock: Some(Clock::at(answer.unix_ms)),
            witness_clock: answer.witness_unix_ms.map(Clock::at),
        };
        Self { member, message, stamp: Some(answer.stamp), data: Some(answer.data) }
    }
}

impl HealthExchange {
    /// Follows each member until this node stops.
    pub fn start(
        parts: &Parts,
        view: &Arc<HealthView>,
        own: Arc<OwnHealth>,
        settings: &Arc<ClusterSettings>,
    ) -> Arc<Self> {
        let exchange = Arc::new(Self {
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            arbiter: Arc::clone(&parts.arbiter),
            view: Arc::clone(view),
            own,
            settings: Arc::clone(settings),
            comparison: Comparison::new(parts, view),
        });
        let this = Arc::clone(&exchange);
        let tasks = parts.tasks.clone();
        parts.tasks.spawn(async move {
            let mut followed = BTreeSet::new();
            loop {
                for node in this.peers.others().into_iter().filter(|node| followed.insert(*node)) {
                    tasks.spawn(Arc::clone(&this).follow(node));
                }
                sleep(MEMBERS_INTERVAL).await;
            }
        });
        exchange
    }

    async fn follow(self: Arc<Self>, node: NodeId) {
        let mut events = self.peers.events();
        loop {
            tokio::select! {
                biased;
                () = connection_change(&mut events, node) => {}
                () = self.follow_connection(node), if self.peers.is_up(node) => {}
            }
            // Rule 76: an answer holds only for its connection, because the member may come back with an empty disk.
            self.view.note(node, MemberHealth::unknown(NoCondition::NoAnswer), None);
        }
    }

    async fn follow_connection(&self, node: NodeId) {
        let mut last: Option<Heard> = None;
        loop {
            let stamp = last.as_ref().and_then(|last| last.stamp);
            let heard = self.ask(node, stamp.map_or(Question::Now, Question::Change), last).await;
            self.hear(node, &heard).await;
            if heard.stamp.is_none() {
                sleep(POLL_INTERVAL).await;
            }
            last = Some(heard);
        }
    }

    async fn ask(&self, node: NodeId, question: Question, last: Option<Heard>) -> Heard {
        if !self.peers.is_up(node) {
            return Heard::nothing(NoCondition::Unreachable);
        }
        let sent = Instant::now();
        let answer = if node == self.peers.me() {
            Ok(self.own.answer(question).await)
        } else {
            let held = if question == Question::Now { Duration::ZERO } else { HOLD_TIME };
            HealthCall::call(&self.peers, node, &question, held + ANSWER_TIMEOUT).await
        };
        match answer {
            Ok(answer) => Heard::of(answer, sent.elapsed(), last),
            Err(error) => Heard::nothing(error.into()),
        }
    }

    async fn hear(&self, node: NodeId, heard: &Heard) {
        self.view.note(node, heard.member.clone(), heard.message.standing.clone());
        self.own.limit_files();
        let is_stalled = heard.member.disk.as_ref().is_some_and(DiskCondition::is_stalled);
        if is_stalled && !self.view.disk.condition().is_slow() {
            // It still answers, but it can finish no transaction, and so would never return its write locks.
            self.arbiter.node_lost(node);
        }
        self.hear_message(node, &heard.message);
        if let Some(data) = heard.data {
            self.comparison.compare(node, data).await;
        }
    }

    pub fn hear_message(&self, node: NodeId, message: &Message) {
        if let Some(standing) = &message.standing {
            let return_time = match standing.restart {
                Restart::Impossible => Duration::ZERO,
                Restart::Possible => CRASH_RETURN_TIME,
                Restart::Announced => RETURN_TIME,
            };
            self.arbiter.set_return_time(node, return_time);
        }
    }

    /// Asks the others to keep this node's write locks for the next daemon.
    pub async fn announce_restart(&self) {
        self.own.begin_restart();
        let message = self.own.message();
        let others = self.peers.others().into_iter().filter(|node| self.peers.is_up(*node));
        let tell = |node| StandingCall::call(&self.peers, node, &message, ANNOUNCEMENT_TIMEOUT);
        join_all(others.map(tell).collect::<Vec<_>>()).await;
    }

    /// Changes settings here, and the shared ones among them on all nodes.
    pub async fn change_everywhere(&self, patch: Value) -> Result<(), ChangeError> {
        self.settings.change(patch).await?;
        // The next status tells where the change has failed.
        self.ask_all(Question::Now).await;
        Ok(())
    }

    /// Asks all members anew, so that a stop never relies on one that was just wiped or cannot write (Rules 76 and
    /// 113). Returns `None` if there is no such member.
    pub async fn check_stop(
        &self,
        engine: &dyn Engine,
        name: &str,
        wipe: bool,
    ) -> Option<StopCheck> {
        let conditions = self.ask_all(Question::Exercise).await;
        let status = engine.status();
        let member = status.members.iter().find(|one| one.name.eq_ignore_ascii_case(name));
        // Otherwise this node's lists of members and applications may be out of date.
        let doubt = match conditions.ready(&status.name) {
            Err(why) => Some(why),
            Ok(_) if self.raft.membership().borrow().joint => {
                Some("the voters are changing".to_owned())
            }
            Ok(_) => None,
        };
        Some(match doubt {
            Some(why) => StopCheck {
                reasons: vec![why],
                problems: status.safety.problems,
                ..StopCheck::default()
            },
            None => check_stop(&status, &conditions, &member?.name, wipe),
        })
    }

    async fn ask_all(&self, question: Question) -> Conditions {
        let ask = async |node: NodeId, name: String| {
            let heard = self.ask(node, question, None).await;
            if node != self.peers.me() {
                self.hear(node, &heard).await;
            }
            (name, heard.member)
        };
        let known = self.peers.known();
        let asked: Vec<_> =
            known.members.iter().map(|(id, one)| ask(*id, one.name.clone())).collect();
        Conditions(join_all(asked).await.into_iter().collect())
    }
}

/// Returns when the connection to the node has changed, or may have.
pub async fn connection_change(events: &mut Receiver<PeerEvent>, node: NodeId) {
    loop {
        match events.recv().await {
            Ok(event) if event.node != node => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
