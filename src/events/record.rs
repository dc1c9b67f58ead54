//! An event as a node keeps it, and sends it to other nodes. The order of fields and variants is part of both formats.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cluster::{Command, Effect};
use crate::core::console::{EventMember, EventType};
use crate::core::{DatabaseName, Incarnation, Position};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Of its entry in the log.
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
}

impl Fact {
    /// `None`: the command changed no database.
    pub fn of(command: &Command, effect: Effect) -> Option<Self> {
        let Effect::Accepted { incarnation, .. } = effect else { return None };
        match command {
            Command::Commit(commit) => {
                let database = Arc::new(commit.database.clone());
                Some(Self::Position { database, incarnation, position: commit.new })
            }
            Command::Delete { database, .. } | Command::DeleteAt { database, .. } => {
                Some(Self::Deleted { database: Arc::new(database.clone()), incarnation })
            }
            Command::Abandon { .. } => None,
        }
    }

    pub fn database(&self) -> Option<&DatabaseName> {
        match self {
            Self::Position { database, .. } | Self::Deleted { database, .. } => Some(database),
            Self::Leader { .. } | Self::Members(_) => None,
        }
    }

    pub fn event_type(&self) -> EventType {
        match self {
            Self::Position { .. } => EventType::Position,
            Self::Deleted { .. } => EventType::Deleted,
            Self::Leader { .. } => EventType::Leader,
            Self::Members(_) => EventType::Members,
        }
    }
}
