//! The place where a backup is stored: a directory or a bucket, with or without encryption.

mod address;
mod bucket;
mod cipher;
mod credentials;
mod directory;
mod interface;
mod opened;
mod proxy;
mod retry;
mod service_error;
mod signature;
mod xml;

pub use interface::{ALL, Reader};
#[cfg(test)]
pub use interface::{Content, LevelNames, Storage};
pub use opened::Target;
pub use proxy::{Proxy, SharedDirectory};
