//! Restores a path on the mount, using ordinary file operations.
//!
//! A restore [`compare`]s the mount with the backup, and downloads what differs. It writes the files to a [`staging`]
//! directory on the mount. Up to here, a failure changes nothing. The [`switch`] then renames the files, writes the
//! databases, and removes what did not exist, in that order. So a row never names a file that is missing. Each step of
//! the switch is atomic, but the whole is not. After an interruption, the same command does the rest.

mod compare;
mod later;
mod mount;
mod run;
mod staging;
mod switch;

pub use mount::{Mount, Undo};
pub use run::InPlace;
pub use switch::Options;
