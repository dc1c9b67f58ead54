//! The history of incidents as a stream of events.

use std::sync::Arc;

use futures::{StreamExt, stream};

use litefs_py_base::console::{Event, EventBatch, EventData, EventStream, Incident};
use litefs_py_members::History;

/// Returns a stream of the incidents that are open, and then of each one that begins, changes or ends.
pub fn follow(history: Arc<History>) -> EventStream {
    let news = history.news();
    let known = history.incidents();
    let open = batch(known.iter().filter(|incident| incident.is_open()));
    let later = stream::unfold((history, news, known), async |(history, mut news, known)| {
        news.changed().await.ok()?;
        let all = history.incidents();
        Some((batch(all.iter().filter(|incident| !known.contains(incident))), (history, news, all)))
    });
    stream::iter([open]).chain(later).boxed()
}

fn batch<'a>(incidents: impl Iterator<Item = &'a Incident>) -> EventBatch {
    let event =
        |incident: &Incident| Event { id: None, data: EventData::Incident(incident.clone()) };
    EventBatch { events: incidents.map(event).collect(), cursor: None }
}
