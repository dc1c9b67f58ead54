//! Produces events that are not in the Raft log, by polling the engine and comparing each result with the previous one.
//!
//! A client's subscription uses this for the node's health. With LiteFS as the engine, the log has no transactions, so
//! it also uses this for the databases' *positions* (last transaction number and checksum), the leader and the members.
//! Such events have no id, so a client cannot resume after one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};

use litefs_py_api::Engine;
use litefs_py_base::console::{
    ClusterState, DatabasePosition, Event, EventBatch, EventData, EventFilter, EventMember,
    EventStream, NodeHealth,
};
use litefs_py_base::engine::MemberRole;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a stream with this node's health now, and after each change.
pub fn health(engine: Arc<dyn Engine>) -> EventStream {
    poll(
        move || Some(NodeHealth::from_status(engine.status())),
        |_, now| vec![EventData::Health(now.clone())],
    )
}

/// Returns a stream with the cluster's state, and then with its changes. One event may stand for several transactions.
/// `missed` is true if the client has asked for earlier events, which it cannot get.
pub fn changes(engine: Arc<dyn Engine>, filter: EventFilter, missed: bool) -> EventStream {
    let wanted = filter.clone();
    let report = move |before: Option<&ClusterState>, now: &ClusterState| {
        let Some(before) = before else {
            return vec![EventData::State(ClusterState { missed, ..now.clone() })];
        };
        let mut all = differences(before, now);
        all.retain(|data| wanted.passes_type(data.event_type()));
        all
    };
    poll(move || state_of(&*engine, &filter), report)
}

/// Reports the first value, and each one that differs from the previous one. `look` returns `None` while the value is
/// unknown.
fn poll<T: PartialEq + Send + 'static>(
    look: impl Fn() -> Option<T> + Send + 'static,
    report: impl Fn(Option<&T>, &T) -> Vec<EventData> + Send + 'static,
) -> EventStream {
    let batch = |all: Vec<EventData>| EventBatch {
        events: all.into_iter().map(|data| Event { id: None, data }).collect(),
        cursor: None,
    };
    let first = look();
    let reported = stream::iter(first.as_ref().map(|first| report(None, first)));
    let later = stream::unfold((first, look, report), |(before, look, report)| async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if let Some(now) = look().filter(|now| Some(now) != before.as_ref()) {
                return Some((report(before.as_ref(), &now), (Some(now), look, report)));
            }
        }
    });
    reported.chain(later).map(batch).boxed()
}

/// Reads the state, with the databases that pass the filter. Returns `None` if the engine cannot list them now.
fn state_of(engine: &dyn Engine, filter: &EventFilter) -> Option<ClusterState> {
    let databases =
        engine.databases().ok()?.into_iter().filter(|one| filter.passes_database(&one.name));
    let databases = databases.map(|one| DatabasePosition {
        database: one.name,
        incarnation: one.incarnation,
        position: one.position,
    });
    let members = engine.status().members.into_iter().map(|member| EventMember {
        voter: member.role != MemberRole::Learner,
        name: member.name,
        address: member.address,
    });
    let last_change = engine.history().pop();
    Some(ClusterState {
        missed: false,
        databases: databases.collect(),
        term: last_change.as_ref().map_or(0, |change| change.term),
        leader: last_change.map(|change| change.leader),
        members: members.collect(),
        applications: Vec::new(),
    })
}

/// Returns the events that lead from one state to the next.
fn differences(before: &ClusterState, now: &ClusterState) -> Vec<EventData> {
    let mut all = Vec::new();
    if now.term != before.term {
        all.push(EventData::Leader { term: now.term, leader: now.leader.clone() });
    }
    if now.members != before.members {
        all.push(EventData::Members { members: now.members.clone() });
    }
    let mut left: BTreeMap<_, _> = before.databases.iter().map(|at| (&at.database, at)).collect();
    let changed = now.databases.iter().filter(|at| left.remove(&at.database) != Some(at));
    all.extend(changed.cloned().map(EventData::Position));
    all.extend(left.into_values().map(|gone| EventData::Deleted {
        database: gone.database.clone(),
        incarnation: gone.incarnation,
    }));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::{Checksum, DatabaseName, Incarnation, Position, Txid};

    #[test]
    fn only_what_differs_is_reported() {
        let at = |name: &str, txid| DatabasePosition {
            database: DatabaseName::new(name).unwrap(),
            incarnation: Incarnation(0),
            position: Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG) },
        };
        let state = |term, databases| ClusterState {
            missed: false,
            databases,
            term,
            leader: Some("n1".into()),
            members: Vec::new(),
            applications: Vec::new(),
        };
        let before = state(1, vec![at("a", 1), at("b", 1), at("c", 1)]);
        let now = state(2, vec![at("a", 1), at("c", 5), at("d", 1)]);
        let expected = [
            EventData::Leader { term: 2, leader: Some("n1".into()) },
            EventData::Position(at("c", 5)),
            EventData::Position(at("d", 1)),
            EventData::Deleted { database: at("b", 1).database, incarnation: Incarnation(0) },
        ];
        assert_eq!(differences(&before, &now), expected);
    }
}
