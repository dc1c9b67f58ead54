//! The copies of one database on all nodes, compared byte by byte.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::position_text::{self, PositionText};
use crate::{DatabaseName, Incarnation, Position};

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
    /// Whether the same transaction led to different contents on two nodes (one-history). Copies at
    /// different transactions are compared by the nodes.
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

    /// Whether all copies that could be read are sound and equal.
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
