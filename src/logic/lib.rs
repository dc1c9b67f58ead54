//! The formats and decisions of the replication engine as pure code: no I/O, no clock and no tokio. A test can
//! therefore drive a million steps in a second, and the model checker in `tests/model` runs this same code.
//!
//! | Module | Job |
//! |---|---|
//! | [`sqlite`], [`ltx`] | SQLite's file formats, and the format in which transactions are replicated |
//! | [`locks`] | POSIX byte-range locks |
//! | [`life_cycle`] | Whether a name on the mount is an ordinary file or a replicated database |
//! | [`gate`] | Who may use a database next: a local writer, or the transactions of other nodes |
//! | [`capture`] | Which of SQLite's writes completes a transaction, and which pages that has changed |
//! | [`pending`], [`group`] | Commits that are in the WAL before the Raft log has them |
//! | [`cluster`] | What the entries of the Raft log mean, and the leader's locks and scheduling |

// The tests compare this code with real files of SQLite, one of which they map.
#![cfg_attr(not(test), forbid(unsafe_code))]
#![cfg_attr(test, allow(clippy::disallowed_types, clippy::disallowed_methods))]

pub mod capture;
pub mod cluster;
pub mod gate;
pub mod group;
pub mod life_cycle;
pub mod locks;
pub mod ltx;
pub mod pending;
pub mod sqlite;
