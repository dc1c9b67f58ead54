//! Directories, ordinary files and their locks.
//!
//! All of them are rows of one SQLite database, the *tree* ([`tables`], [`tree`]). The cluster replicates, checks and
//! backs it up like any other. A change of [`names`] is one transaction, or one of the [`records`] of an application's
//! node. What programs write stays in a *draft* on this
//! node ([`open`]) until they close or sync the file, or until its [`writeback`]. It is then published as a new version
//! ([`publish`], [`choice`], [`merge`]). The content of large files is in *blocks* beside the tree ([`sending`], [`packing`],
//! [`fetching`], [`retention`], [`expiring`]). A database hides the file of its path; [`to_database`] and [`to_file`] turn one into
//! the other.
//!
//! [`Files`] builds the parts that own this state and answer the calls, and [`upkeep`] runs their background jobs.
//!
//! Calls that wait for other nodes are `async`, and run on any executor. Their changes go through one [`queue`].
#![forbid(unsafe_code)]

mod attributes;
mod cached_entries;
mod caching;
mod choice;
mod commit_times;
mod content;
mod conversion_lock;
mod creating;
mod database_entries;
mod epochs;
mod error;
mod expiring;
mod extent;
mod fetched;
mod fetching;
mod finding;
mod grants;
mod held_locks;
mod hiding;
mod holdings;
mod holds;
mod instance;
mod kernel;
mod leases;
mod link_counts;
mod links;
mod lock_check;
mod locking;
mod lookups;
mod lost_holders;
mod merge;
mod names;
mod old_formats;
mod open;
mod open_files;
mod pace;
mod pacing;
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
mod shared_memory;
mod space;
mod start;
mod state;
mod sweeping;
mod syncing;
mod tables;
mod tidying;
mod to_database;
mod to_file;
mod tree;
mod tree_copy;
mod unfit;
mod unpack;
mod upkeep;
mod verdict_wait;
mod waiters;
mod waiting;
mod writeback;
mod xattrs;

pub use attributes::{Attributes, Stat, database_mtime_ns};
pub use caching::{Asked, CacheTimes, KernelCache};
pub use content::{FileContent, Writing};
pub use creating::Creator;
pub use database_entries::DatabaseEntries;
pub use epochs::Epochs;
pub use error::FileError;
pub use extent::Extent;
pub use fetching::Fetcher;
pub use finding::Found;
pub use holdings::{Holder, Lease};
pub use holds::Hold;
pub use instance::{Instance, file_of_inode, inode_of};
pub use kernel::{Kernel, Notifier};
pub use links::Links;
pub use locking::{FileLocks, LockRequest};
pub use names::{Names, NewEntry, Renaming, RequestId};
pub use old_formats::is_resumable;
pub use open::Opener;
pub use open_files::OpenFiles;
pub use packing::Packer;
pub use publish::Publisher;
pub use retention::{BlockRows, Retention};
pub use revision::Revision;
pub use space::{SizeLimit, content_reserve_bytes};
pub use start::Start;
pub use state::{Files, Timing};
pub use syncing::Syncer;
pub use tables::{Entry, Expected, FileId, Locker, NewAttributes, Permissions, ROOT, Subject};
pub use to_database::{Caller, ToDatabase};
pub use to_file::{CLOSE_TIMEOUT, ToFile};
pub use tree_copy::{BlockSource, TreeCopy};
pub use unpack::{
    can_set_owner, remove_other_xattrs, set_attributes, set_permissions, set_xattrs, unpack,
};
pub use verdict_wait::on_behalf_of;
pub use writeback::Writeback;
pub use xattrs::{ExtendedAttributes, is_stored_xattr};
