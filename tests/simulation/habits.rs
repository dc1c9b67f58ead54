//! Applications that take a database for themselves, or change its journal mode.

use rusqlite::Connection;

use crate::app::{COUNTS, Failed, add, chance};

/// What the writers of a seed do besides their transactions.
#[derive(Debug, Clone, Copy)]
pub struct Habits {
    /// Some set `locking_mode=EXCLUSIVE`.
    exclusive: bool,
    /// They change the journal mode, while other connections stay open.
    modes: bool,
}

impl Habits {
    /// Three of ten seeds have such habits.
    pub fn of(seed: u64) -> Self {
        Self { exclusive: matches!(seed % 10, 4 | 5), modes: matches!(seed % 10, 2 | 5) }
    }

    pub fn has_any(self) -> bool {
        self.exclusive || self.modes
    }

    /// With exclusive use from the beginning, SQLite keeps the wal-index in its own memory.
    pub fn before_first_access(self, connection: &Connection) -> Result<(), Failed> {
        if self.exclusive && chance().one_in(3) {
            pragma(connection, "locking_mode=exclusive")?;
        }
        if self.has_any() && chance().one_in(3) {
            let bytes = chance().pick(&[0, 10_000]).unwrap();
            connection.query_row(&format!("pragma journal_size_limit={bytes}"), [], |_| Ok(()))?;
        }
        Ok(())
    }

    /// Changes one mode of the connection, between two transactions.
    pub fn change(self, connection: &Connection) -> Result<(), Failed> {
        if self.exclusive && (!self.modes || chance().one_in(2)) {
            let mode = chance().pick(&["exclusive", "normal"]).unwrap();
            return pragma(connection, &format!("locking_mode={mode}")).map(drop);
        }
        let mode = chance().pick(&["wal", "wal", "delete", "truncate", "persist"]).unwrap();
        if pragma(connection, "locking_mode")? == "exclusive" {
            // `sqlite3PagerCloseWal` keeps cached pages that others have changed since the last read. That loses their
            // commits on a plain disk too. The node's own change counter helps only a connection that releases its lock
            // afterwards.
            connection.execute_batch("pragma shrink_memory")?;
        }
        let before = pragma(connection, "journal_mode")?;
        if pragma(connection, &format!("journal_mode={mode}"))? != before {
            add(&COUNTS.mode_changes);
        }
        Ok(())
    }

    /// Counts a transaction that was committed with exclusive use.
    pub fn committed(self, connection: &Connection) {
        if self.exclusive && pragma(connection, "locking_mode").is_ok_and(|mode| mode != "normal") {
            add(&COUNTS.exclusive_commits);
        }
    }
}

fn pragma(connection: &Connection, what: &str) -> Result<String, Failed> {
    // A change of the journal mode commits after its row, so the statement has to run to its end.
    Ok(connection.query_one(&format!("pragma {what}"), [], |row| row.get(0))?)
}
