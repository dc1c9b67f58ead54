//! The listings of the folder that are being read.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::fuse::{FileType, INodeNo};

pub(super) struct Entry {
    pub inode: INodeNo,
    pub kind: FileType,
    pub name: OsString,
}

/// What each open folder showed when it was first read: a listing that goes on does not shift. None yet: SQLite
/// opens the folder to sync it, with each journal, and reads nothing.
#[derive(Default)]
pub(super) struct Listings(pub Mutex<HashMap<u64, Option<Arc<Vec<Entry>>>>>);
