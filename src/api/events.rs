//! `GET /events`: a stream of server-sent events (HTML Living Standard, 9.2).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::sse::{self, Sse};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::answer::error;
use super::request::QueryParams;
use super::viewer::{Events, Viewer};
use litefs_py_base::console::{Console, Event, EventFilter, EventStart, EventStream};
use litefs_py_base::engine::Engine;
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
    #[error("there is no parameter {0:?}; there are after, database, type")]
    UnknownParameter(String),
    #[error("type: {0}")]
    Type(serde_json::Error),
    #[error("after: {0:?} is neither the id of an event nor a position")]
    After(String),
    #[error("after: a position needs exactly one database")]
    PositionWithoutDatabase,
    #[error(transparent)]
    Name(#[from] NameError),
}

/// The streams of one listener.
#[derive(Clone)]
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

pub(super) async fn events(
    Extension(console): Extension<Arc<dyn Console>>,
    Extension(streams): Extension<Streams>,
    QueryParams(query): QueryParams<Vec<(String, String)>>,
    headers: HeaderMap,
    State(engine): State<Arc<dyn Engine>>,
    viewer: Viewer,
) -> Response {
    if let Some(refusal) = viewer.refusal_if_unknown() {
        return refusal;
    }
    let last_id = headers.get("last-event-id").map(|id| String::from_utf8_lossy(id.as_bytes()));
    let (start, filter) = match read_query(query, last_id.as_deref()) {
        Ok(read) => read,
        Err(why) => return error(StatusCode::BAD_REQUEST, &why.to_string()),
    };
    let Ok(permit) = streams.permits.try_acquire_owned() else {
        let why = format!("this node has {STREAMS_MAX} streams of events already; ask another one");
        return error(StatusCode::SERVICE_UNAVAILABLE, &why);
    };
    let batches = console.events(start, filter).await;
    let frames = Frames { batches, engine, viewer, _permit: permit };
    let frames = stream::unfold(frames, async |mut frames| Some((frames.next().await?, frames)));
    let retry = sse::Event::default().retry(RECONNECT_DELAY);
    let frames = stream::iter([retry]).chain(frames.flat_map(stream::iter));
    let body = frames.take_until(streams.stop.cancelled_owned()).map(Ok::<_, Infallible>);
    let headers = [
        (header::CACHE_CONTROL, "no-store"),
        // Otherwise nginx would buffer the events (`proxy_buffering`).
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Sse::new(body)).into_response()
}

/// The header `Last-Event-ID` overrides the query, because a browser sends both when it reconnects.
fn read_query(
    query: Vec<(String, String)>,
    last_id: Option<&str>,
) -> Result<(EventStart, EventFilter), QueryError> {
    let mut after = None;
    let mut filter = EventFilter::default();
    for (key, value) in query {
        match key.as_str() {
            "after" => after = Some(value),
            "database" => filter.databases.push(value),
            "type" => filter
                .types
                .push(serde_json::from_value(Value::String(value)).map_err(QueryError::Type)?),
            _ => return Err(QueryError::UnknownParameter(key)),
        }
    }
    let start = match last_id.filter(|id| !id.is_empty()).or(after.as_deref()) {
        None => EventStart::Now,
        Some(after) => read_start(after, &filter.databases)?,
    };
    Ok((start, filter))
}

fn read_start(after: &str, databases: &[String]) -> Result<EventStart, QueryError> {
    if let Ok(id) = after.trim().parse() {
        return Ok(EventStart::AfterId(id));
    }
    let position = position_text::deserialize(Value::from(after.trim()))
        .map_err(|_| QueryError::After(after.to_owned()))?;
    let [name] = databases else {
        return Err(QueryError::PositionWithoutDatabase);
    };
    let name = DatabaseName::of_path(name.clone())?;
    Ok(EventStart::AfterPosition(name, position))
}

struct Frames {
    batches: EventStream,
    engine: Arc<dyn Engine>,
    viewer: Viewer,
    _permit: OwnedSemaphorePermit,
}

impl Frames {
    /// Returns the next events, or else a keep-alive. The keep-alive carries the id up to which the filter has dropped
    /// all events, so that the client's id stays recent.
    async fn next(&mut self) -> Option<Vec<sse::Event>> {
        let deadline = Instant::now() + KEEP_ALIVE_INTERVAL;
        let mut cursor = None;
        while let Ok(batch) = timeout_at(deadline, self.batches.next()).await {
            let batch = batch?;
            let Events(events) = self.viewer.shown(&self.engine, Events(batch.events)).await?;
            if !events.is_empty() {
                let next_ids = events.iter().skip(1).map(|next| next.id).chain([None]);
                return Some(events.iter().zip(next_ids).map(frame).collect());
            }
            cursor = batch.cursor.or(cursor);
        }
        let with_id = |id: u64| sse::Event::default().id(id.to_string());
        Some(vec![cursor.map_or(sse::Event::DEFAULT_KEEP_ALIVE, with_id)])
    }
}

/// Of the events of one entry, only the last frame has the id. So a client that resumes between them misses none.
fn frame((event, next_id): (&Event, Option<u64>)) -> sse::Event {
    let mut frame = sse::Event::default().event(event.data.event_type().word());
    if let Some(id) = event.id.filter(|id| Some(*id) != next_id) {
        frame = frame.id(id.to_string());
    }
    frame.data(serde_json::to_string(event).unwrap_or_default())
}
