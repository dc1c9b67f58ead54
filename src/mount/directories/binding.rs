//! Keeps a file's inode and open handles valid while the file turns into a database, or a database into a file.
//!
//! Ordinary files are *entries* of the *tree*, the replicated store of directories and files. Each open version of a file
//! (a [`FileInstance`]) has an inode. A database is stored outside the tree, and has an inode number of its own, made
//! from its *slot* in the table of databases. The entry at its path stays in the tree, hidden *beneath* the database.
//!
//! The kernel knows nothing of a conversion, and keeps sending the inode that it has. Two tables redirect it:
//!
//! | What has happened | The kernel sends | [`TreeContext::resolve`] returns |
//! |---|---|---|
//! | A file with the inode F exists | F | F |
//! | It has become the database D | F | D, because F is *bound* to D |
//! | That has become the same file again | F | F, because the binding is removed |
//! | A database that the kernel knows as D has become the file F | D | F, because D is an *alias* of F |

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::sync::Arc;

use super::call::{Call, Result, TreeContext, errno};
use super::companions::NO_COMPANIONS;
use crate::nodes::inodes::{Inode, instance_of, kernel_inode_of};
use crate::nodes::names::Part;
use crate::nodes::table::{CachedPages, KnownDatabase};
use litefs_py_base::DatabaseName;
use litefs_py_commit::IgnoredPrograms;
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileError, FileInstance, Opener};
use litefs_py_fuse::INodeNo;

/// The ordinary file that a database has become, opened once for each handle of the database's main file.
pub struct ReopenedFile {
    pub instance: FileInstance,
    pub handles: Vec<Handle>,
}

impl TreeContext {
    /// Returns the inode that `inode` stands for at the moment: that of an entry of the tree, or of a file of a database.
    pub(super) fn resolve(&self, inode: INodeNo) -> INodeNo {
        let inode = match self.aliases.read().get(&inode) {
            Some(instance) => kernel_inode_of(*instance),
            None => inode,
        };
        // The file behind an alias may have become a database again.
        match self.shared.inodes.bindings.slot_of(inode) {
            Some(slot) => Inode::Part { slot, part: Part::Database }.number().unwrap_or(inode),
            None => inode,
        }
    }

    /// Handles the tree's share of FORGET. Returns the inode that the caller has to pass on to the table of databases,
    /// which counts the kernel's references to each database.
    pub fn forget(&self, inode: INodeNo) -> INodeNo {
        if let Some(instance) = instance_of(inode) {
            self.tree.open_files.forget(instance);
        }
        // The references to an alias were counted for its old database, whatever it resolves to by now.
        let was_alias = self.aliases.write().remove(&inode).is_some();
        if was_alias { inode } else { self.resolve(inode) }
    }
}

impl Call<'_> {
    /// Chooses the inode of a database's main file, unless that is done already. There must be only one, since each
    /// inode has its own page cache.
    ///
    /// If there is a file beneath the database, the database takes over the inode and the open handles of one of that
    /// file's instances: `preferred` if possible, or else the newest. Without a file, it gets an inode of its own.
    pub async fn bind(&self, name: &DatabaseName, preferred: Option<FileInstance>) -> Result<()> {
        let inodes = &self.shared.inodes;
        let database = self.find_database(name)?;
        if database.main_inode.get().is_some() {
            return Ok(());
        }
        // A database that another node has just created would look empty until its first commit is applied here.
        self.tree.database_entries.await_first_commit(name).await;
        let _binding_guard = self.context.binding_lock.lock().await;
        if database.main_inode.get().is_some() {
            return Ok(());
        }

        // Opens the handles of the chosen instance in the database, and routes the instance's inode there.
        let take_over = |instance, may_write_by_handle: &BTreeMap<u64, bool>| {
            for (handle, may_write) in may_write_by_handle {
                database
                    .storage
                    .open(FileKind::Database, Handle(*handle), Access::writing_if(*may_write))
                    .map_err(|error| FileError::Errno(error.0))?;
            }
            inodes.bindings.add(kernel_inode_of(instance), database.slot);
            Ok(())
        };
        let file_beneath = self.tree.entry_at(name.as_str().as_bytes())?.filter(Entry::is_file);
        let inode_of_file = match file_beneath {
            Some(entry) => {
                let is_taken = |instance| self.is_database(instance);
                let instance = self
                    .tree
                    .open_files
                    .pass_to_database(&entry, preferred, is_taken, take_over)?;
                Some(kernel_inode_of(instance))
            }
            None => None,
        };

        // Setting the inode drops the kernel's cached pages of it. The kernel may need a FUSE worker for that, so the
        // call runs on another thread.
        let shared = Arc::clone(&self.context.shared);
        let set_inode =
            move || shared.inodes.set_main_inode(&database, inode_of_file, CachedPages::Outdated);
        self.tree.notifier.pool().run(set_inode).await
    }

    /// Binds the database if necessary, and fails with ESTALE if the request came through another inode than the bound
    /// one. It precedes each open and lock, because until the binding the kernel may have outdated pages of the file.
    pub async fn bind_and_check_inode(&self, database: &KnownDatabase) -> Result<()> {
        if database.main_inode.get().is_none() {
            self.bind(&database.name, None).await?;
        }
        if database.main_inode.get() == Some(&self.request.node) {
            Ok(())
        } else {
            errno(libc::ESTALE)
        }
    }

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
            _ => self.tree.open_files.instance_of(entry, |other| self.is_database(other))?,
        };
        let opener = Opener {
            pid: crate::process::of_thread(self.request.thread),
            is_read_write: true,
            rewrites: false,
        };
        let handles = database.storage.handles_of(FileKind::Database);
        // The kernel still refuses writes through a handle that was opened for reading.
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
