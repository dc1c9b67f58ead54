//! Directories, ordinary files and their locks, for a mount with `mount.files`.
//!
//! All of them are rows of one SQLite database, the *tree* ([`tables`], [`tree`]). The cluster replicates, checks and
//! backs it up like any other. A change of [`names`] is one transaction, or one of the [`records`] of an application's
//! node. What programs write stays in a *draft* on this
//! node ([`open`]) until they close or sync the file, or until its [`writeback`]. It is then published as a new version
//! ([`publish`], [`merge`]). The content of large files is in *blocks* beside the tree ([`sending`], [`packing`],
//! [`fetching`], [`retention`]). A database hides the file of its path; [`to_database`] and [`to_file`] turn one into
//! the other.
//!
//! [`Files`] lists the parts that own this state, and the order in which they use each other.
//!
//! Calls that wait for other nodes are `async`, and run on any executor. Their changes go through one [`queue`].
#![forbid(unsafe_code)]

mod adoption;
mod attributes;
mod cached_entries;
mod caching;
mod content;
mod creating;
mod epochs;
mod error;
mod extent;
mod fetched;
mod fetching;
mod grants;
mod hiding;
mod holdings;
mod instance;
mod kernel;
mod leases;
mod link_counts;
mod links;
mod locking;
mod lookups;
mod merge;
mod names;
mod open;
mod open_files;
mod packing;
mod pool;
mod process;
mod publish;
mod queue;
mod recent;
mod recording;
mod records;
mod retention;
mod revision;
mod salvage;
mod scrubbing;
mod sending;
mod space;
mod state;
mod tables;
mod to_database;
mod to_file;
mod tree;
mod tree_copy;
mod unfit;
mod unpack;
mod upkeep;
mod waiters;
mod waiting;
mod writeback;
mod xattrs;

pub use attributes::{Stat, database_mtime_ns};
pub use caching::{Asked, CacheTimes, KernelCache};
pub use content::Writing;
pub use error::FileError;
pub use extent::Extent;
pub use fetching::Fetcher;
pub use holdings::{Holder, Lease};
pub use instance::Instance;
pub use kernel::{Kernel, Notifier};
pub use locking::{FileLocks, LockRequest};
pub use names::{Found, NewEntry, Renaming, RequestId};
pub use open::Opener;
pub use open_files::OpenFiles;
pub use publish::Publisher;
pub use retention::BlockRows;
pub use revision::Revision;
pub use space::{SizeLimit, content_reserve_bytes};
pub use state::{Files, Timing};
pub use tables::{Entry, FileId, Locker, NewAttributes, Permissions, ROOT, Subject};
pub use to_database::Caller;
pub use to_file::CLOSE_TIMEOUT;
pub use tree_copy::{BlockSource, TreeCopy};
pub use unpack::{remove_other_xattrs, set_attributes, set_permissions, set_xattrs, unpack};
pub use xattrs::is_stored_xattr;
