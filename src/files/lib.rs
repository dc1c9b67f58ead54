//! The directories, ordinary files and file locks of the mount, replicated to all nodes. The crate `mount` translates
//! FUSE requests into calls of this crate. The SQLite databases of programs are handled by the crate `commit`.
//!
//! # How files are stored
//!
//! All of them are rows of one internal SQLite database, the *tree* ([`tables`], [`tree`]), which the cluster
//! replicates, checks and backs up like any other. Content is cut into *pieces* of 64 KiB. Large files are kept in
//! *blocks*, immutable files of up to 4 MiB beside the tree ([`sending`], [`packing`], [`fetching`]). Content that no
//! file uses is deleted after a while ([`expiry`]).
//!
//! # How files change
//!
//! - A change of [`names`] or [`attributes`] is one transaction of the tree, which goes through the commit [`queue`].
//!   On the node that runs the application which owns the directory, it is a cheaper *record* instead ([`records`]).
//! - What programs write ([`content`]) stays on their node in a *draft* ([`open`]), until they close or sync the file,
//!   or until the periodic [`writeback`]. The draft is then *published* as the file's next version ([`publish`]). If
//!   another node has changed the file meanwhile, [`choice`] and [`merge`] resolve that.
//! - `flock` and `fcntl` locks hold for the whole cluster ([`locking`], [`leases`]).
//! - A database hides the file of its path ([`finding`]). [`to_database`] and [`to_file`] turn one into the other.
//!
//! [`Files`] is the entry point. It builds the parts that answer the calls, and [`upkeep`] runs their background jobs.
//! Calls that wait for other nodes are `async`, and run on any executor. [`TreeCopy`] and [`unpack()`] read an export
//! or a backup of the tree without a node.
#![forbid(unsafe_code)]

mod attributes;
mod caching;
mod choice;
mod content;
mod context;
mod conversion_lock;
mod creating;
mod database_entries;
mod epochs;
mod error;
mod expiry;
mod fetching;
mod finding;
mod grants;
mod held_locks;
mod instance;
mod kernel;
mod leases;
mod links;
mod locking;
mod lookups;
mod lost_locks;
mod merge;
mod names;
mod old_formats;
mod open;
mod open_files;
mod packing;
mod pool;
mod process;
mod publish;
mod queue;
mod records;
mod salvage;
mod scrubbing;
mod sending;
mod shared_memory;
mod small_change;
mod space;
mod state;
mod syncing;
mod tables;
mod to_database;
mod to_file;
mod tree;
mod tree_copy;
mod unpack;
mod upkeep;
mod upload;
mod waiting;
mod writeback;
mod xattrs;

pub use attributes::{Attributes, Stat, database_mtime_ns};
pub use caching::{CacheTimes, EntryRequest, KernelCache};
pub use content::{FileContent, WriteMode};
pub use creating::Creator;
pub use database_entries::DatabaseEntries;
pub use epochs::Epochs;
pub use error::FileError;
pub use expiry::{BlockRows, Hold, Retention};
pub use fetching::Fetcher;
pub use finding::Found;
pub use held_locks::{Holder, LeaseTiming};
pub use instance::{FileInstance, file_of_inode, inode_of};
pub use kernel::{Kernel, Notifier};
pub use links::Links;
pub use locking::{FileLocks, LockRequest};
pub use lookups::Revision;
pub use names::{Names, NewEntry, RenameMode, RequestId};
pub use old_formats::is_resumable;
pub use open::Opener;
pub use open_files::OpenFiles;
pub use packing::Packer;
pub use publish::Publisher;
pub use space::{SizeLimit, content_reserve_bytes};
pub use state::{Files, Start, Timing};
pub use syncing::Syncer;
pub use tables::{Entry, ExpectedKind, FileId, Locker, NewAttributes, Permissions, ROOT, Subject};
pub use to_database::{SqliteCaller, ToDatabase};
pub use to_file::{CLOSE_TIMEOUT, ToFile};
pub use tree_copy::{BlockSource, Extent, TreeCopy};
pub use unpack::{
    can_set_owner, remove_other_xattrs, set_attributes, set_permissions, set_xattrs, unpack,
};
pub use waiting::on_behalf_of;
pub use writeback::Writeback;
pub use xattrs::{ExtendedAttributes, is_stored_xattr};
