//! `GET /events`: a stream of server-sent events (HTML Living Standard, 9.2).

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Extension;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::answer::error;
use super::request::Asked;
use crate::core::DatabaseName;
use crate::core::console::{Console, Event, EventFilter, EventStart, EventStream};
use crate::core::report::position_text;

/// How many streams a listener has at once: half of its connections, so that health checks still get in.
pub(super) const STREAMS_MAX: usize = 128;

/// A stream is never silent for longer, so that clients and proxies can tell it from a dead one.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The streams of one listener.
#[derive(Clone)]
pub(super) struct Streams {
    room: Arc<Semaphore>,
    /// They end with the API, and do not delay its stop.
    stop: CancellationToken,
}

impl Streams {
    pub fn new(stop: CancellationToken) -> Self {
        Self { room: Arc::new(Semaphore::new(STREAMS_MAX)), stop }
    }
}

pub(super) async fn events(
    Extension(console): Extension<Arc<dyn Console>>,
    Extension(streams): Extension<Streams>,
    Asked(query): Asked<Vec<(String, String)>>,
    headers: HeaderMap,
) -> Response {
    let last_id = headers.get("last-event-id").map(|id| String::from_utf8_lossy(id.as_bytes()));
    let (start, filter) = match read_query(query, last_id.as_deref()) {
        Ok(read) => read,
        Err(why) => return error(StatusCode::BAD_REQUEST, &why),
    };
    let Ok(place) = streams.room.try_acquire_owned() else {
        let why = format!("this node has {STREAMS_MAX} streams of events already; ask another one");
        return error(StatusCode::SERVICE_UNAVAILABLE, &why);
    };
    let frames = Frames { batches: console.events(start, filter).await, _place: place };
    let frames = stream::unfold(frames, async |mut frames| Some((frames.next().await?, frames)));
    // A browser connects again after so many milliseconds.
    let frames = stream::iter(["retry: 1000\n\n".to_owned()]).chain(frames);
    let body = frames.take_until(streams.stop.cancelled_owned()).map(Ok::<_, Infallible>);
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // nginx would collect the events (`proxy_buffering`).
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(body)).into_response()
}

/// The header counts more than the query, because a browser sends both when it connects again.
fn read_query(
    query: Vec<(String, String)>,
    last_id: Option<&str>,
) -> Result<(EventStart, EventFilter), String> {
    let (mut after, mut filter) = (None, EventFilter::default());
    for (key, value) in query {
        match key.as_str() {
            "after" => after = Some(value),
            "database" => filter.databases.push(value),
            "type" => filter.types.push(
                serde_json::from_value(Value::String(value))
                    .map_err(|why| format!("type: {why}"))?,
            ),
            _ => {
                return Err(format!(
                    "there is no parameter {key:?}; there are after, database, type"
                ));
            }
        }
    }
    let start = match last_id.filter(|id| !id.is_empty()).or(after.as_deref()) {
        None => EventStart::Now,
        Some(after) => read_start(after, &filter.databases)?,
    };
    Ok((start, filter))
}

fn read_start(after: &str, databases: &[String]) -> Result<EventStart, String> {
    if let Ok(id) = after.trim().parse() {
        return Ok(EventStart::AfterId(id));
    }
    let position = position_text::deserialize(Value::from(after.trim()))
        .map_err(|_| format!("after: {after:?} is neither the id of an event nor a position"))?;
    let [name] = databases else {
        return Err("after: a position needs exactly one database".to_owned());
    };
    let name = DatabaseName::of_path(name.clone()).map_err(|why| why.to_string())?;
    Ok(EventStart::AfterPosition(name, position))
}

struct Frames {
    batches: EventStream,
    _place: OwnedSemaphorePermit,
}

impl Frames {
    /// The next events, or else a sign of life. That has the id up to which the filter has dropped everything, so that
    /// the client's id does not grow old.
    async fn next(&mut self) -> Option<String> {
        let (deadline, mut cursor) = (Instant::now() + KEEP_ALIVE_INTERVAL, None);
        while let Ok(batch) = timeout_at(deadline, self.batches.next()).await {
            let batch = batch?;
            if !batch.events.is_empty() {
                return Some(batch.events.iter().map(frame).collect());
            }
            cursor = batch.cursor.or(cursor);
        }
        Some(cursor.map_or(":\n\n".to_owned(), |id| format!("id: {id}\n\n")))
    }
}

/// JSON has no line breaks, whatever the names in it have.
fn frame(event: &Event) -> String {
    let mut text = format!("event: {}\n", event.data.event_type().word());
    if let Some(id) = event.id {
        let _ = writeln!(text, "id: {id}");
    }
    let _ = write!(text, "data: {}\n\n", serde_json::to_string(event).unwrap_or_default());
    text
}
