//! The mount with `mount.files`: folders and ordinary files, with the databases among them.
//!
//! Each request that the dispatcher hands over becomes a [`call`]. [`routing`] finds what it is about, and gives the answer.
//! What SQLite does with a database's files goes on to the handlers that a flat mount has, too.

mod call;
mod content;
mod databases;
mod interrupts;
mod kernel;
mod locks;
mod names;
mod routing;
mod xattrs;

pub(super) use call::Folders;
pub(super) use xattrs::is_unsupported_xattr;
