//! Reads and writes the files of a backup in a directory or a bucket, with or without encryption.
//!
//! The trait `Storage` has the operations on stored bytes. It is implemented for a local directory, for S3, and for a
//! directory that is read through the node's [`Proxy`]. A [`Target`] adds the encryption, and is what the rest of the
//! crate uses.

mod address;
mod bucket;
mod cipher;
mod credentials;
mod directory;
mod interface;
mod proxy;
mod retry;
mod target;

pub use interface::{ALL, Reader};
#[cfg(test)]
pub use interface::{Content, LevelNames, Storage};
pub use proxy::{Proxy, SharedDirectory};
pub use target::Target;
