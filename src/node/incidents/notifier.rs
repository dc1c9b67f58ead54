//! Notifies people of incidents, such as a lost member or a failover, and calls the heartbeat URL of an external
//! monitor.
//!
//! A *receiver* is an item of the setting `notify`. Its *channel* is the way to reach it, such as a URL or a command. A
//! *destination* is a receiver or the heartbeat URL. Among the nodes that reach each other only one sends, normally the
//! leader. Each node calls [`Notifier::notify`] about once a second, and [`MessageScheduler`] decides what is due.
//!
//! The replicated history of incidents also records that a message is on its way, or has arrived, so the next sender
//! does not repeat it. Only a node that dies between the receiver's answer and the next exchange of the history causes
//! a second message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use litefs_py_base::NodeId;
use litefs_py_base::console::TestDelivery;
use litefs_py_base::engine::{ProblemKind, SafetyProblem, Status};
use litefs_py_config::{Config, Receiver, SecretUrl};
use litefs_py_events::incidents::{IncidentEntry, ReportingScope};
use litefs_py_events::messages::{
    Message, MessageReceiver, MessageScheduler, call_heartbeat, deliver,
};
use litefs_py_members::History;
use litefs_py_mesh::{Call, calls};

calls! {
    /// Asks a node to send a test message to each of its receivers.
    pub NotifyTestCall = 121: Json<()> => Json<Vec<TestDelivery>>;
}

/// The pause after a heartbeat. A monitor that expects one a minute is satisfied even if the next one has to be
/// repeated.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The pause after a failure. ntfy.sh allows a request every 5 s.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long another node may take for its test messages, which is a little longer than a delivery may take.
const TEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Sends notifications and heartbeats, at most one at a time to each destination.
pub struct Notifier {
    context: Arc<NodeContext>,
    history: Arc<History>,
    config: Arc<RuntimeConfig>,
    /// The names of the destinations that are being called, or whose pause has not ended.
    busy: Mutex<BTreeSet<String>>,
    /// Why the last call of a destination has failed, by its name. Only the sending node retries, so only it keeps
    /// these.
    failures: Mutex<BTreeMap<String, String>>,
}

/// One HTTP request or command that is to be carried out.
#[derive(Clone)]
enum Delivery {
    Message(Receiver, Arc<Message>),
    Heartbeat(SecretUrl),
}

impl Delivery {
    /// The name of the destination, for people.
    fn destination(&self) -> String {
        match self {
            Self::Message(receiver, _) => {
                receiver.channel().map_or_default(|channel| channel.to_string())
            }
            Self::Heartbeat(url) => url.to_string(),
        }
    }

    /// Returns a test delivery for each destination in the configuration.
    fn tests(config: &Config) -> Vec<Self> {
        let message = Arc::new(Message::test(&config.cluster, &config.node.name));
        let messages = config
            .notify
            .iter()
            .map(|receiver| Self::Message(receiver.clone(), Arc::clone(&message)));
        messages.chain(config.heartbeat.clone().map(Self::Heartbeat)).collect()
    }

    /// Returns why the delivery has failed, or `None` on success.
    async fn attempt(self) -> Option<String> {
        let done = tokio::task::spawn_blocking(move || match &self {
            Self::Message(receiver, message) => {
                receiver.channel().map_or(Ok(()), |channel| deliver(channel, message))
            }
            Self::Heartbeat(url) => call_heartbeat(url),
        });
        match done.await {
            Ok(done) => done.err().map(|error| error.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }
}

/// The names of all destinations in the configuration.
fn destinations(config: &Config) -> Vec<String> {
    Delivery::tests(config).iter().map(Delivery::destination).collect()
}

impl Notifier {
    pub fn new(context: &Arc<NodeContext>, config: &Arc<RuntimeConfig>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            history: Arc::clone(&context.leaders.history),
            config: Arc::clone(config),
            busy: Mutex::default(),
            failures: Mutex::default(),
        })
    }

    /// The ids of the configured receivers, by which the history records who has been told.
    pub fn receivers(&self) -> Vec<String> {
        let config = self.config.running();
        config.notify.iter().filter_map(|receiver| Some(receiver.channel()?.id())).collect()
    }

    /// Returns a problem for each destination whose last call has failed.
    pub fn problems(&self) -> Vec<SafetyProblem> {
        let problem = |(destination, why): (&String, &String)| {
            let text = format!("{destination} cannot be notified: {why}");
            SafetyProblem::new(ProblemKind::NotifyFailing, destination, text)
        };
        self.failures.lock().iter().map(problem).collect()
    }

    /// Begins the deliveries that are due now. `scope` says whether this node speaks for the cluster or for a minority
    /// without a quorum. It is `None` if another node is the one that sends.
    pub fn notify(self: &Arc<Self>, status: &Status, scope: Option<ReportingScope>, now_ms: i64) {
        let config = self.config.running();
        // Forget the failures that this node will not retry.
        let is_configured = |name: &String| destinations(&config).contains(name);
        self.failures.lock().retain(|name, _| scope.is_some() && is_configured(name));
        let Some(scope) = scope else { return };
        // A delivery records its success in the history before it leaves `busy`. So `busy` is read first. In the other
        // order, a delivery that ends in between would look neither recorded nor busy, and be repeated.
        let busy = self.busy.lock().clone();
        self.history.with_incidents(|list| {
            for receiver in &config.notify {
                let Some(channel) = receiver.channel() else { continue };
                // The history knows a receiver by its id, and `busy` by its name. `after` is its delay before a message.
                let (id, name) = (&channel.id(), &channel.to_string());
                let recipient = MessageReceiver { id, name, min_duration: receiver.after };
                // These are the incidents about which this receiver is owed a message.
                let due_incidents =
                    MessageScheduler { status, list, scope, now_ms }.due(&recipient);
                if busy.contains(name) || due_incidents.is_empty() {
                    continue;
                }
                // The history gets an entry for the attempt now, and one for the delivery once that has succeeded.
                list.merge(
                    due_incidents
                        .iter()
                        .flat_map(|incident| incident.entries_for_attempt(id, now_ms)),
                );
                let summaries = due_incidents
                    .iter()
                    .map(|incident| incident.combined_incident(now_ms))
                    .collect();
                let message = Arc::new(Message::from_incidents(summaries, status));
                let delivery = Delivery::Message(receiver.clone(), message);
                let on_success = due_incidents
                    .iter()
                    .flat_map(|incident| incident.entries_for_delivery(id, now_ms))
                    .collect();
                self.begin(delivery, on_success, Duration::ZERO);
            }
            if let Some(url) = &config.heartbeat
                && let name = url.to_string()
                && !busy.contains(&name)
                && (MessageScheduler { status, list, scope, now_ms }).allows_heartbeat(&name)
            {
                self.begin(Delivery::Heartbeat(url.clone()), Vec::new(), HEARTBEAT_INTERVAL);
            }
        });
    }

    /// Runs a delivery in the background. If it succeeds, `on_success` is merged into the history, and the destination
    /// stays busy for `pause`.
    fn begin(
        self: &Arc<Self>,
        delivery: Delivery,
        on_success: Vec<IncidentEntry>,
        pause: Duration,
    ) {
        let destination = delivery.destination();
        self.busy.lock().insert(destination.clone());
        let this = Arc::clone(self);
        self.context.tasks.spawn(async move {
            if let Some(why) = delivery.attempt().await {
                if this.failures.lock().insert(destination.clone(), why.clone()).is_none() {
                    tracing::warn!("{destination} cannot be notified: {why}; it is tried again");
                }
                sleep(RETRY_DELAY).await;
            } else {
                this.failures.lock().remove(&destination);
                this.history.with_incidents(|list| list.merge(on_success));
                sleep(pause).await;
            }
            this.busy.lock().remove(&destination);
        });
    }

    /// Asks every member to send a test message, because any of them may have to send a real one.
    pub async fn test_all(&self) -> Vec<TestDelivery> {
        let ask = async |node: NodeId| {
            let failed = |why: String| {
                vec![TestDelivery {
                    node: self.context.peers.name_of(node),
                    receiver: None,
                    failure: Some(why),
                    is_command: false,
                }]
            };
            let deliveries = if node == self.context.peers.own_id() {
                self.test().await
            } else if self.context.peers.is_up(node) {
                let answer =
                    NotifyTestCall::call(&self.context.peers, node, &(), TEST_TIMEOUT).await;
                answer.unwrap_or_else(|error| failed(error.to_string()))
            } else {
                failed("it cannot be reached".to_owned())
            };
            if deliveries.is_empty() { failed("it has no receiver".to_owned()) } else { deliveries }
        };
        let members: Vec<_> = self.context.peers.member_list().members.keys().copied().collect();
        join_all(members.into_iter().map(ask)).await.concat()
    }

    /// Sends a test message to each of this node's destinations.
    pub async fn test(&self) -> Vec<TestDelivery> {
        let send_test = async |delivery: Delivery| TestDelivery {
            node: self.context.config.node.name.clone(),
            receiver: Some(delivery.destination()),
            is_command: matches!(&delivery, Delivery::Message(receiver, _) if receiver.command.is_some()),
            failure: delivery.attempt().await,
        };
        join_all(Delivery::tests(&self.config.running()).into_iter().map(send_test)).await
    }
}
