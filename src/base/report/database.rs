//! The databases of a node, as `/databases` reports them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::position_text::{self, PositionText};
use crate::{DatabaseName, Incarnation, JournalMode, Position};

/// A database, as this node has applied it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DatabaseStatus {
    pub name: DatabaseName,
    pub incarnation: Incarnation,
    #[serde(with = "position_text")]
    #[schemars(with = "PositionText")]
    pub position: Position,
    /// The page size in bytes.
    pub page_size: u32,
    pub pages: u32,
    pub journal: JournalMode,
    /// The size of the local WAL.
    pub wal_bytes: u64,
    /// The node that has the write lock, even if no program there is writing.
    pub write_lock: Option<String>,
    /// The program that is writing. A node knows only its own programs, and those that its programs are waiting for.
    #[serde(default)]
    pub writer: Option<Writer>,
    /// How many nodes wait for the write lock. Only the leader knows.
    pub waiting: u32,
    /// The number of committed transactions that this node knows of, but does not show yet.
    #[serde(default)]
    pub behind: u64,
}

/// A program that has the write lock of a database.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Writer {
    /// The name of its node.
    pub node: String,
    /// The process id on that node, or null if the node cannot see it, for example in another container.
    pub pid: Option<u32>,
    /// The first 15 bytes of its name.
    pub program: Option<String>,
    /// How long it has had the lock, in milliseconds.
    pub held_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checksum, Txid};

    #[test]
    fn a_database_status_survives_a_json_round_trip() {
        let database = DatabaseStatus {
            name: DatabaseName::new("app.db").unwrap(),
            incarnation: Incarnation(3),
            position: Position { txid: Txid(0x1f), checksum: Checksum(Checksum::FLAG | 7) },
            page_size: 4096,
            pages: 12,
            journal: JournalMode::Wal,
            wal_bytes: 0,
            write_lock: Some("n1".to_owned()),
            writer: None,
            waiting: 0,
            behind: 0,
        };
        let json = serde_json::to_value(&database).unwrap();
        assert_eq!(json["position"], "000000000000001f/8000000000000007");
        assert_eq!(serde_json::from_value::<DatabaseStatus>(json.clone()).unwrap(), database);
        let mut bad = json;
        bad["position"] = "1f".into();
        assert!(serde_json::from_value::<DatabaseStatus>(bad).is_err());
    }
}
