//! Delivers events to the webhooks, while this node leads.
//!
//! Each webhook is a subscriber with at most one request in flight. Its cursor advances only when it has acknowledged
//! that request, and a new leader continues at the cursor. So an event may be delivered twice, but never before the
//! preceding one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::source::EventSource;
use super::subscription::subscribe;
use crate::parts::Parts;
use crate::shared_state::{CursorsFile, ShareError, SharedValue};
use litefs_py_base::Backoff;
use litefs_py_base::config::{WebhookSettings, without_tokens};
use litefs_py_base::console::{Event, EventFilter, EventStart};
use litefs_py_base::engine::{Engine, WebhookStatus};
use litefs_py_commit::peers::Group;
use litefs_py_events::{Cursor, Cursors, Webhook, WebhookError};
use litefs_py_members::NodeGroup;

/// The pause after a failure. It doubles with each further one.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// How often a leader shares the cursors that have moved. The next leader repeats the events of this time.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

pub struct Webhooks {
    /// The name of the cluster.
    cluster: String,
    group: Arc<NodeGroup>,
    source: Arc<EventSource>,
    cursors: SharedValue<CursorsFile>,
    /// Each webhook, with the last event id at the time when this node learned of it. A new webhook begins there.
    settings: watch::Sender<Vec<(WebhookSettings, u64)>>,
    /// The progress of each webhook by URL, while this node leads.
    progress: Mutex<BTreeMap<String, Progress>>,
}

#[derive(Default)]
struct Progress {
    trying_since: Option<Instant>,
    failure: Option<String>,
}

impl Webhooks {
    pub fn new(
        parts: &Parts,
        source: &Arc<EventSource>,
        cursors: &SharedValue<CursorsFile>,
    ) -> Arc<Self> {
        let webhooks = Arc::new(Self {
            cluster: parts.config.cluster.clone(),
            group: Arc::clone(&parts.group),
            source: Arc::clone(source),
            cursors: cursors.clone(),
            settings: watch::Sender::default(),
            progress: Mutex::default(),
        });
        webhooks.set(&parts.config.webhooks);
        webhooks
    }

    pub fn set(&self, all: &[WebhookSettings]) {
        self.settings.send_modify(|known| {
            let with_first_id = |settings: &WebhookSettings| {
                let before = known.iter().find(|(before, _)| before.url == settings.url);
                (settings.clone(), before.map_or_else(|| self.source.last_id(), |(_, id)| *id))
            };
            *known = all.iter().map(with_first_id).collect();
        });
    }

    pub fn status(&self) -> Vec<WebhookStatus> {
        let one = |(url, progress): (&String, &Progress)| WebhookStatus {
            url: without_tokens(url),
            behind_ms: progress.trying_since.map_or(0, |since| since.elapsed().as_millis() as u64),
            failure: progress.failure.clone(),
        };
        self.progress.lock().iter().map(one).collect()
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>, engine: Arc<dyn Engine>) {
        let mut settings = self.settings.subscribe();
        let mut leadership = self.group.leadership();
        loop {
            self.progress.lock().clear();
            let all = settings.borrow().clone();
            let now = *leadership.borrow();
            let deliveries = all.iter().map(|(webhook, id)| {
                self.deliver(&engine, webhook, Cursor { term: now.term, id: *id })
            });
            let lead = join(join_all(deliveries), self.share_cursors());
            let goes_on = tokio::select! {
                _ = lead, if now.ready && !all.is_empty() => false,
                changed = settings.wait_for(|new| *new != all) => changed.is_ok(),
                changed = leadership.wait_for(|new| *new != now) => changed.is_ok(),
            };
            if !goes_on {
                return;
            }
        }
    }

    /// `new`: its cursor, if it has none yet.
    async fn deliver(&self, engine: &Arc<dyn Engine>, settings: &WebhookSettings, new: Cursor) {
        let WebhookSettings { url, databases, types, .. } = settings;
        let id = self.retry(url, || self.agree(url, new)).await;
        let filter = EventFilter { databases: databases.clone(), types: types.clone() };
        let mut batches = subscribe(&self.source, engine, EventStart::AfterId(id), filter).await;
        let webhook = Webhook::new(&self.cluster, settings);
        while let Some(batch) = batches.next().await {
            let events: Arc<[Event]> = batch.events.into();
            let mut sent = 0;
            while sent < events.len() {
                sent += self.retry(url, || post(webhook.clone(), Arc::clone(&events), sent)).await;
            }
            if let Some(id) = batch.cursor {
                self.cursors.kind.newest.lock().advance(url, Cursor { id, ..new });
            }
        }
    }

    /// Returns the id after which a webhook continues, which is that of `new` if it has no cursor yet. A quorum has the
    /// cursor when this returns, so no later leader treats the webhook as new and skips events.
    async fn agree(&self, url: &str, new: Cursor) -> Result<u64, ShareError> {
        let id = self.cursors.exchange().await?.get(url).unwrap_or(new).id;
        self.cursors.kind.newest.lock().advance(url, Cursor { id, ..new });
        self.cursors.exchange().await.map(|_| id)
    }

    /// Runs for as long as this node leads.
    async fn share_cursors(&self) {
        let mut shared = Cursors::default();
        loop {
            tokio::time::sleep(SHARE_INTERVAL).await;
            let newest = self.cursors.kind.newest.lock().clone();
            if newest != shared && self.cursors.exchange().await.is_ok() {
                shared = newest;
            }
        }
    }

    /// Retries a step until it succeeds, with exponential backoff.
    async fn retry<T, E: std::error::Error, F: Future<Output = Result<T, E>>>(
        &self,
        url: &str,
        step: impl Fn() -> F,
    ) -> T {
        let note = |trying_since, failure| {
            let before =
                self.progress.lock().insert(url.to_owned(), Progress { trying_since, failure });
            before.is_some_and(|before| before.failure.is_some())
        };
        let since = Some(Instant::now());
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        note(since, None);
        loop {
            match step().await {
                Ok(value) => {
                    if note(None, None) {
                        tracing::info!(url = without_tokens(url), "the webhook works again");
                    }
                    return value;
                }
                Err(error) => {
                    let why = error.to_string();
                    if !note(since, Some(why.clone())) {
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

/// Returns how many events from `first` on were acknowledged.
async fn post(webhook: Webhook, events: Arc<[Event]>, first: usize) -> Result<usize, PostError> {
    let posted =
        tokio::task::spawn_blocking(move || webhook.post(events.get(first..).unwrap_or_default()))
            .await;
    Ok(posted??)
}
