//! Folders, ordinary files and their locks, for a mount with `mount.files`.
//!
//! All of them are rows of one SQLite database, the *tree* ([`tables`], [`tree`]). The cluster replicates, checks and backs
//! it up like any other. A change of [`names`] is one transaction. What programs write stays in a *draft* on this node
//! ([`open`]) until they close or sync the file, or until its [`writeback`]. It is then published as a new version
//! ([`publish`], [`merge`]). A database hides the file of its path; [`to_database`] and [`to_file`] turn one into the other.
//!
//! Calls that wait for other nodes are `async`, and run on any executor. Their changes go through one [`queue`].
//!
//! May know: `commit`, `store`, `locks`.

mod attributes;
mod content;
mod epochs;
mod error;
mod holdings;
mod kernel;
mod leases;
mod locking;
mod merge;
mod names;
mod open;
mod pool;
mod process;
mod publish;
mod queue;
mod state;
mod tables;
mod to_database;
mod to_file;
mod tree;
mod tree_copy;
mod unpack;
mod upkeep;
mod waiters;
mod writeback;

pub use attributes::{NewAttributes, Stat, database_mtime_ns};
pub use content::Writing;
pub use error::FileError;
pub use holdings::{Holder, Lease};
pub use locking::LockRequest;
pub use names::{Found, NewEntry, Renaming, RequestId};
pub use open::{Instance, Opener};
pub use process::process_of;
pub use state::{Files, Kernel};
pub use tables::{Entry, FileId, Locker, Permissions, ROOT, Subject};
pub use to_database::Caller;
pub use to_file::CLOSE_TIMEOUT;
pub use tree::{SizeLimit, content_reserve_bytes};
pub use tree_copy::TreeCopy;
pub use unpack::{set_attributes, set_permissions, unpack, unpack_entry};
