//! Hands the native library its lock cache.
//!
//! The library asks with `F_GETLK` of [`ASK_BYTE`] on the wal-index. The answer has a random key. For a moment, every
//! directory then has a file with the key in its name, which no listing shows. The library maps it, by passthrough.
//!
//! inotify tells that name to others, so only the thread that asked finds the file. It has the owner and the mode of
//! its database, because whoever may write it can fill the node's disk through it.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;

use parking_lot::Mutex;

use crate::nodes::caching::NO_CACHING;
use crate::nodes::inodes::{GENERATION, LOCK_CACHES};
use litefs_py_fuse::{
    BackingId, Errno, FileAttr, FileHandle, FopenFlags, INodeNo, Opened, Operation, Reply, Request,
};

/// The library of version 0.4 asks with the byte before, and must get no cache: it would skip the sync of a pending commit.
pub(super) const ASK_BYTE: u64 = (1 << 40) + 1;

const PREFIX: &str = ".litefs-locks-";

/// A program may never open what it was offered.
const OFFERS_MAX: usize = 256;

struct Offer {
    /// It is also the inode number.
    key: u64,
    backing: BackingId,
    /// The thread that asked, and its uid.
    asker: (u32, u32),
    attributes: FileAttr,
}

#[derive(Default)]
pub(super) struct Offers(Mutex<VecDeque<Offer>>);

fn key_in(name: &OsStr) -> Option<u64> {
    u64::from_str_radix(name.to_str()?.strip_prefix(PREFIX)?, 16).ok()
}

/// The key, if the request is about a lock cache.
pub(super) fn key_of(request: &Request<'_>) -> Option<u64> {
    let key = match request.operation {
        Operation::Lookup { name } => key_in(name)?,
        _ => request.node.0,
    };
    LOCK_CACHES.contains(&key).then_some(key)
}

impl Offers {
    /// `index` has the attributes of the wal-index.
    pub(super) fn add(
        &self,
        cache: Option<File>,
        index: FileAttr,
        request: &Request<'_>,
        reply: Reply,
    ) {
        let Some(backing) = cache.and_then(|file| reply.open_backing(&file).ok()) else {
            return reply.locked(ASK_BYTE, ASK_BYTE, libc::F_UNLCK, 0);
        };
        let key = rand::random_range(LOCK_CACHES);
        let mut offers = self.0.lock();
        // Without a link, the kernel forgets it with the last close.
        let node = INodeNo(key);
        let size = index.blksize.into();
        let attributes = FileAttr { node, ino: node, size, nlink: 0, ..index };
        offers.push_front(Offer { key, backing, asker: (request.thread, request.uid), attributes });
        offers.truncate(OFFERS_MAX);
        reply.locked(key, key, libc::F_RDLCK, 0);
    }

    pub(super) fn answer(&self, key: u64, request: &Request<'_>, reply: Reply) {
        let mut offers = self.0.lock();
        let offer = offers
            .iter()
            .find(|offer| (offer.key, offer.asker) == (key, (request.thread, request.uid)));
        match (&request.operation, offer) {
            (Operation::Flush { .. } | Operation::Release { .. }, _) => {
                offers.retain(|offer| offer.key != key);
                reply.ok();
            }
            (_, None) => reply.error(Errno::ENOENT),
            (Operation::Lookup { .. }, Some(offer)) => {
                reply.entry(&NO_CACHING, &offer.attributes, GENERATION);
            }
            (Operation::GetAttributes, Some(offer)) => reply.attr(&NO_CACHING, &offer.attributes),
            (Operation::Open { .. }, Some(offer)) => {
                reply.opened(&Opened {
                    handle: FileHandle(0),
                    flags: FopenFlags::empty(),
                    backing: Some(&offer.backing),
                });
            }
            _ => reply.error(Errno::EPERM),
        }
    }
}
