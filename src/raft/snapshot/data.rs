//! A snapshot, as openraft passes it around: the replicated state, and where its databases are.
//!
//! A node's own snapshot is its live state and its live databases; nothing is copied until it is
//! sent. A snapshot from another node has its databases in files.

use std::io;
use std::sync::Arc;

use crate::replica::{IncomingDatabase, Replica};
use litefs_py_logic::cluster::State;

/// A snapshot as openraft passes it around: the replicated state, and where its databases are.
///
/// A node's own snapshot refers to its live databases, and nothing is copied until it is sent. A snapshot from another
/// node has its databases in files.
pub struct SnapshotData {
    pub state: Arc<State>,
    source: Source,
}

enum Source {
    /// The databases of this node.
    Live(Arc<dyn Replica>),
    /// Databases from another node.
    Received(Vec<IncomingDatabase>),
}

impl SnapshotData {
    pub fn live(state: Arc<State>, replica: Arc<dyn Replica>) -> Self {
        Self { state, source: Source::Live(replica) }
    }

    pub fn received(state: State, mut databases: Vec<IncomingDatabase>) -> Self {
        // The tree is installed first, so that no reader finds a row before the file that it names.
        databases.sort_by_key(|database| !database.name.is_tree());
        Self { state: Arc::new(state), source: Source::Received(databases) }
    }

    /// This node's databases, if the snapshot is its own.
    pub fn live_replica(&self) -> Option<&Arc<dyn Replica>> {
        match &self.source {
            Source::Live(replica) => Some(replica),
            Source::Received(_) => None,
        }
    }

    /// The databases to install. Only openraft's own tests install a live snapshot, which then has none.
    pub fn into_databases(self) -> io::Result<Vec<IncomingDatabase>> {
        match self.source {
            Source::Received(databases) => Ok(databases),
            Source::Live(_) if self.state.databases().next().is_none() => Ok(Vec::new()),
            Source::Live(_) => Err(io::Error::other("a node cannot install its own databases")),
        }
    }
}
