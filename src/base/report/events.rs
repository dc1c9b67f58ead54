//! The changes in a cluster, as the API streams them at `/events` and sends them to webhooks.
//!
//! A client says where the stream begins ([`EventStart`]) and which events it wants ([`EventFilter`]). Most events are
//! entries of the Raft log, whose index lets a client continue on any node after a broken connection. The terms:
//!
//! - A *position* is the number of a database's last transaction, with the checksum of the database after it.
//! - An *incarnation* tells a database from earlier ones with the same name.
//! - An application runs on one *active machine*, and its *epoch* grows each time a machine becomes that.
//! - An *incident* is a problem or a notable happening, which the cluster keeps for the operator.
//!
//! The doc comments of types with `JsonSchema` are the text of the API's reference.

use futures::stream::BoxStream;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::applications::ApplicationState;
use super::incident::Incident;
use super::position_text::{self, PositionText};
use super::status::{Role, Status};
use crate::patterns::glob_matches;
use crate::{DatabaseName, Incarnation, Position};

/// A change in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Event {
    /// The index of the event's entry in the Raft log. It grows with each event, and is the same on all nodes. It is
    /// null for `health` and `incident` events, and with LiteFS as the engine.
    pub id: Option<u64>,
    #[serde(flatten)]
    pub data: EventData,
}

// The type and the content of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum EventData {
    /// The whole state. The events that follow build on it.
    State(ClusterState),
    /// A transaction was committed.
    Position(DatabasePosition),
    /// A database was deleted.
    Deleted { database: DatabaseName, incarnation: Incarnation },
    /// A term has begun. `leader` is null if this node cannot learn who led it.
    Leader { term: u64, leader: Option<String> },
    /// The membership has changed. The event lists all members.
    Members { members: Vec<EventMember> },
    /// The health of the node that reports it.
    Health(NodeHealth),
    /// An application has changed its state, or its node.
    Application(ApplicationPlace),
    /// An incident has begun, changed or ended.
    Incident(Incident),
}

// The state of an application, and where it runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ApplicationPlace {
    pub application: String,
    /// Null if the application was forgotten.
    pub state: Option<ApplicationState>,
    /// The node of the active machine, and its epoch.
    pub node: Option<String>,
    pub epoch: Option<u64>,
}

// All that events report on, as of one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ClusterState {
    /// Whether this state replaces requested events that no node has any more.
    pub missed: bool,
    pub databases: Vec<DatabasePosition>,
    pub term: u64,
    pub leader: Option<String>,
    pub members: Vec<EventMember>,
    pub applications: Vec<ApplicationPlace>,
}

// The last committed transaction of a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct DatabasePosition {
    pub database: DatabaseName,
    pub incarnation: Incarnation,
    #[serde(with = "position_text")]
    #[schemars(with = "PositionText")]
    pub position: Position,
}

// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EventMember {
    pub name: String,
    pub address: String,
    /// False for a learner.
    pub voter: bool,
}

// The health of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct NodeHealth {
    pub node: String,
    pub role: Role,
    /// Whether the node is ready for requests.
    pub ready: bool,
    /// The reasons why the node is not ready.
    pub not_ready: Vec<String>,
    /// Whether a quorum is reachable.
    pub quorum: bool,
    /// The members to which the node has no connection.
    pub unreachable: Vec<String>,
}

impl NodeHealth {
    pub fn from_status(status: Status) -> Self {
        let unreachable = status.members.into_iter().filter(|member| !member.reachable);
        Self {
            node: status.name,
            role: status.role,
            ready: status.serving && status.not_ready.is_empty(),
            not_ready: status.not_ready,
            quorum: status.quorum.ok,
            unreachable: unreachable.map(|member| member.name).collect(),
        }
    }
}

/// A type of event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventType {
    State,
    Position,
    Deleted,
    Leader,
    Members,
    Health,
    Application,
    Incident,
}

impl EventType {
    /// Its name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::State => "state",
            Self::Position => "position",
            Self::Deleted => "deleted",
            Self::Leader => "leader",
            Self::Members => "members",
            Self::Health => "health",
            Self::Application => "application",
            Self::Incident => "incident",
        }
    }
}

impl EventData {
    pub fn event_type(&self) -> EventType {
        match self {
            Self::State(_) => EventType::State,
            Self::Position(_) => EventType::Position,
            Self::Deleted { .. } => EventType::Deleted,
            Self::Leader { .. } => EventType::Leader,
            Self::Members { .. } => EventType::Members,
            Self::Health(_) => EventType::Health,
            Self::Application(_) => EventType::Application,
            Self::Incident(_) => EventType::Incident,
        }
    }
}

/// Which events a client wants. An empty list means all, except events of the type `incident`. The type `state` always
/// passes, because it may say that events were missed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// Patterns in which `*` matches any characters. The internal database that stores the mount's ordinary files (the
    /// *tree*) matches only its exact name.
    pub databases: Vec<String>,
    pub types: Vec<EventType>,
}

impl EventFilter {
    /// Whether events about this database pass.
    pub fn passes_database(&self, name: &DatabaseName) -> bool {
        if name.is_tree() {
            return self.databases.iter().any(|pattern| pattern == name.as_str());
        }
        self.databases.is_empty()
            || self.databases.iter().any(|pattern| glob_matches(pattern, name.as_str()))
    }

    /// Whether events of this type pass.
    pub fn passes_type(&self, event_type: EventType) -> bool {
        (self.types.is_empty() && event_type != EventType::Incident)
            || event_type == EventType::State
            || self.types.contains(&event_type)
    }
}

/// Where a stream of events begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventStart {
    /// The stream begins with the present state.
    Now,
    /// It begins after the event with this id.
    AfterId(u64),
    /// It begins after the transaction that brought this database to this position.
    AfterPosition(DatabaseName, Position),
}

/// Events in their order. There may be none, if the filter has dropped them all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventBatch {
    pub events: Vec<Event>,
    /// The id after which the stream goes on.
    pub cursor: Option<u64>,
}

/// A stream of events, which ends when the node stops.
pub type EventStream = BoxStream<'static, EventBatch>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tree_passes_only_by_its_name_and_the_state_always() {
        let filter = |pattern: &str| EventFilter {
            databases: vec![pattern.to_owned()],
            types: vec![EventType::Leader],
        };
        let app = DatabaseName::new("app.db").unwrap();
        let tree = DatabaseName::tree();
        assert!(EventFilter::default().passes_database(&app) && filter("a*").passes_database(&app));
        assert!(!filter("b*").passes_database(&app));
        assert!(
            !EventFilter::default().passes_database(&tree) && !filter("*").passes_database(&tree)
        );
        assert!(filter(DatabaseName::TREE).passes_database(&tree));
        assert!(
            filter("").passes_type(EventType::State) && !filter("").passes_type(EventType::Health)
        );
    }
}
