//! Hands the native library its lock cache.
//!
//! The library asks with `F_GETLK` of [`ASK_BYTE`] on the wal-index. The answer has a random key. For a moment, every folder
//! then has a file with the key in its name, which no listing shows. The library maps it, by passthrough.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::File;

use parking_lot::Mutex;

use crate::fuse::{
    BackingId, Errno, FileHandle, FopenFlags, INodeNo, Opened, Operation, Reply, Request,
};
use crate::mount::nodes::attributes::Ownership;
use crate::mount::nodes::caching::NEVER;
use crate::mount::nodes::inodes::{GENERATION, LOCK_CACHES};

pub(super) const ASK_BYTE: u64 = 1 << 40;

const PREFIX: &str = ".litefs-locks-";

/// A program may never open what it was offered.
const OFFERS_MAX: usize = 256;

/// By their keys, which are also their inode numbers.
#[derive(Default)]
pub(super) struct Offers(Mutex<VecDeque<(u64, BackingId)>>);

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
    pub(super) fn add(&self, cache: Option<File>, reply: Reply) {
        let Some(backing) = cache.and_then(|file| reply.open_backing(&file).ok()) else {
            return reply.locked(ASK_BYTE, ASK_BYTE, libc::F_UNLCK, 0);
        };
        let (key, mut offers) = (rand::random_range(LOCK_CACHES), self.0.lock());
        offers.push_front((key, backing));
        offers.truncate(OFFERS_MAX);
        reply.locked(key, key, libc::F_RDLCK, 0);
    }

    pub(super) fn answer(
        &self,
        key: u64,
        ownership: &Ownership,
        request: &Request<'_>,
        reply: Reply,
    ) {
        let mut offers = self.0.lock();
        let backing = offers.iter().find(|offer| offer.0 == key).map(|offer| &offer.1);
        let attributes = ownership.lock_cache(INodeNo(key));
        match (&request.operation, backing) {
            (Operation::Flush { .. } | Operation::Release { .. }, _) => {
                offers.retain(|offer| offer.0 != key);
                reply.ok();
            }
            (_, None) => reply.error(Errno::ENOENT),
            (Operation::Lookup { .. }, _) => reply.entry(&NEVER, &attributes, GENERATION),
            (Operation::GetAttributes, _) => reply.attr(&NEVER, &attributes),
            (Operation::Open { .. }, _) => {
                reply.opened(&Opened {
                    handle: FileHandle(0),
                    flags: FopenFlags::empty(),
                    backing,
                });
            }
            _ => reply.error(Errno::EPERM),
        }
    }
}
