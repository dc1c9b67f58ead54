//! The mount with `mount.files`: folders and ordinary files, with the databases among them.
//!
//! Each request becomes a [`call`]. A FUSE worker tries it first. If it has to wait for other nodes, the [`router`] runs
//! it again on a thread of its own. What concerns a database's files goes on to the handlers of the flat mount.

mod call;
mod content;
mod databases;
mod locks;
mod names;
mod router;

pub(super) use router::Router;
