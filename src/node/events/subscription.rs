//! Builds the stream of events for one client of `GET /events`, or for one webhook.
//!
//! The stream merges three sources: the changes in the Raft log, this node's health, and the *incidents*, which are the
//! cluster's history of problems and failovers.
//!
//! The client pulls: nothing is queued for it, so a slow one costs no memory and delays no writer. Each node keeps only
//! the newest events. A client that falls behind those of all nodes gets the current state in place of what it missed.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};

use super::polling;
use super::source::{EventSource, StateReason};
use litefs_py_api::Engine;
use litefs_py_base::console::{
    Event, EventBatch, EventData, EventFilter, EventStart, EventStream, EventType, Incident,
};
use litefs_py_config::EngineKind;
use litefs_py_members::History;

/// The pause between two batches of a client that keeps up. Without it, each COMMIT would wake every client.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the events from `start` on that pass the filter.
pub async fn subscribe(
    source: &Arc<EventSource>,
    engine: &Arc<dyn Engine>,
    start: EventStart,
    filter: EventFilter,
) -> EventStream {
    let health = filter.passes_type(EventType::Health).then(|| polling::health(Arc::clone(engine)));
    let history = Arc::clone(&source.context.leaders.history);
    let incidents = filter.passes_type(EventType::Incident).then(|| follow_incidents(history));
    let changes = match source.context.config.engine {
        EngineKind::Embedded => from_log(Arc::clone(source), start, filter).await,
        // LiteFS's transactions are not in the Raft log, so its changes are found by polling. Such a stream cannot
        // resume, and the last argument says that the client has missed events.
        EngineKind::Litefs => {
            polling::changes(Arc::clone(engine), filter, start != EventStart::Now)
        }
    };
    // Health and incidents are reported also while the other events wait.
    let others = stream::select(stream::iter(health).flatten(), stream::iter(incidents).flatten());
    stream::select(changes, others).boxed()
}

/// Returns the events of the log. The stream begins with the current state, unless it can resume where the client left
/// off.
async fn from_log(source: Arc<EventSource>, start: EventStart, filter: EventFilter) -> EventStream {
    let cursor = match &start {
        EventStart::Now => None,
        EventStart::AfterId(id) => Some(*id),
        EventStart::AfterPosition(name, position) => source.id_of(name, *position).await,
    };
    let missed =
        if start == EventStart::Now { StateReason::Initial } else { StateReason::EventsLost };
    let first = cursor.is_none().then(|| source.state(&filter, missed));
    let subscription = Subscription { source, filter, cursor: cursor.unwrap_or_default(), first };
    let next =
        async |mut subscription: Subscription| Some((subscription.next().await, subscription));
    stream::unfold(subscription, next).boxed()
}

/// A client's place in the events of the log.
struct Subscription {
    source: Arc<EventSource>,
    filter: EventFilter,
    /// The client has everything up to this id.
    cursor: u64,
    /// The state with which the stream begins, until that is sent.
    first: Option<EventBatch>,
}

impl Subscription {
    /// Waits for the next batch, and until readers on this node see what it reports.
    async fn next(&mut self) -> EventBatch {
        let batch = match self.first.take() {
            Some(state) => state,
            None => self.read().await,
        };
        for event in &batch.events {
            self.source.until_shown(event).await;
        }
        self.cursor = batch.cursor.unwrap_or(self.cursor);
        batch
    }

    /// Waits for the events after the cursor. Returns the current state instead if no node has them any more.
    async fn read(&self) -> EventBatch {
        let Self { source, filter, .. } = self;
        tokio::time::sleep(BATCH_INTERVAL).await;
        let Some(records) = source.records_after(self.cursor).await else {
            return source.state(filter, StateReason::EventsLost);
        };
        let mut events = Vec::new();
        for record in records.records {
            if filter.passes_type(record.payload.event_type())
                && record.payload.database().is_none_or(|name| filter.passes_database(name))
            {
                events.push(source.event_of(record).await);
            }
        }
        EventBatch { events, cursor: Some(records.until) }
    }
}

/// Returns a stream of the incidents that are open, and then of each one that begins, changes or ends.
fn follow_incidents(history: Arc<History>) -> EventStream {
    let history_changes = history.news();
    let already_sent = history.incidents();
    let open = incident_batch(already_sent.iter().filter(|incident| incident.is_open()));
    // After each change of the history, this sends the incidents that differ from those of the last time.
    let later = stream::unfold(
        (history, history_changes, already_sent),
        async |(history, mut history_changes, already_sent)| {
            history_changes.changed().await.ok()?;
            let all = history.incidents();
            Some((
                incident_batch(all.iter().filter(|incident| !already_sent.contains(incident))),
                (history, history_changes, all),
            ))
        },
    );
    stream::iter([open]).chain(later).boxed()
}

fn incident_batch<'a>(incidents: impl Iterator<Item = &'a Incident>) -> EventBatch {
    let event =
        |incident: &Incident| Event { id: None, data: EventData::Incident(incident.clone()) };
    EventBatch { events: incidents.map(event).collect(), cursor: None }
}
