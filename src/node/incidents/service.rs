//! Records *incidents* in the cluster's history: problems, failovers of applications, restores, and planned stops.
//!
//! The history has to work without a quorum, so it is not in the Raft log. Each node stores a copy, and
//! [`IncidentGossip`] sends it to the others, which merge it into theirs. Every node records the changes of
//! applications, as it applies them from the log. Problems are found by polling the status. Among the nodes that reach
//! each other only one records problems and sends notifications (see [`IncidentService::reporting_scope`]).

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{sleep, timeout};

use super::notifier::Notifier;
use crate::events::{ApplicationsChange, Recorder};
use crate::health::{HealthView, connection_change};
use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use litefs_py_api::Engine;
use litefs_py_base::NodeId;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::console::{Incident, IncidentKind, RestoreNote};
use litefs_py_base::engine::Status;
use litefs_py_events::incidents::{
    ApplyContext, IncidentEntry, IncidentList, InstanceTracker, ProblemObserver, ReportingScope,
    end_outages, one_line,
};
use litefs_py_members::{History, Peers};
use litefs_py_mesh::{Call, CallError, calls};
use litefs_py_supervision::{Job, Tasks};

/// How often the status is read, apart from the changes of connections.
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping node waits until the other nodes and its disk have the record of its stop.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(500);

/// Records incidents, and owns the parts that spread and report them.
pub struct IncidentService {
    context: Arc<NodeContext>,
    health: Arc<HealthView>,
    pub history: Arc<History>,
    pub notifier: Arc<Notifier>,
    gossip: IncidentGossip,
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
    /// stops.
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
            self.activity.observe(&status);
            let goes_on = self.history.update(|list| {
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
    /// With a quorum, the leader reports. Without one, this node leaves it to any member that it reaches and that has a
    /// lower id or is ready. A ready member has a leader, so only this node is cut off, and its view is stale.
    fn reporting_scope(&self, status: &Status) -> Option<ReportingScope> {
        if status.quorum.ok {
            return self.context.membership.leads().then_some(ReportingScope::Cluster);
        }
        let defers_to = |node| {
            let condition = self.health.member(node).condition;
            condition.is_ok_and(|condition| node < status.id || condition.not_ready.is_none())
        };
        (!self.context.peers.others().into_iter().any(defers_to))
            .then_some(ReportingScope::Minority)
    }

    /// Turns each applied change of the applications into incidents.
    async fn follow_applications(self: Arc<Self>, mut changes: Receiver<ApplicationsChange>) {
        let mut instances = InstanceTracker::default();
        loop {
            let ApplicationsChange { index, before, after } = match changes.recv().await {
                Ok(change) => change,
                // The other nodes record the changes that this one has missed.
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            let name_of = |node| self.context.peers.name_of(node);
            let entry = ApplyContext {
                index,
                now_ms: signed_unix_ms(),
                name: &self.context.config.node.name,
                name_of: &name_of,
                active_ms: self.activity.last_ms(),
            };
            let receivers = self.notifier.receivers();
            self.history.update(|list| {
                let incidents = instances.apply((&before, &after), &entry, list);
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
        self.history.update(|list| list.begin(stop));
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
        self.history.update(|list| list.merge(entries));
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

calls! {
    /// Sends all incidents that this node knows of. The receiver merges them into its own.
    pub IncidentsCall = 120: Json<Vec<IncidentEntry>> => Json<()>;
}

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// How often new members are looked for, and how soon a call that has failed is repeated.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

/// Sends this node's incidents to each member, whenever they change and whenever that member connects.
#[derive(Clone)]
pub struct IncidentGossip {
    pub peers: Peers,
    pub history: Arc<History>,
}

impl IncidentGossip {
    /// Starts a task for each member, also for those that join later. Runs until the node stops.
    pub async fn run(self, tasks: Tasks) {
        let mut followed = BTreeSet::new();
        loop {
            for node in self.peers.others().into_iter().filter(|node| followed.insert(*node)) {
                tasks.spawn(self.clone().keep_informed(node));
            }
            sleep(EXCHANGE_INTERVAL).await;
        }
    }

    /// Sends the incidents to one member, and again after each change of them or of the connection.
    async fn keep_informed(self, node: NodeId) {
        let mut connections = self.peers.events();
        let mut news = self.history.news();
        loop {
            news.mark_unchanged();
            match self.inform(node).await {
                Ok(()) => tokio::select! {
                    _ = news.changed() => {}
                    () = connection_change(&mut connections, node) => {}
                },
                Err(_) => sleep(EXCHANGE_INTERVAL).await,
            }
        }
    }

    /// Sends the incidents now, and returns when the members that are connected have answered.
    pub async fn inform_all(&self) {
        join_all(self.peers.others().into_iter().map(|node| self.inform(node))).await;
    }

    /// Sends all incidents to a member. One that is not connected is skipped without an error.
    async fn inform(&self, node: NodeId) -> Result<(), CallError> {
        if !self.peers.is_up(node) {
            return Ok(());
        }
        // `update` serves only to read the list under its lock.
        let entries = self.history.update(|list| list.entries().to_vec());
        IncidentsCall::call(&self.peers, node, &entries, ANSWER_TIMEOUT).await
    }
}

const STORE_INTERVAL: Duration = Duration::from_secs(5);

/// Remembers when an application last ran on this machine. After a power cut of all machines, that is the only evidence
/// of when its outage began.
///
/// The time is the modification time of an empty file, which is never synced. A node without applications writes
/// nothing.
pub struct Activity {
    path: PathBuf,
    last: Mutex<Option<SystemTime>>,
    is_active: AtomicBool,
}

impl Activity {
    pub fn open(path: PathBuf) -> Arc<Self> {
        let last = path.metadata().and_then(|file| file.modified()).ok();
        Arc::new(Self { path, last: Mutex::new(last), is_active: AtomicBool::new(false) })
    }

    /// When an application last ran here, in milliseconds since 1970.
    pub fn last_ms(&self) -> Option<i64> {
        let last = (*self.last.lock())?;
        i64::try_from(last.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
    }

    /// Notes whether an application runs here now. After a reboot, the log may still name this node as an application's
    /// machine although nothing runs. So the application's supervisor must also report that it works steadily under the
    /// current permission to run, which the epoch identifies.
    pub fn observe(&self, status: &Status) {
        let is_active = status.applications.iter().any(|application| {
            let steady_epoch =
                application.active_findings().and_then(|findings| findings.steady_epoch);
            application.node.as_ref() == Some(&status.name) && steady_epoch == application.epoch
        });
        self.is_active.store(is_active, Ordering::Relaxed);
    }

    /// Updates the file at intervals, until the node stops. While this fails, an outage would be dated too early.
    pub async fn store(self: Arc<Self>) {
        let store = || async {
            if !self.is_active.load(Ordering::Relaxed) {
                return Ok(());
            }
            let (path, now) = (self.path.clone(), SystemTime::now());
            *self.last.lock() = Some(now);
            tokio::task::spawn_blocking(move || File::create(path)?.set_modified(now)).await?
        };
        Job::new("noting when an application last ran", STORE_INTERVAL).repeat(store).await;
    }
}
