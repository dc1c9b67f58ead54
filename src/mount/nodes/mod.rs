//! The inodes of the mount.
//!
//! [`table`] has the databases whose inodes the kernel holds. [`inodes`] assigns the numbers, [`names`] parses names,
//! and [`attributes`] has what `stat` shows. [`notify`] tells the kernel about changes that did not go through the
//! mount.

pub mod attributes;
pub mod bindings;
pub mod caching;
pub mod copies;
pub mod inodes;
pub mod names;
pub mod notify;
pub mod shm;
pub mod special;
pub mod table;
