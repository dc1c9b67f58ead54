//! The position of a database: its transaction number and its checksum, as LTX defines them.
//!
//! LTX spec: a database's checksum is the XOR over its pages of CRC-64/GO-ISO of the page number
//! (big-endian, 4 bytes) and the page, with the top bit set ("checksum flag"); the lock page is
//! left out. An empty database has the checksum 0 here, and "flag only" on the wire.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A transaction number of a database. The first is 1, and it never goes back until the database is deleted.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Txid(pub u64);

/// The checksum of one page or of a whole database.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Checksum(pub u64);

impl Checksum {
    /// The top bit, which is set in every valid checksum (LTX spec: `ChecksumFlag`).
    pub const FLAG: u64 = 1 << 63;

    /// Adds a page's checksum to that of the database, or removes it.
    #[must_use]
    pub fn toggle(self, page: Checksum) -> Checksum {
        Checksum(Self::FLAG | (self.0 ^ page.0))
    }
}

/// The state of a database: the number of transactions, and the checksum of the result.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Position {
    pub txid: Txid,
    pub checksum: Checksum,
}

impl Position {
    /// The position of an empty database.
    pub const EMPTY: Position = Position { txid: Txid(0), checksum: Checksum(0) };
}

/// As LiteFS writes it: both numbers in 16 hexadecimal digits, separated by a slash.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}/{:016x}", self.txid.0, self.checksum.0)
    }
}
