//! The databases of a node as `/databases` reports them, and the result of comparing one database on all nodes.
//!
//! A *position* is the number of a database's last transaction, with the checksum of the database after it. An
//! *incarnation* tells a database from earlier ones with the same name. One program in the whole cluster holds the
//! *write lock* of a database at a time. The doc comments of the types are the text of the API's reference.

use std::collections::BTreeMap;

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

/// The copies of a database on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckedDatabase {
    pub name: DatabaseName,
    /// The copy on each node, by the node's name.
    pub copies: BTreeMap<String, Copy>,
    /// The nodes have found that its copies differ, even if those are at different transactions.
    #[serde(default)]
    pub has_difference: bool,
}

/// The copy of a database on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Copy {
    /// Its checksum matches its position.
    Sound {
        incarnation: Incarnation,
        #[serde(with = "position_text")]
        #[schemars(with = "PositionText")]
        position: Position,
        /// The number of pages that were read.
        pages: u32,
    },
    /// The node has no database of this name.
    Missing,
    /// Its checksum does not match its position.
    Damaged { why: String },
    /// The copy could not be read completely, because the node is unreachable or applications write without a pause.
    Unread { why: String },
}

impl CheckedDatabase {
    /// Whether the same transaction led to different contents on two nodes, which must never happen.
    /// Copies at different transactions cannot be compared here, so `has_difference` has the nodes' own finding.
    #[must_use]
    pub fn differs(&self) -> bool {
        let mut seen = BTreeMap::new();
        self.has_difference
            || self.copies.values().any(|copy| match copy {
                Copy::Sound { incarnation, position, .. } => {
                    let known =
                        *seen.entry((*incarnation, position.txid)).or_insert(position.checksum);
                    known != position.checksum
                }
                _ => false,
            })
    }

    /// Whether all copies that could be read are undamaged and equal.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let damaged = |copy: &Copy| matches!(copy, Copy::Damaged { .. });
        !self.differs() && !self.copies.values().any(damaged)
    }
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

    #[test]
    fn only_copies_at_the_same_transaction_are_compared() {
        let at = |txid, checksum| Copy::Sound {
            incarnation: Incarnation(3),
            position: Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG | checksum) },
            pages: 1,
        };
        let checked = |copies: Vec<Copy>| CheckedDatabase {
            name: DatabaseName::new("app.db").unwrap(),
            copies: copies.into_iter().enumerate().map(|(n, copy)| (n.to_string(), copy)).collect(),
            has_difference: false,
        };
        assert!(checked(vec![at(7, 1), at(7, 1), at(8, 2)]).is_sound(), "one is a step behind");
        assert!(checked(vec![at(7, 1), at(7, 2)]).differs());
        assert!(
            CheckedDatabase { has_difference: true, ..checked(vec![at(7, 1), at(8, 2)]) }.differs()
        );
        let damaged = Copy::Damaged { why: String::new() };
        assert!(!checked(vec![at(7, 1), damaged]).is_sound());
        let unread = Copy::Unread { why: String::new() };
        assert!(checked(vec![at(7, 1), unread, Copy::Missing]).is_sound());
    }
}
