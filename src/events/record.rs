//! An event as a node keeps it, and sends it to other nodes. The order of fields and variants is part of both formats.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{EventMember, EventType};
use litefs_py_base::{DatabaseName, Incarnation, NodeId, Position};
use litefs_py_logic::cluster::applications::{Application, Applications};
use litefs_py_logic::cluster::{Command, Commit, Effect};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The index of the event's log entry.
    pub index: u64,
    pub fact: Fact,
}

/// What an entry of the log did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    Position { database: Arc<DatabaseName>, incarnation: Incarnation, position: Position },
    Deleted { database: Arc<DatabaseName>, incarnation: Incarnation },
    Leader { term: u64 },
    Members(Vec<EventMember>),
    Application(Placement),
}

/// What an application is doing, and where.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub name: String,
    /// It is `None` if the application was forgotten.
    pub state: Option<ApplicationState>,
    /// The node and the epoch of its grant.
    pub grant: Option<(NodeId, u64)>,
}

impl Placement {
    pub fn of(name: &str, all: &Applications) -> Self {
        let application = all.get(name);
        let grant =
            application.and_then(Application::active_grant).map(|grant| (grant.node, grant.epoch));
        Self { name: name.to_owned(), state: application.map(Application::state), grant }
    }

    /// An entry of the log changes at most one application.
    pub fn changed(before: &Applications, after: &Applications) -> Option<Self> {
        let mut names = after.all().chain(before.all()).map(|(name, _)| name);
        let name = names.find(|name| Self::of(name, before) != Self::of(name, after))?;
        Some(Self::of(name, after))
    }
}

impl Fact {
    /// One for each database that the command has changed.
    pub fn of(command: &Command, effect: Effect) -> Vec<Self> {
        let Effect::Accepted { incarnation, .. } = effect else { return Vec::new() };
        if let Command::Delete { database, .. } | Command::DeleteAt { database, .. } = command {
            return vec![Self::Deleted { database: Arc::new(database.clone()), incarnation }];
        }
        let position = |commit: &Commit| Self::Position {
            database: Arc::new(commit.database.clone()),
            incarnation: commit.incarnation.unwrap_or(incarnation),
            position: commit.new,
        };
        command.commits().iter().map(position).collect()
    }

    pub fn database(&self) -> Option<&DatabaseName> {
        match self {
            Self::Position { database, .. } | Self::Deleted { database, .. } => Some(database),
            Self::Leader { .. } | Self::Members(_) | Self::Application(_) => None,
        }
    }

    pub fn event_type(&self) -> EventType {
        match self {
            Self::Position { .. } => EventType::Position,
            Self::Deleted { .. } => EventType::Deleted,
            Self::Leader { .. } => EventType::Leader,
            Self::Members(_) => EventType::Members,
            Self::Application(_) => EventType::Application,
        }
    }
}
