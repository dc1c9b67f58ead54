//! The files of the mount as the kernel knows them: by number.
//!
//! [`tree`] has the databases that the kernel holds numbers of, [`inodes`] the numbers, [`names`] the names.
//! [`attributes`] is what `stat` shows. [`notify`] tells the kernel when something changed by another way than
//! through the mount.

pub mod attributes;
pub mod bindings;
pub mod caching;
pub mod inodes;
pub mod names;
pub mod notify;
pub mod shm;
pub mod special;
pub mod tree;
