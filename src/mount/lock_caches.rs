//! Hands a lock cache to the native library, which runs inside an application to save it FUSE requests.
//!
//! A *lock cache* is a small file that the application and the daemon both map. The library marks there which of its
//! SQLite locks are idle, instead of releasing them and taking them again. It gets the file in three steps:
//!
//! 1. It sends `F_GETLK` for [`LOCK_CACHE_REQUEST_BYTE`] of the wal-index. The range in the answer is a random key.
//! 2. For a moment, every directory has a file `.litefs-locks-KEY`, which no listing shows.
//! 3. The library opens that file and maps it, through FUSE passthrough.
//!
//! inotify reveals the name to other programs, so only the thread that asked can find the file. It has the owner and the
//! mode of its database, because whoever may write it can fill the node's disk through it.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;

use parking_lot::Mutex;

use crate::nodes::caching::ZERO_TTL;
use crate::nodes::inodes::{GENERATION, LOCK_CACHES};
use litefs_py_fuse::{
    BackingId, Errno, FileAttr, FileHandle, FopenFlags, INodeNo, Opened, Operation, Reply, Request,
};

/// The byte with which the library asks for a lock cache. The library of version 0.4 asks with the byte before, and must
/// get no cache: it would skip the sync that waits for a commit which no quorum has yet.
pub(super) const LOCK_CACHE_REQUEST_BYTE: u64 = (1 << 40) + 1;

const PREFIX: &str = ".litefs-locks-";

/// The maximum number of offers that are kept, because a program may never open what it was offered.
const OFFERS_MAX: usize = 256;

/// A lock cache that waits to be opened.
struct Offer {
    /// The random number in the file's name, which is also its inode number.
    key: u64,
    backing: BackingId,
    /// The thread that asked for the cache, and its user. Nobody else finds the file.
    thread: u32,
    uid: u32,
    attributes: FileAttr,
}

/// The lock caches that were offered and not closed yet, with the newest first.
#[derive(Default)]
pub(super) struct LockCacheOffers(Mutex<VecDeque<Offer>>);

fn key_in(name: &OsStr) -> Option<u64> {
    u64::from_str_radix(name.to_str()?.strip_prefix(PREFIX)?, 16).ok()
}

/// Returns the key of the lock cache that a request is about, or `None` if it is about another file.
pub(super) fn lock_cache_key(request: &Request<'_>) -> Option<u64> {
    let key = match request.operation {
        Operation::Lookup { name } => key_in(name)?,
        _ => request.node.0,
    };
    LOCK_CACHES.contains(&key).then_some(key)
}

impl LockCacheOffers {
    /// Answers the library's `F_GETLK` with the key of a new offer, or with "unlocked" if there is no cache to offer.
    /// `index` has the attributes of the wal-index.
    pub(super) fn add(
        &self,
        cache: Option<File>,
        index: FileAttr,
        request: &Request<'_>,
        reply: Reply,
    ) {
        let Some(backing) = cache.and_then(|file| reply.open_backing(&file).ok()) else {
            return reply.locked(
                LOCK_CACHE_REQUEST_BYTE,
                LOCK_CACHE_REQUEST_BYTE,
                libc::F_UNLCK,
                0,
            );
        };
        let key = rand::random_range(LOCK_CACHES);
        let mut offers = self.0.lock();
        // With a link count of 0, the kernel forgets the inode at the last close.
        let node = INodeNo(key);
        let size = index.blksize.into();
        let attributes = FileAttr { node, ino: node, size, nlink: 0, ..index };
        let Request { thread, uid, .. } = *request;
        offers.push_front(Offer { key, backing, thread, uid, attributes });
        offers.truncate(OFFERS_MAX);
        reply.locked(key, key, libc::F_RDLCK, 0);
    }

    /// Answers a request about the file of the offer with this key.
    pub(super) fn answer(&self, key: u64, request: &Request<'_>, reply: Reply) {
        let mut offers = self.0.lock();
        let offer = offers.iter().find(|offer| {
            offer.key == key && offer.thread == request.thread && offer.uid == request.uid
        });
        match (&request.operation, offer) {
            (Operation::Flush { .. } | Operation::Release { .. }, _) => {
                offers.retain(|offer| offer.key != key);
                reply.ok();
            }
            (_, None) => reply.error(Errno::ENOENT),
            (Operation::Lookup { .. }, Some(offer)) => {
                reply.entry(&ZERO_TTL, &offer.attributes, GENERATION);
            }
            (Operation::GetAttributes, Some(offer)) => reply.attr(&ZERO_TTL, &offer.attributes),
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
