//! Posts the cluster's events, such as commits and changes of the leader, to the configured webhooks while this node
//! leads.
//!
//! An event's id is the index of its entry in the Raft log. A webhook's *cursor* is the id up to which it has
//! acknowledged all events. Each webhook has at most one request in flight, and its cursor advances only after that
//! request has succeeded. The leader stores the cursors in the log, and a new leader continues at them. So an event may
//! be delivered twice, but never before the preceding one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::source::EventSource;
use super::subscription::subscribe;
use crate::leader_metadata::{LeaderMetadata, LeaderMetadataError};
use crate::parts::NodeContext;
use litefs_py_api::Engine;
use litefs_py_base::Backoff;
use litefs_py_base::console::{Event, EventFilter, EventStart};
use litefs_py_base::engine::WebhookStatus;
use litefs_py_commit::peers::Group;
use litefs_py_config::{WebhookSettings, without_tokens};
use litefs_py_events::{Webhook, WebhookError};
use litefs_py_logic::cluster::Cursors;

/// The pause after a failure. It doubles with each further one.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// How often a leader stores the cursors that have moved. The next leader repeats the events of this time.
const STORE_INTERVAL: Duration = Duration::from_secs(1);

/// If a cursor moves only over entries without events for its webhook, it is stored only after this many entries.
/// Storing a cursor is itself an entry, which moves the cursor again, so an idle cluster would write for ever.
const IDLE_ENTRIES_MAX: u64 = 100;

/// The service that delivers to all webhooks.
pub struct Webhooks {
    context: Arc<NodeContext>,
    source: Arc<EventSource>,
    /// Reads and writes the cursors in the Raft log.
    leader_metadata: LeaderMetadata,
    configured: watch::Sender<Vec<Configured>>,
    /// The cursors that this node has moved as the leader, until they are stored.
    unstored_cursors: Mutex<Cursors>,
    /// The progress of each webhook by URL, while this node leads.
    progress: Mutex<BTreeMap<String, Progress>>,
}

/// A webhook in the configuration.
#[derive(Clone, PartialEq)]
struct Configured {
    settings: WebhookSettings,
    /// The cursor of a webhook that has none in the log: the id of the last event before this node learned of it.
    initial_cursor: u64,
}

/// How the delivery to one webhook is going.
#[derive(Default)]
struct Progress {
    /// Since when the current step has been tried. `None` if there is nothing to deliver.
    trying_since: Option<Instant>,
    failure: Option<String>,
}

impl Webhooks {
    pub fn new(
        context: &Arc<NodeContext>,
        source: &Arc<EventSource>,
        leader_metadata: &LeaderMetadata,
    ) -> Arc<Self> {
        let webhooks = Arc::new(Self {
            context: Arc::clone(context),
            source: Arc::clone(source),
            leader_metadata: leader_metadata.clone(),
            configured: watch::Sender::default(),
            unstored_cursors: Mutex::default(),
            progress: Mutex::default(),
        });
        webhooks.set(&context.config.webhooks);
        webhooks
    }

    /// Replaces the list of webhooks.
    pub fn set(&self, all: &[WebhookSettings]) {
        self.configured.send_modify(|configured| {
            let with_initial_cursor = |settings: &WebhookSettings| {
                let previous =
                    configured.iter().find(|previous| previous.settings.url == settings.url);
                Configured {
                    settings: settings.clone(),
                    initial_cursor: previous
                        .map_or_else(|| self.source.last_id(), |previous| previous.initial_cursor),
                }
            };
            *configured = all.iter().map(with_initial_cursor).collect();
        });
    }

    pub fn status(&self) -> Vec<WebhookStatus> {
        let describe = |(url, progress): (&String, &Progress)| WebhookStatus {
            url: without_tokens(url),
            behind_ms: progress.trying_since.map_or(0, |since| since.elapsed().as_millis() as u64),
            failure: progress.failure.clone(),
        };
        self.progress.lock().iter().map(describe).collect()
    }

    /// Delivers while this node leads, and begins again whenever the settings or the leadership change. Runs until the
    /// node stops.
    pub async fn run(self: Arc<Self>, engine: Arc<dyn Engine>) {
        let mut configured_changes = self.configured.subscribe();
        let mut leadership = self.context.group.leadership();
        let mut term = 0;
        loop {
            self.progress.lock().clear();
            let configured = configured_changes.borrow().clone();
            let current = *leadership.borrow();
            // Cursors that were not stored in an earlier term are dropped. The log says where this term continues.
            if term != current.term {
                term = current.term;
                self.unstored_cursors.lock().clear();
            }
            let deliveries = configured.iter().map(|webhook| {
                self.deliver(&engine, &webhook.settings, current.term, webhook.initial_cursor)
            });
            let lead = join(join_all(deliveries), self.store_cursors(current.term));
            // `lead` runs only while this node is a working leader (`ready`), and never ends by itself. A change drops
            // it, which cancels all deliveries. The two channels fail only when the node stops.
            let goes_on = tokio::select! {
                _ = lead, if current.ready && !configured.is_empty() => false,
                changed = configured_changes.wait_for(|new| *new != configured) => changed.is_ok(),
                changed = leadership.wait_for(|new| *new != current) => changed.is_ok(),
            };
            if !goes_on {
                return;
            }
        }
    }

    /// Delivers events to one webhook, until this future is dropped. `initial_cursor` is its cursor if it has none yet.
    async fn deliver(
        &self,
        engine: &Arc<dyn Engine>,
        settings: &WebhookSettings,
        term: u64,
        initial_cursor: u64,
    ) {
        let WebhookSettings { url, databases, types, .. } = settings;
        let mut recorded_cursor =
            self.retry(url, || self.starting_cursor(url, term, initial_cursor)).await;
        let filter = EventFilter { databases: databases.clone(), types: types.clone() };
        let mut batches =
            subscribe(&self.source, engine, EventStart::AfterId(recorded_cursor), filter).await;
        let webhook = Webhook::new(&self.context.config.cluster, settings);
        while let Some(batch) = batches.next().await {
            let events: Arc<[Event]> = batch.events.into();
            let mut sent = 0;
            while sent < events.len() {
                sent += self.retry(url, || post(webhook.clone(), Arc::clone(&events), sent)).await;
            }
            // `store_cursors` later writes the new cursor into the log.
            let is_worth_storing =
                |id: &u64| sent > 0 || id.abs_diff(recorded_cursor) > IDLE_ENTRIES_MAX;
            if let Some(id) = batch.cursor.filter(is_worth_storing) {
                self.unstored_cursors.lock().insert(url.clone(), id);
                recorded_cursor = id;
            }
        }
    }

    /// Returns the id after which a webhook continues. A webhook without a cursor gets `initial_cursor`, which is
    /// stored in the log before this returns. Otherwise a later leader would treat the webhook as new too, and skip events.
    async fn starting_cursor(
        &self,
        url: &str,
        term: u64,
        initial_cursor: u64,
    ) -> Result<u64, LeaderMetadataError> {
        let moved = self.unstored_cursors.lock().get(url).copied();
        if let Some(id) = moved.or(self.leader_metadata.cursor(url).await?) {
            return Ok(id);
        }
        self.leader_metadata
            .move_cursors(term, [(url.to_owned(), initial_cursor)].into())
            .await
            .map(|()| initial_cursor)
    }

    /// Writes the cursors that have moved into the log, at intervals, for as long as this node leads.
    async fn store_cursors(&self, term: u64) {
        loop {
            tokio::time::sleep(STORE_INTERVAL).await;
            let moved = self.unstored_cursors.lock().clone();
            if !moved.is_empty()
                && self.leader_metadata.move_cursors(term, moved.clone()).await.is_ok()
            {
                // A cursor that has moved again meanwhile stays for the next round.
                self.unstored_cursors.lock().retain(|url, id| moved.get(url) != Some(id));
            }
        }
    }

    /// Retries a step until it succeeds, with exponential backoff.
    async fn retry<T, E: std::error::Error, F: Future<Output = Result<T, E>>>(
        &self,
        url: &str,
        step: impl Fn() -> F,
    ) -> T {
        // Updates the progress, and returns whether the previous attempt had failed.
        let record = |progress: Progress| {
            let previous = self.progress.lock().insert(url.to_owned(), progress);
            previous.is_some_and(|previous| previous.failure.is_some())
        };
        let trying_since = Some(Instant::now());
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        record(Progress { trying_since, failure: None });
        loop {
            match step().await {
                Ok(value) => {
                    let was_failing = record(Progress::default());
                    if was_failing {
                        tracing::info!(url = without_tokens(url), "the webhook works again");
                    }
                    return value;
                }
                Err(error) => {
                    let why = error.to_string();
                    let was_failing = record(Progress { trying_since, failure: Some(why.clone()) });
                    if !was_failing {
                        tracing::warn!(
                            url = without_tokens(url),
                            why,
                            "a webhook fails, and is tried again"
                        );
                    }
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum PostError {
    #[error(transparent)]
    Webhook(#[from] WebhookError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Sends one request with events from index `first` on, and returns how many the webhook has acknowledged.
async fn post(webhook: Webhook, events: Arc<[Event]>, first: usize) -> Result<usize, PostError> {
    let posted =
        tokio::task::spawn_blocking(move || webhook.post(events.get(first..).unwrap_or_default()))
            .await;
    Ok(posted??)
}
