//! The directories on disk: the databases that a node serves, and those that were set aside.
//!
//! ```text
//! dbs/<slot>/           database, wal, shm-<generation>, journal, record, pinned-<index>.ltx or .pages
//! aside/<name>-<incarnation>-<seconds since 1970>/
//!                       database, database-wal, record, why: SQLite can open it
//! aside/<cluster>-<node>-<seconds since 1970>/
//!                       a whole data directory: identity, raft, staged, dbs/<slot>/…
//! ```

mod aside_list;
mod from_snapshot;
mod names;
mod recovery;
mod resume;
mod set_aside;
mod set_aside_copy;
mod set_aside_pages;
mod set_aside_tail;
mod slot_writer;
mod stopped;
mod store;

pub use aside_list::{Aside, AsideDatabase, AsideGroup};
pub(crate) use names::OVERDUE;
pub use recovery::Start;
pub use set_aside_copy::ForeignDatabase;
pub use set_aside_pages::PagesAside;
pub(crate) use set_aside_tail::copy_aside;
pub use slot_writer::{make_slot, move_into_slot};
pub use stopped::StoppedDatabase;
pub use store::{Recovered, Store};
