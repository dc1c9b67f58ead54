//! Keeps the inode and the open handles of a database's main file valid when the database turns into an ordinary file.
//!
//! Ordinary files are *entries* of the *tree*, the replicated store of directories and files, and a [`FileInstance`] is
//! one open version of such a file. The kernel knows nothing of the conversion. So the handles are opened again on an
//! instance ([`Call::reopen_as_file`]), and the inode is [redirected](super::binding) to it ([`Call::redirect_to_file`]).
//!
//! These methods serve a request on the main file, so `self.request.node` is the database's inode.

use std::slice::from_ref;

use super::call::{Call, Result, errno};
use super::companions::NO_COMPANIONS;
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::{instance_of, kernel_inode_of};
use litefs_py_commit::IgnoredPrograms;
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileInstance, Opener};

/// The ordinary file that a database has become, opened once for each handle of the database's main file.
pub struct ReopenedFile {
    pub instance: FileInstance,
    pub handles: Vec<Handle>,
}

impl Call<'_> {
    /// Turns a database that has commits into an ordinary file, which takes over its inode and its handles. Fails with
    /// EBUSY if SQLite has the database open on any node.
    pub async fn convert_keeping_handles(&self, database: &KnownDatabase) -> Result<()> {
        // Handles that SQLite does not use, such as the caller's, do not prevent the conversion.
        self.tree
            .to_file
            .turn_into_files(from_ref(&database.name), IgnoredPrograms::PlainHandles, NO_COMPANIONS)
            .await?;
        let _binding_guard = self.context.binding_lock.lock().await;
        let Some(entry) = self.tree.entry_at(database.name.as_str().as_bytes())? else {
            return errno(libc::ESTALE);
        };
        let file = self.reopen_as_file(database, &entry)?;
        self.redirect_to_file(database, file).await
    }

    /// Opens `entry`, the file that a database has become, once for each handle of the database's main file.
    pub fn reopen_as_file(&self, database: &KnownDatabase, entry: &Entry) -> Result<ReopenedFile> {
        let instance = match instance_of(self.request.node) {
            // The database began as this file, and has used this instance's inode since.
            Some(instance) if instance.file == entry.id => instance,
            // Otherwise take the instance that a program would get if it opened the file now.
            _ => {
                self.tree.open_files.instance_of(entry, |other| self.is_bound_to_database(other))?
            }
        };
        // All handles are reopened for writing. That is safe, because the kernel itself refuses writes through a handle
        // that was opened for reading.
        let opener = Opener {
            pid: crate::process::of_thread(self.request.thread),
            is_read_write: true,
            ..Opener::default()
        };
        let handles = database.storage.handles_of(FileKind::Database);
        for handle in &handles {
            self.tree.content.open(instance, handle.0, Access::Write, opener)?;
        }
        // When a supervised application starts on any node, the handles that are open in its directory are *fenced*:
        // they may never write again, so that a leftover process cannot damage the data. That has to hold for the file
        // too. All handles of an instance share one buffer of writes, so they can only be fenced together.
        if database.storage.has_fenced_handle() {
            self.tree.epochs.fence(instance)?;
        }
        Ok(ReopenedFile { instance, handles })
    }

    /// Sends all further requests for the database's inode to this file, and closes the handles in the database.
    pub async fn redirect_to_file(
        &self,
        database: &KnownDatabase,
        file: ReopenedFile,
    ) -> Result<()> {
        let ReopenedFile { instance, handles } = file;
        // An inode that was the file's from the start only loses its binding. Any other becomes an alias of the file.
        let inode = self.request.node;
        if inode != kernel_inode_of(instance) {
            self.context.aliases.write().insert(inode, instance);
        }
        self.shared.inodes.bindings.remove(inode, database.slot);
        let lock_owner = None;
        for handle in handles {
            let was_open = database.storage.release(FileKind::Database, handle, lock_owner);
            // If the program has closed the handle meanwhile, its RELEASE went to the database, and none will come for
            // the file.
            if !was_open {
                self.tree.content.release(instance, handle.0).await?;
            }
        }
        Ok(())
    }
}
