//! The inodes of the mount: how they are numbered, what `stat` shows of them, and what the kernel may cache.
//!
//! The kernel refers to files by inode numbers, whereas the rest of the daemon knows databases by name. These modules
//! translate between the two, and keep the state that the mount needs for each database.
//!
//! - [`names`] parses a path into a database and one of its files, which is called a *part*.
//! - [`inodes`] assigns the inode numbers.
//! - [`table`] has the [`InodeTable`](table::InodeTable), with the state of each [`database`] whose inodes the kernel may
//!   hold. [`bindings`] lists the databases that use the inode of an ordinary file.
//! - [`attributes`] computes what `stat` shows.
//! - [`caching`] says what the kernel may cache, and tells it about changes that did not go through the mount.
//! - [`shm`] lets the applications and the daemon map the same wal-index.
//! - [`copies`] notices programs that copy a database without SQLite.
//! - [`special`] generates the text files that LiteFS has too.

pub mod attributes;
pub mod bindings;
pub mod caching;
pub mod copies;
pub mod database;
pub mod file_cache;
pub mod inodes;
pub mod names;
pub mod shm;
pub mod special;
pub mod table;
