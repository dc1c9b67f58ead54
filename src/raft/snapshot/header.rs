//! Which database is on its way, and how current it is.

use serde::{Deserialize, Serialize};

use crate::replica::{Content, IncomingDatabase};
use litefs_py_base::{DatabaseName, Incarnation};

/// Comes before the bytes of a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseHeader {
    pub name: DatabaseName,
    pub incarnation: Incarnation,
    /// The last log entry that the bytes hold.
    pub index: u64,
}

impl DatabaseHeader {
    /// The database, now that its content has arrived.
    pub fn with(self, content: Content) -> IncomingDatabase {
        let Self { name, incarnation, index } = self;
        IncomingDatabase { name, incarnation, index, content }
    }

    /// Whether this is the wanted database, at least as current as asked for.
    pub fn satisfies(&self, wanted: &Self) -> bool {
        self.name == wanted.name
            && self.incarnation == wanted.incarnation
            && self.index >= wanted.index
    }
}
