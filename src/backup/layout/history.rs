//! What the catalog says of one database.

use serde::{Deserialize, Serialize};

use super::kept::KeptCopy;
use litefs_py_base::{DatabaseName, Incarnation, Position, Txid};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the catalog")]
pub struct LineRecord {
    pub name: String,
    pub incarnation: Incarnation,
    /// Restores use this line from this time on, until the next one begins.
    pub began_ms: i64,
    /// The transaction at which the database was then.
    pub first: Txid,
    /// The transaction of the whole copy, which is earlier if the line before had the same copy.
    pub whole: Txid,
    pub whole_ms: i64,
    /// The line reaches at least this far.
    pub position: Position,
    /// Its writer may have added files beyond that.
    pub is_open: bool,
    /// The database needs a new line even if it does not change: another history may have continued in this one.
    pub is_stale: bool,
    /// A drill could not restore it. The next line takes nothing from it.
    pub is_damaged: bool,
    /// When the database was deleted, or excluded from the backup.
    pub ended_ms: Option<i64>,
    /// It is a line of a tree of format 2.
    pub has_blocks: bool,
    /// Some of its blocks could not be sent, because they were lost. Each leader tries them again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_blocks: bool,
}

impl LineRecord {
    pub fn directory(&self, database: &DatabaseName) -> String {
        format!("{database}/{}", self.name)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The oldest one comes first.
    pub lines: Vec<LineRecord>,
    /// Lines that began before this time have expired, but their files may not be removed yet.
    pub given_up_ms: Option<i64>,
    /// What the kept states have of it, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<KeptCopy>,
}

impl History {
    /// The newest line, unless the database was deleted.
    pub fn live(&self) -> Option<&LineRecord> {
        self.lines.last().filter(|line| line.ended_ms.is_none())
    }

    /// Each line, with the time until which it counts.
    pub fn spans(&self) -> impl Iterator<Item = (&LineRecord, Option<i64>)> {
        let next = self.lines.iter().skip(1).map(|line| Some(line.began_ms)).chain([None]);
        self.lines.iter().zip(next).map(|(line, next_ms)| (line, line.ended_ms.or(next_ms)))
    }

    /// Whether a line is of no use for a restore to `horizon_ms` or later. The live one stays, whatever its age.
    pub fn has_expired(&self, horizon_ms: i64) -> bool {
        self.spans().next().and_then(|(_, until_ms)| until_ms).is_some_and(|ms| ms <= horizon_ms)
    }

    /// Drops the lines that have expired.
    pub fn expire(&mut self, horizon_ms: i64) {
        while self.has_expired(horizon_ms) {
            let line = self.lines.remove(0);
            self.given_up_ms = self.lines.first().map(|next| next.began_ms).or(line.ended_ms);
        }
    }
}
