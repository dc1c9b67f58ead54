//! One try of a request, and what it is answered with.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::files::{Entry, FileError, FileId, Files, Instance, ROOT};
use crate::fuse::{FileAttr, FileHandle, INodeNo, Request};
use crate::mount::nodes::attributes::of_entry;
use crate::mount::nodes::inodes::{instance_of, node_of};
use crate::mount::shared::Shared;

/// Handles of ordinary files have this bit, and the number of the request that opened them. So an OPEN that the kernel
/// repeats for the next daemon leaves no second handle.
const FILE_HANDLE: u64 = 1 << 62;

pub type Result<T> = std::result::Result<T, FileError>;

/// What all calls share.
pub(in crate::mount) struct Folders {
    pub shared: Arc<Shared>,
    pub files: Arc<Files>,
    /// Held while a database gets its inode.
    pub binding: Mutex<()>,
    /// The last requests whose programs got a signal.
    pub interrupted: Mutex<VecDeque<u64>>,
}

pub(in crate::mount) struct Call<'a> {
    pub folders: &'a Folders,
    pub shared: &'a Shared,
    pub files: &'a Files,
    pub request: &'a Request<'a>,
    pub may_wait: bool,
}

pub enum Answer {
    Done,
    Data(Vec<u8>),
    Written(u32),
    Attributes(FileAttr),
    Entry(FileAttr),
    Opened(FileHandle),
    Created(FileAttr, FileHandle),
    Locked {
        start: u64,
        end: u64,
        kind: i32,
        pid: u32,
    },
    /// The flat mount answers.
    Flat,
    /// It answers for this path, in place of the name in the request.
    FlatAt(Vec<u8>),
}

pub fn errno<T>(errno: i32) -> Result<T> {
    Err(FileError::Errno(errno))
}

pub fn folder_of(node: INodeNo) -> Result<FileId> {
    instance_of(node).map_or(errno(libc::ENOTDIR), |instance| Ok(instance.file))
}

impl Call<'_> {
    /// What follows waits for other nodes, or for the kernel.
    pub fn waits(&self) -> Result<()> {
        if self.may_wait { Ok(()) } else { Err(FileError::WouldWait) }
    }

    pub fn new_handle(&self) -> FileHandle {
        FileHandle(FILE_HANDLE | self.request.number())
    }

    pub fn is_database(&self, instance: Instance) -> bool {
        self.shared.tree.bindings.slot_of(node_of(instance)).is_some()
    }

    /// What the kernel is told of an entry that it has looked up or made.
    pub fn show(&self, entry: Entry) -> Result<(Instance, FileAttr)> {
        let instance = self.files.instance_of(&entry, |instance| self.is_database(instance))?;
        Ok((instance, of_entry(instance, &self.files.with_draft(instance, Some(entry))?)))
    }

    pub fn attributes(&self, instance: Instance) -> Result<FileAttr> {
        let found = self.files.attributes(instance).map(|entry| of_entry(instance, &entry));
        if instance.file != ROOT {
            return found;
        }
        // The settings decide on the top folder, so its databases do not depend on the tree.
        let top = FileAttr { nlink: 1, ..self.shared.ownership.folder() };
        Ok(found.map_or(top, |FileAttr { mtime, ctime, .. }| FileAttr { mtime, ctime, ..top }))
    }
}
