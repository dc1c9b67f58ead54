//! Records *incidents* in the cluster's history: problems, failovers of applications, restores, and planned stops.
//!
//! The history has to work without a quorum, so it is not in the Raft log. Each node stores a copy, and [`IncidentGossip`]
//! sends it to the others, which merge it into theirs. Every node records the changes of applications, as it applies them
//! from the log. Problems are found by polling the status, but only one of the nodes that reach each other records them
//! and sends notifications. That node has the [`Voice`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;

use super::activity::Activity;
use super::exchange::Exchange;
use super::notifier::Notifier;
use crate::events::{ApplicationsChange, Recorder};
use crate::health::HealthView;
use crate::parts::Parts;
use crate::runtime_config::RuntimeConfig;
use litefs_py_api::Engine;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::console::{Incident, IncidentKind, RestoreNote};
use litefs_py_base::engine::Status;
use litefs_py_commit::AllDatabases;
use litefs_py_events::incidents::{
    Applying, Entry, Instances, List, Observer, Voice, end_outages, one_line,
};
use litefs_py_members::{History, Membership, Peers};

/// How often the status is read, apart from the changes of connections.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping node waits until the other nodes and its disk have the record of its stop.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(500);

/// Records incidents, and owns the parts that spread and report them.
pub struct IncidentService {
    name: String,
    peers: Peers,
    membership: Arc<Membership>,
    health: Arc<HealthView>,
    pub history: Arc<History>,
    pub notifier: Arc<Notifier>,
    exchange: Exchange,
    activity: Arc<Activity>,
    stop_announced: AtomicBool,
}

impl IncidentService {
    /// Starts the tasks that record changes of applications, send the history to the members, and save it to disk.
    pub fn start(
        parts: &Parts,
        health: &Arc<HealthView>,
        config: &Arc<RuntimeConfig>,
        recorder: &Recorder,
    ) -> Arc<Self> {
        let history = Arc::clone(&parts.leaders.history);
        let service = Arc::new(Self {
            name: parts.config.node.name.clone(),
            peers: parts.peers.clone(),
            membership: Arc::clone(&parts.membership),
            health: Arc::clone(health),
            notifier: Notifier::new(parts, config),
            exchange: Exchange { peers: parts.peers.clone(), history: Arc::clone(&history) },
            history: Arc::clone(&history),
            activity: Activity::open(parts.directory.part("last-active")),
            stop_announced: AtomicBool::new(false),
        });
        parts.tasks.spawn(Arc::clone(&service.activity).store());
        parts.tasks.spawn(service.exchange.clone().run(parts.tasks.clone()));
        let changes = recorder.application_changes.subscribe();
        parts
            .tasks
            .spawn(Arc::clone(&service).follow_applications(changes, Arc::clone(&parts.databases)));
        let mut news = history.news();
        parts.tasks.spawn(async move {
            while news.changed().await.is_ok() {
                history.save().await;
            }
        });
        service
    }

    /// Polls the status, updates the incidents from it, and sends the notifications that are due. Runs until the node stops.
    pub async fn observe(self: Arc<Self>, engine: Arc<dyn Engine>) {
        let mut observer = Observer::default();
        let mut connections = self.peers.events();
        loop {
            let engine = Arc::clone(&engine);
            let Ok(status) = tokio::task::spawn_blocking(move || engine.status()).await else {
                return;
            };
            let (voice, now_ms) = (self.voice(&status), signed_unix_ms());
            let receivers = self.notifier.receivers();
            self.activity.observe(&status);
            let goes_on = self.history.update(|list| {
                // What a node sees while it stops says nothing about the cluster.
                if self.stop_announced.load(Ordering::SeqCst) {
                    return false;
                }
                end_stops(list, &status, voice, now_ms);
                if voice == Some(Voice::Cluster) {
                    end_outages(list, &status, now_ms);
                }
                observer.observe(&status, voice, now_ms, &receivers, list);
                true
            });
            if !goes_on {
                return;
            }
            self.notifier.notify(&status, voice, now_ms);
            let _either = timeout(OBSERVE_INTERVAL, connections.recv()).await;
            connections = connections.resubscribe();
        }
    }

    /// Decides whether this node is the one that records problems and notifies. With a quorum, that is the leader. Without one,
    /// it is the node with the lowest id among those that reach each other, unless one of them is ready, and so has a leader.
    /// Otherwise a node that is cut off would report its stale view.
    fn voice(&self, status: &Status) -> Option<Voice> {
        if status.quorum.ok {
            return self.membership.leads().then_some(Voice::Cluster);
        }
        let defers_to = |node| {
            let condition = self.health.of(node).condition;
            condition.is_ok_and(|condition| node < status.id || condition.not_ready.is_none())
        };
        (!self.peers.others().into_iter().any(defers_to)).then_some(Voice::Minority)
    }

    /// Turns each applied change of the applications into incidents.
    async fn follow_applications(
        self: Arc<Self>,
        mut changes: Receiver<ApplicationsChange>,
        databases: Arc<AllDatabases>,
    ) {
        let mut instances = Instances::default();
        loop {
            let ApplicationsChange { index, before, after } = match changes.recv().await {
                Ok(change) => change,
                // The other nodes record the changes that this one has missed.
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            let name_of = |node| self.peers.name_of(node);
            let entry = Applying {
                index,
                now_ms: signed_unix_ms(),
                name: &self.name,
                name_of: &name_of,
                active_ms: self.activity.last_ms(),
            };
            let receivers = self.notifier.receivers();
            self.history.update(|list| {
                let incidents = instances.apply((&before, &after), &entry, list);
                // An entry that is replayed at a start has happened at another time, so it is not recorded.
                if !databases.is_catching_up() {
                    list.merge(incidents.into_iter().map(|entry| entry.for_receivers(&receivers)));
                }
            });
        }
    }

    /// Records that this node is stopped on purpose, so that its absence causes no notification for a while.
    pub async fn announce_stop(&self) {
        self.stop_announced.store(true, Ordering::SeqCst);
        let text = format!("{} was stopped", self.name);
        let stop = Incident::new(
            IncidentKind::MemberStopped,
            &self.name,
            &text,
            signed_unix_ms(),
            &self.name,
        );
        self.history.update(|list| list.begin(stop));
        let announced = async { tokio::join!(self.history.save(), self.exchange.inform_all()) };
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
            &self.name,
        );
        let incident = Incident { next_step: undo, ..incident.momentary() };
        self.merge(vec![incident.clone().into()]);
        incident
    }

    pub fn merge(&self, entries: Vec<Entry>) {
        self.history.update(|list| list.merge(entries));
    }
}

/// Ends the incident of each planned stop whose node runs again, or is no longer a member.
fn end_stops(list: &mut List, status: &Status, voice: Option<Voice>, now_ms: i64) {
    let is_removed = |name: &String| {
        voice == Some(Voice::Cluster) && status.members.iter().all(|member| member.name != *name)
    };
    let stops =
        list.incidents().filter(|one| one.kind == IncidentKind::MemberStopped && one.is_open());
    let ended = stops
        .map(|stop| stop.subject.clone())
        .filter(|name| *name == status.name || is_removed(name));
    for name in ended.collect::<Vec<_>>() {
        list.end(IncidentKind::MemberStopped, &name, now_ms);
    }
}
