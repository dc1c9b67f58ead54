//! Sends the messages that are due, and calls the heartbeat's URL.
//!
//! That a message is on its way, or has arrived, is a part of the history, so the next node that speaks does not repeat it. Only a
//! node that dies between the receiver's answer and the next exchange causes a second one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::parts::Parts;
use crate::runtime_config::RuntimeConfig;
use litefs_py_base::NodeId;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::config::{Channel, Config, Receiver, SecretUrl};
use litefs_py_base::console::{Incident, IncidentKind, TestDelivery};
use litefs_py_base::engine::{SafetyLevel, Status};
use litefs_py_events::incidents::{Entry, List, Told, Voice};
use litefs_py_events::messages::{Message, Situation, call_heartbeat, deliver, with_told};
use litefs_py_members::{History, Peers, Tasks};
use litefs_py_mesh::{Call, calls};

calls! {
    /// Send a test message to each of your receivers.
    pub NotifyTestCall = 121: Json<()> => Json<Vec<TestDelivery>>;
}

const HEARTBEAT_INTERVAL: Duration = Duration::from_mins(1);

/// The pause after a failure. ntfy.sh allows a request every 5 s.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// A little longer than a delivery may take.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);

pub struct Notifier {
    name: String,
    peers: Peers,
    history: Arc<History>,
    config: Arc<RuntimeConfig>,
    tasks: Tasks,
    /// The names of the destinations that are being called, or whose pause has not ended.
    busy: Mutex<BTreeSet<String>>,
}

/// One request or command.
#[derive(Clone)]
enum Job {
    Message(Receiver, Arc<Message>),
    Heartbeat(SecretUrl),
}

impl Job {
    fn destination(&self) -> String {
        match self {
            Self::Message(receiver, _) => receiver.channel().map_or_default(|it| it.to_string()),
            Self::Heartbeat(url) => url.to_string(),
        }
    }

    /// A job for each destination of a configuration.
    fn tests(config: &Config) -> Vec<Self> {
        let message = Arc::new(Message::test(&config.cluster, &config.node.name));
        let messages =
            config.notify.iter().map(|one| Self::Message(one.clone(), Arc::clone(&message)));
        messages.chain(config.heartbeat.clone().map(Self::Heartbeat)).collect()
    }

    /// Returns why it has failed.
    async fn run(self) -> Option<String> {
        let done = tokio::task::spawn_blocking(move || match &self {
            Self::Message(receiver, message) => {
                receiver.channel().map_or(Ok(()), |it| deliver(it, message))
            }
            Self::Heartbeat(url) => call_heartbeat(url),
        });
        match done.await {
            Ok(done) => done.err().map(|error| error.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }
}

impl Notifier {
    pub fn new(parts: &Parts, config: &Arc<RuntimeConfig>) -> Arc<Self> {
        Arc::new(Self {
            name: parts.config.node.name.clone(),
            peers: parts.peers.clone(),
            history: Arc::clone(&parts.leaders.history),
            config: Arc::clone(config),
            tasks: parts.tasks.clone(),
            busy: Mutex::default(),
        })
    }

    /// Begins what is due now.
    pub fn notify(self: &Arc<Self>, status: &Status, voice: Voice, now_ms: i64) {
        let config = self.config.running();
        // A job notes what it has told before it leaves this set, so the history is read after the set.
        let busy = self.busy.lock().clone();
        let is_free = |destination: &dyn ToString| !busy.contains(&destination.to_string());
        self.history.update(|list| {
            end_failures_of_removed(list, &config, now_ms);
            for receiver in &config.notify {
                let Some(channel) = receiver.channel().filter(|channel| is_free(channel)) else {
                    continue;
                };
                let due =
                    Situation { status, list, voice, now_ms }.due(&channel.id(), receiver.after);
                let due = without_own_failure(due, channel);
                if !due.is_empty() {
                    list.merge(with_told(&due, &channel.id(), |one| Told::attempt(one, now_ms)));
                    let message =
                        Message::of(due.iter().map(|one| one.incident.clone()).collect(), status);
                    let told = with_told(&due, &channel.id(), Told::all_of);
                    self.begin(
                        Job::Message(receiver.clone(), Arc::new(message)),
                        told,
                        Duration::ZERO,
                    );
                }
            }
            if let Some(url) = config.heartbeat.as_ref().filter(|url| is_free(url))
                && (Situation { status, list, voice, now_ms }).allows_heartbeat()
            {
                self.begin(Job::Heartbeat(url.clone()), Vec::new(), HEARTBEAT_INTERVAL);
            }
        });
    }

    /// After a success, `told` goes into the history, and the destination has a pause.
    fn begin(self: &Arc<Self>, job: Job, told: Vec<Entry>, pause: Duration) {
        let destination = job.destination();
        self.busy.lock().insert(destination.clone());
        let this = Arc::clone(self);
        self.tasks.spawn(async move {
            if let Some(why) = job.run().await {
                this.note_failure(&destination, &why);
                sleep(RETRY_DELAY).await;
            } else {
                this.history.update(|list| {
                    list.merge(told);
                    list.end(IncidentKind::NotifyFailing, &destination, signed_unix_ms());
                });
                sleep(pause).await;
            }
            this.busy.lock().remove(&destination);
        });
    }

    fn note_failure(&self, destination: &str, why: &str) {
        let kind = IncidentKind::NotifyFailing;
        let text = format!("{destination} cannot be notified: {why}");
        self.history.update(|list| {
            if list.open(kind, destination).is_none() {
                tracing::warn!("{text}; it is tried again");
            }
            list.begin(Incident {
                level: SafetyLevel::AtRisk,
                next_step: Some(
                    "correct the setting or the receiver, and run litefs-py notify test".to_owned(),
                ),
                ..Incident::new(kind, destination, &text, signed_unix_ms(), &self.name)
            });
        });
    }

    /// Has every member send a test message, because any of them may have to send a real one.
    pub async fn test_all(&self) -> Vec<TestDelivery> {
        let ask = async |node: NodeId| {
            let failed = |why: String| {
                vec![TestDelivery {
                    node: self.peers.name_of(node),
                    receiver: None,
                    failure: Some(why),
                }]
            };
            let deliveries = if node == self.peers.me() {
                self.test().await
            } else if self.peers.is_up(node) {
                let answer = NotifyTestCall::call(&self.peers, node, &(), TEST_TIMEOUT).await;
                answer.unwrap_or_else(|error| failed(error.to_string()))
            } else {
                failed("it cannot be reached".to_owned())
            };
            if deliveries.is_empty() { failed("it has no receiver".to_owned()) } else { deliveries }
        };
        let members: Vec<_> = self.peers.known().members.keys().copied().collect();
        join_all(members.into_iter().map(ask)).await.concat()
    }

    pub async fn test(&self) -> Vec<TestDelivery> {
        let one = async |job: Job| TestDelivery {
            node: self.name.clone(),
            receiver: Some(job.destination()),
            failure: job.run().await,
        };
        join_all(Job::tests(&self.config.running()).into_iter().map(one)).await
    }
}

/// Only the other receivers can be told that one fails.
fn without_own_failure(mut due: Vec<Entry>, channel: Channel<'_>) -> Vec<Entry> {
    let own = (IncidentKind::NotifyFailing, channel.to_string());
    due.retain(|Entry { incident, .. }| (incident.kind, &incident.subject) != (own.0, &own.1));
    due
}

fn end_failures_of_removed(list: &mut List, config: &Config, now_ms: i64) {
    let open =
        list.incidents().filter(|one| one.kind == IncidentKind::NotifyFailing && one.is_open());
    let failing: Vec<_> = open.map(|one| one.subject.clone()).collect();
    for destination in failing {
        if !Job::tests(config).iter().any(|job| job.destination() == destination) {
            list.end(IncidentKind::NotifyFailing, &destination, now_ms);
        }
    }
}
