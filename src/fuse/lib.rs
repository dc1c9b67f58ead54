//! The kernel's FUSE protocol.
//!
//! A [`Connection`] has the descriptors of `/dev/fuse` over which the kernel sends a mount's requests. [`mount()`]
//! creates one, and [`serve`] answers its requests with a thread for each descriptor. Where the kernel offers it,
//! the requests come over [`io_uring`](ring) instead, with a thread for each core.
//!
//! A connection outlives its process as long as another process has its descriptors. The next daemon resumes it
//! ([`Connection::inherit`]). The kernel does not negotiate again, and is asked to resend the requests that the
//! previous daemon had read but not answered.
//!
//! All numbers and structures are from `include/uapi/linux/fuse.h` of Linux 6.18.
//! `docs/internals/decisions/own-fuse-session.md` explains why no library is used.
//!
//! This crate knows nothing of databases.

mod body;
mod connection;
mod device;
mod helper;
mod mounting;
mod notifier;
mod reply;
mod request;
mod ring;
mod serving;
mod types;

pub use connection::{BackingId, Connection};
pub use device::inherited_descriptors;
pub use helper::run_helper;
pub use mounting::{Limits, MountOptions, mount, set_exec};
pub use notifier::Notifier;
pub use reply::{DirectoryListing, Opened, Reply};
pub use request::{Attributes, Lock, Operation, Request, parse};
pub use serving::{Filesystem, serve};
pub use types::{
    Errno, Features, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags,
};
