//! Folders, ordinary files and their locks, for a mount with `mount.files`.
//!
//! All of them are rows of one SQLite database, the *tree* ([`tables`], [`tree`]). The cluster replicates, checks and backs
//! it up like any other. A change of [`names`] is one transaction. What programs write stays in a *draft* on this node
//! ([`open`]) until they close or sync the file, and is then published as a new version ([`publish`]). A database hides
//! the file of its path, and [`conversion`] turns one into the other.
//!
//! Calls that change the tree wait for other nodes, so no FUSE worker may make them.
//!
//! May know: `commit`, `store`, `locks`.

mod content;
mod conversion;
mod error;
mod holdings;
mod locking;
mod names;
mod open;
mod publish;
mod state;
mod tables;
mod tree;
mod unpack;
mod upkeep;

pub use error::FileError;
pub use holdings::Holder;
pub use names::{Found, NewAttributes, NewEntry};
pub use open::Instance;
pub use state::Files;
pub use tables::{Entry, FileId, Locker, Permissions, ROOT};
pub use unpack::unpack;
