//! Tests of the captures against models, and of cases that no recording covers. `tests/capture_recorded.rs` replays
//! recorded operations of SQLite.

mod journal_cases;
mod wal_cases;
mod wal_model;
