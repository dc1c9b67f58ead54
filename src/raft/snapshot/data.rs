//! A snapshot, as openraft passes it around: the replicated state, and where its databases are.
//!
//! A node's own snapshot is its live state and its live databases; nothing is copied until it is
//! sent. A snapshot from another node has its databases in files.

use std::fs::File;
use std::io::{self, BufReader};
use std::path::PathBuf;
use std::sync::Arc;

use super::header::DatabaseHeader;
use super::spool::Spool;
use crate::received_pages::ReceivedPages;
use crate::replica::{Content, IncomingDatabase, Replica};
use litefs_py_base::Position;
use litefs_py_logic::cluster::State;

pub struct SnapshotData {
    pub state: Arc<State>,
    source: Source,
}

enum Source {
    /// The databases of this node.
    Live(Arc<dyn Replica>),
    /// Databases from another node.
    Received {
        databases: Vec<Received>,
        /// Keeps the files of the databases.
        _spool: Spool,
    },
}

/// A database that has arrived.
pub struct Received {
    pub header: DatabaseHeader,
    pub content: ReceivedContent,
}

pub enum ReceivedContent {
    /// An LTX file in the spool.
    Ltx(PathBuf),
    Pages(Arc<ReceivedPages>),
    /// This node already had the database, at this position.
    Here(Position),
}

impl SnapshotData {
    pub fn live(state: Arc<State>, replica: Arc<dyn Replica>) -> Self {
        Self { state, source: Source::Live(replica) }
    }

    pub fn received(state: State, spool: Spool, mut databases: Vec<Received>) -> Self {
        // Rule 73: the tree is installed first, so that no reader finds a row before its file.
        databases.sort_by_key(|database| !database.header.name.is_tree());
        Self { state: Arc::new(state), source: Source::Received { databases, _spool: spool } }
    }

    /// This node's databases, if the snapshot is its own.
    pub fn live_replica(&self) -> Option<&Arc<dyn Replica>> {
        match &self.source {
            Source::Live(replica) => Some(replica),
            Source::Received { .. } => None,
        }
    }

    /// The databases, each opened only when the iterator reaches it. May block.
    pub fn databases(
        &self,
    ) -> io::Result<Box<dyn Iterator<Item = io::Result<IncomingDatabase>> + '_>> {
        match &self.source {
            Source::Live(replica) => {
                let databases = replica.databases_for_snapshot(&self.state)?;
                Ok(Box::new(databases.into_iter().map(|database| {
                    Ok(IncomingDatabase {
                        name: database.name,
                        incarnation: database.incarnation,
                        index: database.index,
                        content: Content::Ltx(database.reader),
                    })
                })))
            }
            Source::Received { databases, .. } => Ok(Box::new(databases.iter().map(|received| {
                let header = received.header.clone();
                let content = match &received.content {
                    ReceivedContent::Ltx(path) => {
                        Content::Ltx(Box::new(BufReader::new(File::open(path)?)))
                    }
                    ReceivedContent::Pages(pages) => Content::Pages(Arc::clone(pages)),
                    ReceivedContent::Here(position) => Content::Here(*position),
                };
                Ok(IncomingDatabase {
                    name: header.name,
                    incarnation: header.incarnation,
                    index: header.index,
                    content,
                })
            }))),
        }
    }
}
