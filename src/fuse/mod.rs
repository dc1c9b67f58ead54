//! The kernel's FUSE protocol: its requests in, our answers out.
//!
//! A [`Connection`] is all that ties a mount to this process: the descriptors of `/dev/fuse` over which the kernel
//! asks. [`mount()`] begins one, and [`serve`] answers on it, with a thread for each descriptor.
//!
//! A connection can outlive its process, as long as somebody has its descriptors. The next process goes on with it
//! ([`Connection::take_over`]): the kernel does not negotiate again, and is asked to send once more what the last one
//! had read and not answered.
//!
//! Source of all numbers and structures: `include/uapi/linux/fuse.h` of Linux 6.18. Why this is no library:
//! `docs/decisions/own-fuse-session.md`.
//!
//! Knows nothing of databases.

mod body;
mod connection;
mod device;
mod init;
mod mounting;
mod notifier;
mod reply;
mod request;
mod serving;
mod types;

pub use connection::{BackingId, Connection};
pub use device::inherited_descriptors;
pub use init::Limits;
pub use mounting::{MountOptions, mount, set_exec};
pub use notifier::Notifier;
pub use reply::{FolderListing, Opened, Reply};
pub use request::{Attributes, Lock, Operation, Request, parse};
pub use serving::{Filesystem, Workers, serve};
pub use types::{
    Errno, Features, FileAttr, FileHandle, FileType, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags,
};
