//! Deals with the programs that still write a file, or one of the files beside it, when it is to become a database.
//!
//! Writes to an ordinary file stay on their node until they are *published* (committed). A conversion reads only
//! committed content, so the writes to all *parts* (the main file, `-wal`, `-journal` and `-shm`) are published first.

use std::sync::Arc;

use super::parts::{PARTS, find_parts};
use super::{SqliteCaller, ToDatabase};
use crate::error::{FileError, Result};
use crate::open::OpenFile;
use crate::publish::Cause;
use crate::to_file::find_node_with_user;
use litefs_py_base::DatabaseName;
use litefs_py_commit::{IgnoredPrograms, Usage};

impl ToDatabase {
    /// Commits the local writes to an open file, including those that other handles have stored through a mapping.
    pub(super) async fn publish_file(
        &self,
        open: &Arc<OpenFile>,
        caller: SqliteCaller,
    ) -> Result<()> {
        let may_be_mapped = {
            let mut openers = open.draft.lock().state.handle_details.openers.clone().into_iter();
            openers.any(|(handle, opener)| opener.is_read_write && handle != caller.handle)
        };
        if may_be_mapped {
            // The kernel writes dirty pages back to the daemon before it drops them from its cache.
            self.context.notifier.drop_cache(open).await?;
        }
        self.publisher.publish(open, Cause::Call(caller.thread)).await
    }

    /// Commits what programs on this node have written to the parts. Fails while a program on any node goes on writing
    /// them.
    pub(super) async fn publish_parts(
        &self,
        name: &DatabaseName,
        caller: SqliteCaller,
    ) -> Result<()> {
        for entry in
            self.context.tree.read(|tables| find_parts(tables, name))?.into_iter().flatten()
        {
            for open in self.context.open_files.of_file(entry.id) {
                self.publish_file(&open, caller).await?;
            }
        }
        let is_writer = |usage: Usage| usage.is_written_as_file;
        let writer = find_node_with_user(
            &self.context.tree,
            &self.context.slow_pool,
            name,
            is_writer,
            IgnoredPrograms::Nobody,
        );
        let Some(node) = writer.await? else { return Ok(()) };
        let why =
            format!("a program on {node} is writing {name} without SQLite; let it close the file");
        Err(FileError::refused(libc::EAGAIN, why))
    }

    /// Whether a program on this node is in the middle of copying this database, or has a file beside it open for
    /// writing.
    pub(crate) fn is_written(&self, name: &DatabaseName) -> bool {
        let entries = self.context.tree.read(|tables| find_parts(tables, name)).unwrap_or_default();
        let mut entries =
            PARTS.iter().zip(entries).filter_map(|(suffix, entry)| Some((suffix, entry?)));
        entries.any(|(suffix, entry)| {
            self.context.open_files.of_file(entry.id).iter().any(|open| {
                let state = &open.draft.lock().state;
                let is_main_file = suffix.is_empty();
                let is_kept_open = !is_main_file && state.has_writer();
                // The writes of a fenced file will never be committed to it, for example because its program lost a
                // lock.
                (state.is_unpublished() || is_kept_open) && !state.stage.is_fenced()
            })
        })
    }
}
