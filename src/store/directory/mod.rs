//! The layout of a node's data directory, which has the databases that it serves and those that it has set aside.
//!
//! [`Store`] owns all databases. At startup it *recovers* each from its file and the Raft log, or *resumes* it with the
//! files that applications still have open ([`Start`]). Damaged or diverged data is moved to `aside` and never deleted
//! ([`AsideGroup`]). [`StoppedDatabase`] reads the directory of a node that is not running.
//!
//! ```text
//! dbs/<slot>/           database, wal, shm-<generation>, journal, record, pinned-<index>.ltx or .pages
//! aside/<name>-<incarnation>-<seconds since 1970>/
//!                       database, database-wal, record, why: SQLite can open it
//! aside/<cluster>-<node>-<seconds since 1970>/
//!                       a whole data directory: identity, raft, staged, dbs/<slot>/…
//! ```

mod aside_list;
mod copy_aside;
mod names;
mod pages_aside;
mod recovery;
mod resume;
mod set_aside;
mod stopped;
mod store;

pub use aside_list::{AsideDatabase, AsideGroup};
pub use copy_aside::ForeignDatabase;
pub(crate) use copy_aside::copy_aside_pending_commits;
pub(crate) use names::OVERDUE_MARKER;
pub use pages_aside::PagesAside;
pub use recovery::Start;
pub use set_aside::Aside;
pub use stopped::{StoppedDatabase, make_slot, move_into_slot};
pub use store::{RecoveredDatabases, Store};
