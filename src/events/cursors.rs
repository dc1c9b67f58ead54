//! How far each webhook has acknowledged its events.
//!
//! Only a leader moves a cursor, and only after the acknowledgement. So it is safe to resume from any node's cursor,
//! and an old one only repeats events. The file is JSON.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use litefs_py_base::durable;

/// The cursor of the later term wins, even with a lower id, because `litefs-py recover` may have shortened the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor {
    /// The term of the leader that moved the cursor.
    pub term: u64,
    pub id: u64,
}

/// The cursors by the URLs of their webhooks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursors(BTreeMap<String, Cursor>);

impl Cursors {
    /// Returns no cursors if the file cannot be read. The other nodes have them too.
    pub fn read(path: &Path) -> Self {
        let bytes = std::fs::read(path).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    pub fn write(&self, path: &Path) -> io::Result<()> {
        durable::write(path, &serde_json::to_vec_pretty(self)?)
    }

    pub fn get(&self, url: &str) -> Option<Cursor> {
        self.0.get(url).copied()
    }

    pub fn advance(&mut self, url: &str, cursor: Cursor) {
        let known = self.0.entry(url.to_owned()).or_insert(cursor);
        *known = cursor.max(*known);
    }

    pub fn merge(&mut self, other: &Self) {
        for (url, cursor) in &other.0 {
            self.advance(url, *cursor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_term_counts_and_then_the_higher_id() {
        let mut cursors = Cursors::default();
        for (term, id) in [(2, 50), (3, 10), (2, 60), (3, 20), (3, 15)] {
            cursors.advance("http://a", Cursor { term, id });
        }
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("webhook-cursors");
        assert_eq!(Cursors::read(&path), Cursors::default());
        cursors.write(&path).unwrap();
        assert_eq!(Cursors::read(&path).get("http://a"), Some(Cursor { term: 3, id: 20 }));
    }
}
