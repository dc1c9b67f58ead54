//! Follows the health of the other members, and acts on it.
//!
//! [`HealthExchange`] runs one long poll for each member. A response has a *stamp*, which is a hash of the member's
//! health. The next request carries that stamp, and the member holds it until its health changes or [`HOLD_TIME`] has
//! passed. Each response has these effects:
//!
//! - It goes into the [`HealthView`], from which the rest of the node reads.
//! - It tells the *arbiter*, the part of the leader that hands out the databases' write locks, how long to keep the
//!   member's locks if it disappears. A member whose disk has stalled loses them at once.
//! - [`Comparison`] checks that the member has the same data as this node.
//!
//! For `litefs-py member can-stop`, [`HealthExchange::check_stop`] asks all members for a fresh self-test instead,
//! which is the request [`HealthRequest::Exercise`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::Value;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};

use super::messages::{
    HOLD_TIME, Health, HealthCall, HealthRequest, HealthResponse, NodeInfoCall, NodeInfoMessage,
    RestartSupport,
};
use super::own::OwnHealth;
use super::view::HealthView;
use crate::cluster_settings::ClusterSettings;
use crate::parts::NodeContext;
use crate::safety::{Clock, Conditions, MemberHealth, NoCondition, check_stop};
use litefs_py_api::Engine;
use litefs_py_base::NodeId;
use litefs_py_base::engine::{DataDifference, DiskCondition, StopCheck};
use litefs_py_config::ChangeError;
use litefs_py_logic::cluster::{CRASH_RETURN_TIME, Fingerprint, Positions, RETURN_TIME};
use litefs_py_mesh::{Call, PeerEvent, calls};

/// How often new members are looked for.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before a member is asked again that has not answered.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A member counts as silent if its response takes longer, apart from the time for a long poll or a self-test.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a restart waits for the other nodes to acknowledge its announcement.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(100);

/// Polls the members' health. It also holds this node's own, with which the calls of the others are answered.
pub struct HealthExchange {
    context: Arc<NodeContext>,
    view: Arc<HealthView>,
    pub own: Arc<OwnHealth>,
    /// Changes the settings that all nodes share.
    settings: Arc<ClusterSettings>,
    pub comparison: Comparison,
}

/// The outcome of one request for a member's health.
struct HealthSample {
    /// What this node keeps of the member's health.
    member: MemberHealth,
    /// The member's facts as it has sent them. Their field `standing` is `None` if the member has not answered.
    message: NodeInfoMessage,
    /// The stamp for the next long poll. `None` if the member has not answered.
    stamp: Option<u64>,
    /// The member's last log entry, with a digest of its databases. `None` if the member has not answered.
    data: Option<Fingerprint>,
}

impl HealthSample {
    fn unanswered(why: NoCondition) -> Self {
        let member = MemberHealth::unknown(why);
        Self { member, message: NodeInfoMessage::default(), stamp: None, data: None }
    }

    /// `took` is the duration of the call. If the member's health has not changed, the response leaves it out, and it is
    /// taken from the `last` sample.
    fn from_response(response: HealthResponse, took: Duration, last: Option<Self>) -> Self {
        let last =
            last.map(|last| Health { message: last.message, condition: last.member.condition });
        let round_trip = took.saturating_sub(Duration::from_millis(response.held_ms));
        // A response that was delayed, such as by a pause of this process, does not tell the current health or time.
        if round_trip >= ANSWER_TIMEOUT {
            return Self::unanswered(NoCondition::NoAnswer);
        }
        let Some(Health { message, condition }) = response.health.or(last) else {
            return Self::unanswered(NoCondition::NoAnswer);
        };
        let mut disk = message.standing.as_ref().map(|standing| standing.disk.clone());
        // The sync time changes constantly, so each response has it beside the health.
        if let Some(disk) = &mut disk {
            disk.sync_ms = response.sync_ms;
        }
        let member = MemberHealth {
            condition,
            disk,
            round_trip: Some(round_trip),
            clock: Some(Clock::at(response.unix_ms)),
            witness_clock: response.witness_unix_ms.map(Clock::at),
        };
        Self { member, message, stamp: Some(response.stamp), data: Some(response.data) }
    }
}

impl HealthExchange {
    /// Starts a task for each member, also for those that join later. The tasks run until this node stops.
    pub fn start(
        context: &Arc<NodeContext>,
        view: &Arc<HealthView>,
        own: Arc<OwnHealth>,
        settings: &Arc<ClusterSettings>,
    ) -> Arc<Self> {
        let exchange = Arc::new(Self {
            context: Arc::clone(context),
            view: Arc::clone(view),
            own,
            settings: Arc::clone(settings),
            comparison: Comparison::new(context, view),
        });
        let this = Arc::clone(&exchange);
        let tasks = context.tasks.clone();
        context.tasks.spawn(async move {
            let mut followed = BTreeSet::new();
            loop {
                // `insert` is true only for a member that has no task yet.
                for node in
                    this.context.peers.others().into_iter().filter(|node| followed.insert(*node))
                {
                    tasks.spawn(Arc::clone(&this).follow(node));
                }
                sleep(MEMBERS_INTERVAL).await;
            }
        });
        exchange
    }

    /// Polls one member whenever it is connected, and forgets its health each time the connection changes.
    async fn follow(self: Arc<Self>, node: NodeId) {
        let mut events = self.context.peers.events();
        loop {
            tokio::select! {
                biased;
                () = connection_change(&mut events, node) => {}
                () = self.follow_connection(node), if self.context.peers.is_up(node) => {}
            }
            // A response holds only for its connection, because the member may come back with an empty disk.
            self.view.note(node, MemberHealth::unknown(NoCondition::NoAnswer), None);
        }
    }

    /// Sends one long poll after the other to a connected member. This never returns.
    async fn follow_connection(&self, node: NodeId) {
        let mut last: Option<HealthSample> = None;
        loop {
            let stamp = last.as_ref().and_then(|last| last.stamp);
            let sample =
                self.ask(node, stamp.map_or(HealthRequest::Now, HealthRequest::Change), last).await;
            self.apply_sample(node, &sample).await;
            if sample.stamp.is_none() {
                sleep(POLL_INTERVAL).await;
            }
            last = Some(sample);
        }
    }

    /// Sends one request to a member, which may be this node.
    async fn ask(
        &self,
        node: NodeId,
        request: HealthRequest,
        last: Option<HealthSample>,
    ) -> HealthSample {
        if !self.context.peers.is_up(node) {
            return HealthSample::unanswered(NoCondition::Unreachable);
        }
        let sent = Instant::now();
        let answer = if node == self.context.peers.own_id() {
            Ok(self.own.answer(request).await)
        } else {
            let held = if request == HealthRequest::Now { Duration::ZERO } else { HOLD_TIME };
            HealthCall::call(&self.context.peers, node, &request, held + ANSWER_TIMEOUT).await
        };
        match answer {
            Ok(response) => HealthSample::from_response(response, sent.elapsed(), last),
            Err(error) => HealthSample::unanswered(error.into()),
        }
    }

    /// Records a sample, and acts on it.
    async fn apply_sample(&self, node: NodeId, sample: &HealthSample) {
        self.view.note(node, sample.member.clone(), sample.message.standing.clone());
        // The member's free space may have changed, and with it how large the cluster's files may grow.
        self.own.limit_files();
        let is_stalled = sample.member.disk.as_ref().is_some_and(DiskCondition::is_stalled);
        if is_stalled && !self.view.disk.condition().is_slow() {
            // The member still answers, but it can finish no transaction, and so would never return its write locks. If
            // this node's own disk is slow too, they are left alone.
            self.context.arbiter.handle_unreachable_node(node);
        }
        self.update_return_time(node, &sample.message);
        if let Some(data) = sample.data {
            self.comparison.compare(node, data).await;
        }
    }

    /// Tells the arbiter how long to keep a node's write locks for its next daemon, if the present one ends.
    pub fn update_return_time(&self, node: NodeId, message: &NodeInfoMessage) {
        if let Some(standing) = &message.standing {
            let return_time = match standing.restart {
                RestartSupport::Impossible => Duration::ZERO,
                RestartSupport::Possible => CRASH_RETURN_TIME,
                RestartSupport::Announced => RETURN_TIME,
            };
            self.context.arbiter.set_return_time(node, return_time);
        }
    }

    /// Asks the others to keep this node's write locks for the next daemon. It is called just before a restart.
    pub async fn announce_restart(&self) {
        self.own.begin_restart();
        let message = self.own.message();
        let others =
            self.context.peers.others().into_iter().filter(|node| self.context.peers.is_up(*node));
        let tell =
            |node| NodeInfoCall::call(&self.context.peers, node, &message, ANNOUNCEMENT_TIMEOUT);
        join_all(others.map(tell).collect::<Vec<_>>()).await;
    }

    /// Changes settings here, and the shared ones among them on all nodes.
    pub async fn change_everywhere(&self, patch: Value) -> Result<(), ChangeError> {
        self.settings.change(patch).await?;
        // With fresh digests of the members' settings, the next status tells where the change has failed.
        self.ask_all(HealthRequest::Now).await;
        Ok(())
    }

    /// Decides whether the cluster can do without the member `name`. With `wipe`, that member will also lose its data.
    /// All members test themselves first, so that a stop never relies on one that was just wiped or cannot write.
    /// Returns `None` if there is no such member.
    pub async fn check_stop(
        &self,
        engine: &dyn Engine,
        name: &str,
        wipe: bool,
    ) -> Option<StopCheck> {
        let conditions = self.ask_all(HealthRequest::Exercise).await;
        let status = engine.status();
        let member = status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name));
        // Unless this node is ready and the voters are stable, its lists of members and applications may be out of
        // date.
        // `doubt` then says why, and the stop is refused for that reason alone.
        let doubt = match conditions.ready(&status.name) {
            Err(why) => Some(why),
            Ok(_) if self.context.raft.membership().borrow().joint => {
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

    /// Sends a request to all members at once, this node included, and returns their health by name.
    async fn ask_all(&self, request: HealthRequest) -> Conditions {
        let ask = async |node: NodeId, name: String| {
            let sample = self.ask(node, request, None).await;
            if node != self.context.peers.own_id() {
                self.apply_sample(node, &sample).await;
            }
            (name, sample.member)
        };
        let known = self.context.peers.known();
        let asked: Vec<_> =
            known.members.iter().map(|(id, member)| ask(*id, member.name.clone())).collect();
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

calls! {
    /// Asks a node for the last transaction number and the checksum of each of its databases.
    pub PositionsCall = 93: Postcard<()> => Postcard<Positions>;
}

/// How long this node may take to reach a member's entry. If it lags more, the member makes the comparison.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const POSITIONS_TIMEOUT: Duration = Duration::from_secs(2);

/// Compares a member's data with this node's, whenever the member answers. Otherwise two nodes with different rows
/// would both look healthy.
pub struct Comparison {
    context: Arc<NodeContext>,
    view: Arc<HealthView>,
}

impl Comparison {
    pub(super) fn new(context: &Arc<NodeContext>, view: &Arc<HealthView>) -> Self {
        Self { context: Arc::clone(context), view: Arc::clone(view) }
    }

    /// Answers a [`PositionsCall`].
    pub fn positions(&self) -> Positions {
        Positions::from_state(&self.context.raft.state())
    }

    /// Compares a member's digest of its databases with this node's digest at the same log entry, and logs when a
    /// difference appears or ends. Nothing changes if this node has no digest for that entry.
    pub(super) async fn compare(&self, node: NodeId, theirs: Fingerprint) {
        let mut applied = self.context.raft.applied();
        // Wait briefly until this node has applied the member's entry. After a timeout, `agrees_with` returns `None`.
        let reached =
            applied.wait_for(|ours| ours.is_some_and(|entry| entry.index >= theirs.entry.index));
        let _in_time = timeout(CATCH_UP_TIMEOUT, reached).await.is_ok();
        let Some(agrees) = self.context.raft.agrees_with(theirs) else { return };
        let difference = if agrees { None } else { Some(self.describe(node).await) };
        if self.view.note_difference(node, difference.clone()) {
            if let Some(difference) = difference {
                tracing::error!("{difference}");
            } else {
                tracing::info!(
                    node = self.context.peers.name_of(node),
                    "its data equals this node's again"
                );
            }
        }
    }

    /// Finds out which databases differ. The list stays empty if the member does not answer.
    async fn describe(&self, node: NodeId) -> DataDifference {
        let theirs = PositionsCall::call(&self.context.peers, node, &(), POSITIONS_TIMEOUT).await;
        let databases = theirs.map_or_default(|theirs| self.positions().differences(&theirs));
        self.view.difference_from(node, databases)
    }
}
