//! The place where a backup is stored: a directory or a bucket, with or without encryption.

mod address;
mod bucket;
mod cipher;
mod credentials;
mod folder;
mod opened;
mod retry;
mod signature;
mod storage;

pub use opened::Target;
pub use storage::{ALL, Reader};
#[cfg(test)]
pub use storage::{Content, Storage};
