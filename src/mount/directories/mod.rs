//! Directories and ordinary files, and the databases among them.
//!
//! Each request from the dispatcher becomes a [`call`]. [`routing`] finds out what it refers to, and sends the answer.
//! SQLite's operations on the files of a database are passed on to the handlers in `database_requests`.

mod call;
mod content;
mod databases;
mod descriptors;
mod directory_locks;
mod forms;
mod interrupts;
mod kernel;
mod listing;
mod locks;
mod names;
mod operations;
mod routing;
mod xattrs;

pub(super) use call::Directories;
pub(super) use xattrs::is_unsupported_xattr;
