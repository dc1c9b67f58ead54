//! Records *incidents* in the cluster's history: problems, failovers of applications, restores, and planned stops.
//!
//! The history has to work without a quorum, so it is not in the Raft log. Each node stores a copy, and
//! [`IncidentGossip`] sends it to the others, which merge it into theirs. Incidents come from three sources:
//!
//! 1. [`IncidentService::observe`] polls the node's status for problems, such as a lost member. Among the nodes that
//!    reach each other, only one records problems and sends notifications ([`IncidentService::reporting_scope`]).
//! 2. [`IncidentService::follow_applications`] records what happens to applications, such as a failover. Every node
//!    does that, as it applies the changes from the log.
//! 3. [`IncidentService::announce_stop`] and [`IncidentService::note_restore`] record what their callers report.
//!
//! A *receiver* is a configured destination of notifications. An incident lists the receivers that may be told of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::activity::Activity;
use super::gossip::IncidentGossip;
use super::notifier::Notifier;
use crate::events::{ApplicationsChange, Recorder};
use crate::health::HealthView;
use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use litefs_py_api::Engine;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::console::{Incident, IncidentKind, RestoreNote};
use litefs_py_base::engine::Status;
use litefs_py_events::incidents::{
    ApplyContext, IncidentEntry, IncidentList, InstanceTracker, ProblemObserver, ReportingScope,
    end_outages, one_line,
};
use litefs_py_members::History;

/// How often the status is read, apart from the changes of connections.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping node waits until the other nodes and its disk have the record of its stop.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(500);

/// Records incidents, and owns the parts that spread and report them.
pub struct IncidentService {
    context: Arc<NodeContext>,
    /// What the other members have reported about their condition.
    health: Arc<HealthView>,
    /// This node's copy of the history. `with_incidents` runs a closure on its locked list.
    pub history: Arc<History>,
    /// Sends the notifications to the receivers.
    pub notifier: Arc<Notifier>,
    gossip: IncidentGossip,
    /// When an application last ran on this machine, which is kept in a file across restarts.
    activity: Arc<Activity>,
    /// Set once this node has recorded its own planned stop. It then records no more problems.
    stop_announced: AtomicBool,
}

impl IncidentService {
    /// Starts the tasks that record changes of applications, send the history to the members, and save it to disk.
    pub fn start(
        context: &Arc<NodeContext>,
        health: &Arc<HealthView>,
        config: &Arc<RuntimeConfig>,
        recorder: &Recorder,
    ) -> Arc<Self> {
        let history = Arc::clone(&context.leaders.history);
        let service = Arc::new(Self {
            context: Arc::clone(context),
            health: Arc::clone(health),
            notifier: Notifier::new(context, config),
            gossip: IncidentGossip { peers: context.peers.clone(), history: Arc::clone(&history) },
            history: Arc::clone(&history),
            activity: Activity::open(context.config.data_dir.join("last-active")),
            stop_announced: AtomicBool::new(false),
        });
        context.tasks.spawn(Arc::clone(&service.activity).store());
        context.tasks.spawn(service.gossip.clone().run(context.tasks.clone()));
        let changes = recorder.application_changes.subscribe();
        context.tasks.spawn(Arc::clone(&service).follow_applications(changes));
        let mut news = history.news();
        context.tasks.spawn(async move {
            while news.changed().await.is_ok() {
                history.save().await;
            }
        });
        service
    }

    /// Polls the status, updates the incidents from it, and sends the notifications that are due. Runs until the node
    /// stops. The caller spawns this once the engine exists.
    pub async fn observe(self: Arc<Self>, engine: Arc<dyn Engine>) {
        let mut observer = ProblemObserver::default();
        let mut connections = self.context.peers.events();
        loop {
            let engine = Arc::clone(&engine);
            let Ok(status) = tokio::task::spawn_blocking(move || engine.status()).await else {
                return;
            };
            let (reporting_scope, now_ms) = (self.reporting_scope(&status), signed_unix_ms());
            let receivers = self.notifier.receivers();
            self.activity.update(&status);
            let goes_on = self.history.with_incidents(|list| {
                // What a node sees while it stops says nothing about the cluster.
                if self.stop_announced.load(Ordering::SeqCst) {
                    return false;
                }
                // End the incidents that are over, and then record the problems of this status.
                end_stops(list, &status, reporting_scope, now_ms);
                if reporting_scope == Some(ReportingScope::Cluster) {
                    end_outages(list, &status, now_ms);
                }
                observer.observe(&status, reporting_scope, now_ms, &receivers, list);
                true
            });
            if !goes_on {
                return;
            }
            self.notifier.notify(&status, reporting_scope, now_ms);
            // Wait for the interval, or until a connection changes. Further changes that are queued by then are dropped,
            // because the next status covers them.
            let _either = timeout(OBSERVE_INTERVAL, connections.recv()).await;
            connections = connections.resubscribe();
        }
    }

    /// Returns what this node reports on, or `None` if another node is the one that records problems and notifies.
    ///
    /// With a quorum, the leader reports on the whole cluster. Without a quorum, the reachable member with the lowest
    /// id reports for the minority. There is one exception: a reachable member that is ready to serve has a leader. So
    /// only this node is cut off from the quorum, and it reports nothing.
    fn reporting_scope(&self, status: &Status) -> Option<ReportingScope> {
        if status.quorum.ok {
            return self.context.membership.leads().then_some(ReportingScope::Cluster);
        }
        let defers_to = |node| {
            let Ok(condition) = self.health.member(node).condition else {
                // The member is not reachable.
                return false;
            };
            let is_ready = condition.not_ready.is_none();
            node < status.id || is_ready
        };
        let is_deferring = self.context.peers.others().into_iter().any(defers_to);
        if is_deferring { None } else { Some(ReportingScope::Minority) }
    }

    /// Turns each applied change of the applications into incidents.
    async fn follow_applications(self: Arc<Self>, mut changes: Receiver<ApplicationsChange>) {
        // It remembers what has happened to the last run of each application.
        let mut instances = InstanceTracker::default();
        loop {
            let ApplicationsChange { index, before, after } = match changes.recv().await {
                Ok(change) => change,
                // The other nodes record the changes that this one has missed.
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            let name_of = |node| self.context.peers.name_of(node);
            let apply_context = ApplyContext {
                index,
                now_ms: signed_unix_ms(),
                own_name: &self.context.config.node.name,
                name_of: &name_of,
                last_local_activity_ms: self.activity.last_ms(),
            };
            let receivers = self.notifier.receivers();
            self.history.with_incidents(|list| {
                let incidents = instances.apply((&before, &after), &apply_context, list);
                // While a starting node replays its log, the changes are old and would get the wrong time. They only update
                // `instances`, and are not recorded.
                if !self.context.databases.is_catching_up() {
                    list.merge(incidents.into_iter().map(|entry| entry.for_receivers(&receivers)));
                }
            });
        }
    }

    /// Records that this node is stopped on purpose, so that its absence causes no notification for a while.
    pub async fn announce_stop(&self) {
        self.stop_announced.store(true, Ordering::SeqCst);
        let text = format!("{} was stopped", self.context.config.node.name);
        let stop = Incident::new(
            IncidentKind::MemberStopped,
            &self.context.config.node.name,
            &text,
            signed_unix_ms(),
            &self.context.config.node.name,
        );
        self.history.with_incidents(|list| list.begin(stop));
        let announced = async { tokio::join!(self.history.save(), self.gossip.inform_all()) };
        // If the note is lost, the operator gets a needless message.
        let _ = timeout(ANNOUNCEMENT_TIMEOUT, announced).await;
    }

    /// Records a restore, with the command that undoes it as its next step.
    pub fn note_restore(&self, RestoreNote { path, text, undo }: RestoreNote) -> Incident {
        let incident = Incident::new(
            IncidentKind::Restore,
            &one_line(&path),
            &text,
            signed_unix_ms(),
            &self.context.config.node.name,
        );
        let incident = Incident { next_step: undo, ..incident.momentary() };
        self.merge(vec![incident.clone().into()]);
        incident
    }

    pub fn merge(&self, entries: Vec<IncidentEntry>) {
        self.history.with_incidents(|list| list.merge(entries));
    }
}

/// Ends the incident of each planned stop whose node runs again, or is no longer a member.
fn end_stops(
    list: &mut IncidentList,
    status: &Status,
    reporting_scope: Option<ReportingScope>,
    now_ms: i64,
) {
    let is_removed = |name: &String| {
        reporting_scope == Some(ReportingScope::Cluster)
            && status.members.iter().all(|member| member.name != *name)
    };
    let stops = list
        .incidents()
        .filter(|incident| incident.kind == IncidentKind::MemberStopped && incident.is_open());
    let ended = stops
        .map(|stop| stop.subject.clone())
        .filter(|name| *name == status.name || is_removed(name));
    for name in ended.collect::<Vec<_>>() {
        list.end(IncidentKind::MemberStopped, &name, now_ms);
    }
}
