//! `GET /events`: streams what happens in the cluster as server-sent events (HTML Living Standard, 9.2).
//!
//! The node produces the events in batches. This file encodes them, removes those that name databases which the client
//! may not learn of, and adds keep-alives. An event's id is the index of its entry in the Raft log, so a client can
//! resume on any node. It can also resume after a *position* of one database, which is a transaction number with a
//! checksum.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderName, header};
use axum::response::sse::{self, Sse};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::node::Engine;
use crate::request::{Body, Content, Parameter, Route, requests};
use crate::viewer::{Events, Viewer};
use litefs_py_base::console::{Event, EventFilter, EventStart, EventStream, EventType};
use litefs_py_base::report::position_text;
use litefs_py_base::{DatabaseName, NameError};

/// How many streams a listener has at once: half of its connections, so that health checks still get in.
pub(super) const STREAMS_MAX: usize = 128;

/// The longest silence on a stream, so that clients and proxies can tell it from a dead one.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// How long a browser waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Why the query of a request for events is invalid.
#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error("after: {0:?} is neither the id of an event nor a position")]
    After(String),
    #[error("after: a position needs exactly one database")]
    PositionWithoutDatabase,
    #[error(transparent)]
    Name(#[from] NameError),
}

/// Limits the number of streams on one listener, and ends them.
pub(super) struct Streams {
    permits: Arc<Semaphore>,
    /// Streams end when the API stops, so that they do not delay it.
    stop: CancellationToken,
}

impl Streams {
    pub fn new(stop: CancellationToken) -> Self {
        Self { permits: Arc::new(Semaphore::new(STREAMS_MAX)), stop }
    }
}

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"];
// `Read` access needs a token only on an address other than loopback.
requests! {
    /// Follow transactions, leaders, members, applications, incidents and this node's health
    FollowEvents = events: GET "/events", Read {
        /// Send only the events of these databases. * matches any characters.
        database: Vec<String>,
        /// Send only events of these types. A state event is always sent, and incident events only if they are named.
        r#type: Vec<EventType>,
        /// The id of the last event that the client has. If exactly one database is selected, it may also be a position.
        after: Option<String>,
    } => ServerSentEvents [200: "Server-sent events. The data of each is an Event."];
}

/// Returns the route, with the header `Last-Event-ID` added to its `OpenAPI` description. A browser sends that header
/// when it reconnects, and `requests!` cannot declare headers.
pub(crate) fn all_routes() -> Vec<Route> {
    let mut all = routes();
    for route in &mut all {
        route.parameters.push(Parameter {
            name: "Last-Event-ID",
            location: "header",
            is_required: false,
            description: "Overrides the parameter after.",
            schema: |_| json!({"type": "string"}),
        });
    }
    all
}

/// The answer with a stream of events.
pub struct ServerSentEvents;

impl Body for ServerSentEvents {
    const CONTENT: Content = Content::Other("text/event-stream");
}

/// Subscribes to the node's events, and answers with a stream that lasts until the client leaves or the API stops.
async fn events(request: FollowEvents, context: Context) -> Outcome<Reply<ServerSentEvents>> {
    // The local user who is asking decides which databases the stream may name. An unknown user is refused.
    let viewer = context.viewer().await.known()?;
    let Context { node, head, .. } = context;

    // Find where to resume. The header overrides the query, because a browser sends both when it reconnects.
    let header_id = head.headers.get("last-event-id").filter(|id| !id.is_empty());
    let header_id = header_id.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    let start = match header_id.or(request.after) {
        None => EventStart::Now,
        Some(after) => read_start(&after, &request.database).map_err(Rejection::bad_request)?,
    };

    // Subscribe, unless this listener has too many streams.
    let permit = Arc::clone(&node.streams.permits).try_acquire_owned().map_err(|_| {
        Rejection::unavailable(format!(
            "this node has {STREAMS_MAX} streams of events already; ask another one"
        ))
    })?;
    let filter = EventFilter { databases: request.database, types: request.r#type };
    let batches = node.console.events(start, filter).await;
    let subscription =
        Subscription { batches, engine: Arc::clone(&node.engine), viewer, _permit: permit };

    // The first frame sets the browser's delay for reconnecting. All others come from the subscription.
    let frame_lists = stream::unfold(subscription, async |mut subscription| {
        Some((subscription.next_frames().await?, subscription))
    });
    let retry = sse::Event::default().retry(RECONNECT_DELAY);
    let frames = stream::iter([retry]).chain(frame_lists.flat_map(stream::iter));
    let body =
        frames.take_until(node.streams.stop.clone().cancelled_owned()).map(Ok::<_, Infallible>);
    let headers = [
        (header::CACHE_CONTROL, "no-store"),
        // Otherwise nginx would buffer the events (`proxy_buffering`).
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    Ok(Reply::raw((headers, Sse::new(body))))
}

/// Parses where a client wants to resume: after an event's id, or after a position of the one selected database.
fn read_start(after: &str, databases: &[String]) -> Result<EventStart, QueryError> {
    if let Ok(id) = after.trim().parse() {
        return Ok(EventStart::AfterId(id));
    }
    let position = position_text::deserialize(Value::from(after.trim()))
        .map_err(|_| QueryError::After(after.to_owned()))?;
    let [name] = databases else {
        return Err(QueryError::PositionWithoutDatabase);
    };
    let name = DatabaseName::from_path(name.clone())?;
    Ok(EventStart::AfterPosition(name, position))
}

/// The state of one client's stream. It counts toward the listener's limit until it is dropped.
struct Subscription {
    /// The node's events that have passed the client's filter. A batch is empty if the filter has dropped all of it.
    batches: EventStream,
    /// Tells which databases the `viewer` may see on the mount.
    engine: Arc<dyn Engine>,
    viewer: Viewer,
    _permit: OwnedSemaphorePermit,
}

impl Subscription {
    /// Returns the frames of the next events, or a keep-alive if none comes in time, or `None` when the stream has
    /// ended.
    ///
    /// If all events in that time were filtered out, the keep-alive is a frame with only the id of the last batch. A
    /// client that reconnects then resumes from there, and not from the last event that it was sent, which may be old.
    async fn next_frames(&mut self) -> Option<Vec<sse::Event>> {
        let deadline = Instant::now() + KEEP_ALIVE_INTERVAL;
        let mut last_skipped_id = None;
        while let Ok(batch) = timeout_at(deadline, self.batches.next()).await {
            let batch = batch?;
            let Events(events) = self.viewer.redact(&self.engine, Events(batch.events)).await?;
            if !events.is_empty() {
                let next_ids = events.iter().skip(1).map(|next| next.id).chain([None]);
                return Some(events.iter().zip(next_ids).map(frame).collect());
            }
            last_skipped_id = batch.cursor.or(last_skipped_id);
        }
        let with_id = |id: u64| sse::Event::default().id(id.to_string());
        Some(vec![last_skipped_id.map_or(sse::Event::DEFAULT_KEEP_ALIVE, with_id)])
    }
}

/// Encodes an event, given the id of the event after it. The events of one log entry share an id, and only the last of
/// their frames carries it. A client that is cut off among them therefore gets the whole entry again, and misses
/// nothing.
fn frame((event, next_id): (&Event, Option<u64>)) -> sse::Event {
    let mut frame = sse::Event::default().event(event.data.event_type().as_str());
    if let Some(id) = event.id.filter(|id| Some(*id) != next_id) {
        frame = frame.id(id.to_string());
    }
    frame.data(serde_json::to_string(event).unwrap_or_default())
}
