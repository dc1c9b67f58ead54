//! The directory listings that programs are reading.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::Arc;

use parking_lot::Mutex;

use litefs_py_fuse::{FileType, INodeNo};

pub(super) struct Entry {
    pub inode: INodeNo,
    pub kind: FileType,
    pub name: OsString,
}

/// The entries of each open directory as of its first read, so that offsets stay valid while the listing is read. The
/// value is `None` before that read, because SQLite opens the directory for each journal only to sync it.
#[derive(Default)]
pub(super) struct Listings(pub Mutex<HashMap<u64, Option<Arc<Vec<Entry>>>>>);
