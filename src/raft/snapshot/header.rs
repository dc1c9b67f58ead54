//! Which database is on its way, and how current it is.

use serde::{Deserialize, Serialize};

use crate::replica::{Content, IncomingDatabase};
use litefs_py_base::{DatabaseName, Incarnation};

/// Identifies a database that is requested or offered, and says how current it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseHeader {
    pub name: DatabaseName,
    /// Tells the database from earlier ones of the same name.
    pub incarnation: Incarnation,
    /// The last log entry that the database includes, or in a request has to include.
    pub index: u64,
}

impl DatabaseHeader {
    /// Combines the header with the content that has arrived for it.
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
