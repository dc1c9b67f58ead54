//! Trees in memory, for the unit tests.

use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::{EXPIRY, ExpiryTimers, Permissions, Tables, schema};

pub const FILE: Permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };
pub const DIRECTORY: Permissions = Permissions { mode: libc::S_IFDIR | 0o755, ..FILE };

pub fn tree() -> Connection {
    let sql = Connection::open_in_memory().unwrap();
    schema::create(&sql).unwrap();
    sql
}

pub fn on(sql: &Connection, node: i64, seconds: i64) -> Tables<'_> {
    Tables::new(sql, node, seconds * 1_000_000_000)
}

/// Tidies as a leader does, so many seconds after its start. Its wall clock is a day ahead.
pub fn leader(sql: &Connection) -> impl FnMut(u64) {
    let mut timers = ExpiryTimers::default();
    let start = Instant::now();
    move |seconds| {
        let tables = on(sql, 1, 86_400 + seconds.cast_signed());
        // The second pass finds what the first has freed.
        for _ in 0..2 {
            let now = start + Duration::from_secs(seconds);
            for row in timers.update(&tables.unused_rows().all().unwrap(), now, EXPIRY) {
                tables.unused_rows().delete_if_still_unused(row).unwrap();
            }
        }
    }
}
