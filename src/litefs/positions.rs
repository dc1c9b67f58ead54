//! The status that a LiteFS reports, and comparisons of two nodes' databases. This module does no I/O.
//!
//! The *position* of a database is the id of its last transaction (`txid`) and the checksum of all its pages after it.
//! Elections and switchovers use [`holds_all_of`] to find a node that misses no transaction. Before a replica follows a
//! new primary, [`compare`] finds the databases that LiteFS would overwrite because their histories differ.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use litefs_py_base::{Checksum, Position, Txid};

/// Positions by database name. Empty databases are left out.
pub type Positions = BTreeMap<String, Position>;

/// The role and the databases of one node's LiteFS. The nodes send this to each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LitefsStatus {
    /// Whether the process runs and answers.
    pub running: bool,
    /// Whether it is the primary, so that applications can write here.
    pub primary: bool,
    /// The name of the primary from which it replicates. `None` on the primary, and while it has no connection.
    pub attached_to: Option<String>,
    /// The id of this process, in hexadecimal digits. It changes with every start.
    pub litefs_id: String,
    /// The id of its cluster. Empty if it has none yet.
    pub cluster_id: String,
    pub positions: Positions,
    /// The serial number of the last primary that this node has been, or has caught up with. `None` if there was none.
    #[serde(default)]
    pub tenure: Option<u64>,
    /// Whether the node refuses to become primary (`litefs.candidate: false`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub declines: bool,
}

/// Parses a position from the hexadecimal digits that LiteFS writes.
pub fn position(txid: &str, checksum: &str) -> Option<Position> {
    let number = |digits: &str| u64::from_str_radix(digits, 16).ok();
    Some(Position { txid: Txid(number(txid)?), checksum: Checksum(number(checksum)?) })
}

/// Whether a database with this position exists. LiteFS still lists a deleted one, with an empty
/// checksum.
pub fn is_existing(position: &Position) -> bool {
    position.checksum != Checksum(Checksum::FLAG)
}

/// Whether `one` has all transactions of `other`.
pub fn holds_all_of(one: &Positions, other: &Positions) -> bool {
    other.iter().all(|(name, theirs)| one.get(name).is_some_and(|ours| ours.txid >= theirs.txid))
}

/// Returns the number of transactions in all databases together.
pub fn total(positions: &Positions) -> u128 {
    positions.values().map(|position| u128::from(position.txid.0)).sum()
}

/// How a database of a replica compares with that of the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The primary has the same transactions, and perhaps later ones.
    Follows,
    /// The replica has transactions that the primary does not have. LiteFS would overwrite them.
    Diverged,
    /// The primary has no such database.
    Lacking,
    /// The primary no longer knows its checksum at the replica's transaction, so the histories may differ.
    Unknown,
}

/// Compares a database of a replica with that of the primary. `primary` is `None` if the primary has no such database.
/// `earlier_checksum` is the primary's checksum after the replica's last transaction, if it still knows it.
pub fn compare(
    replica: Position,
    primary: Option<Position>,
    earlier_checksum: Option<Checksum>,
) -> Comparison {
    let Some(primary) = primary else { return Comparison::Lacking };
    let same = |same: bool| if same { Comparison::Follows } else { Comparison::Diverged };
    match replica.txid.cmp(&primary.txid) {
        std::cmp::Ordering::Greater => Comparison::Diverged,
        std::cmp::Ordering::Equal => same(replica.checksum == primary.checksum),
        std::cmp::Ordering::Less => match earlier_checksum {
            Some(checksum) => same(replica.checksum == checksum),
            None => Comparison::Unknown,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(txid: u64, checksum: u64) -> Position {
        Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG | checksum) }
    }

    #[test]
    fn positions_are_read_as_litefs_writes_them() {
        assert_eq!(position("000000000000001f", "8000000000000007"), Some(at(0x1f, 7)));
        assert_eq!(position("", "8000000000000007"), None);
    }

    /// nothing-discarded: a database that would be overwritten is told apart from one that is only behind.
    #[test]
    fn a_replica_is_compared_with_its_primary() {
        let then = |checksum| Some(Checksum(Checksum::FLAG | checksum));
        assert_eq!(compare(at(5, 1), Some(at(5, 1)), None), Comparison::Follows);
        assert_eq!(compare(at(5, 1), Some(at(5, 2)), None), Comparison::Diverged);
        assert_eq!(compare(at(6, 1), Some(at(5, 1)), then(1)), Comparison::Diverged);
        assert_eq!(compare(at(4, 1), Some(at(5, 1)), then(1)), Comparison::Follows);
        assert_eq!(compare(at(4, 1), Some(at(5, 1)), then(2)), Comparison::Diverged);
        assert_eq!(compare(at(4, 1), Some(at(5, 1)), None), Comparison::Unknown);
        assert_eq!(compare(at(4, 1), None, None), Comparison::Lacking);
    }

    #[test]
    fn holds_all_of_compares_every_database() {
        let of = |list: &[(&str, u64)]| {
            list.iter().map(|(name, txid)| ((*name).to_owned(), at(*txid, 0))).collect()
        };
        let a: Positions = of(&[("x", 3), ("y", 2)]);
        let b: Positions = of(&[("x", 2)]);
        assert!(holds_all_of(&a, &b) && !holds_all_of(&b, &a));
        let c: Positions = of(&[("x", 4)]);
        assert!(!holds_all_of(&a, &c) && !holds_all_of(&c, &a));
        assert!(holds_all_of(&a, &a) && holds_all_of(&a, &Positions::new()));
        assert_eq!(total(&a), 5);
    }
}
