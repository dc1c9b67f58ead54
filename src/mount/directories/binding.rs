//! Keeps a file's inode and open handles valid when the file turns into a database.
//!
//! Ordinary files are *entries* of the *tree*, the replicated store of directories and files. When SQLite begins to use
//! such a file, the file becomes a database, which is stored outside the tree. Its entry stays in the tree, hidden
//! *beneath* the database. The two have different inode numbers:
//!
//! - A file has one for each open version (a [`FileInstance`]), because a program keeps the version that it has opened
//!   when another node replaces the file.
//! - A database has one that is made from its *slot*, its place in the mount's table of databases (`shared.inodes`).
//!
//! The kernel knows nothing of a conversion, and keeps sending the number that it has. The number by which it knows a
//! database is that database's `main_inode`, which [`Call::ensure_main_inode`] chooses. Two tables translate numbers:
//! `bindings` leads from a file to a database, and `aliases` from a database to a file. This file fills `bindings`, and
//! [`super::to_file`] fills `aliases`.
//!
//! | What has happened | The kernel sends | [`TreeContext::resolve`] returns |
//! |---|---|---|
//! | A file with the inode F exists | F | F |
//! | It has become the database D, whose `main_inode` is F | F | D, because F is *bound* to D |
//! | That has become the same file again | F | F, because the binding is removed |
//! | A database that the kernel knows as D has become the file F | D | F, because D is an *alias* of F |
//!
//! [`TreeContext`] is the state of the whole mount, and a [`Call`] is one request of the kernel with that `context`.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::call::{Call, Result, TreeContext, errno};
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::{Inode, instance_of, kernel_inode_of};
use crate::nodes::names::Part;
use crate::nodes::table::CachedPages;
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{Entry, FileError, FileInstance};
use litefs_py_fuse::INodeNo;

impl TreeContext {
    /// Returns the inode that `inode` stands for at the moment: that of an entry of the tree, or of a file of a database.
    pub(super) fn resolve(&self, inode: INodeNo) -> INodeNo {
        let inode = match self.aliases.read().get(&inode) {
            Some(instance) => kernel_inode_of(*instance),
            None => inode,
        };
        // The file behind an alias may have become a database again.
        match self.shared.inodes.bindings.slot_of(inode) {
            Some(slot) => Inode::Part { slot, part: Part::Main }.number().unwrap_or(inode),
            None => inode,
        }
    }

    /// Handles FORGET as far as it concerns the tree. Returns the inode that the caller has to pass on to the table of
    /// databases, which counts the kernel's references to each database.
    pub fn forget_and_resolve(&self, inode: INodeNo) -> INodeNo {
        if let Some(instance) = instance_of(inode) {
            self.tree.open_files.forget(instance);
        }
        // The kernel's references to an alias were counted for the database that had this number. So an alias is
        // returned as it is, and not resolved to its file.
        let was_alias = self.aliases.write().remove(&inode).is_some();
        if was_alias { inode } else { self.resolve(inode) }
    }
}

impl Call<'_> {
    /// Chooses the `main_inode` of a database, unless that is done already. There must be only one, since each inode
    /// has its own page cache. If a file lies beneath the database, the choice is that file's inode, and otherwise the
    /// database's own. `preferred` is the version of the file through which the request has come, if any.
    pub async fn ensure_main_inode(
        &self,
        name: &DatabaseName,
        preferred: Option<FileInstance>,
    ) -> Result<()> {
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
        let inode_of_file = self.take_over_file_beneath(&database, preferred)?;

        // Setting the inode drops the kernel's cached pages of it. The kernel may need a FUSE worker for that, so the
        // call runs on another thread.
        let shared = Arc::clone(&self.context.shared);
        let set_inode =
            move || shared.inodes.set_main_inode(&database, inode_of_file, CachedPages::Outdated);
        self.tree.notifier.pool().run(set_inode).await
    }

    /// Binds one instance of the file beneath a database to that database, which also gets the instance's open handles.
    /// The instance is `preferred` if possible, and otherwise the newest. Returns its inode, or `None` without a file.
    fn take_over_file_beneath(
        &self,
        database: &KnownDatabase,
        preferred: Option<FileInstance>,
    ) -> Result<Option<INodeNo>> {
        let path = database.name.as_str().as_bytes();
        let Some(entry) = self.tree.entry_at(path)?.filter(Entry::is_file) else { return Ok(None) };
        // The tree chooses an instance that is not bound yet, and calls `bind` with it and its handles.
        let is_bound = |instance| self.is_bound_to_database(instance);
        let bind = |instance, handles: &BTreeMap<u64, bool>| self.bind(database, instance, handles);
        let instance = self.tree.open_files.pass_to_database(&entry, preferred, is_bound, bind)?;
        Ok(Some(kernel_inode_of(instance)))
    }

    /// Opens the `handles` of an instance in the database, and routes the instance's inode there. Each handle comes with
    /// whether it may write.
    fn bind(
        &self,
        database: &KnownDatabase,
        instance: FileInstance,
        handles: &BTreeMap<u64, bool>,
    ) -> Result<()> {
        for (handle, may_write) in handles {
            database
                .storage
                .open(FileKind::Database, Handle(*handle), Access::writing_if(*may_write))
                .map_err(|error| FileError::Errno(error.0))?;
        }
        self.shared.inodes.bindings.add(kernel_inode_of(instance), database.slot);
        Ok(())
    }

    /// Fails with ESTALE unless the request has come through the database's `main_inode`, which is chosen first if
    /// necessary. This precedes each open and lock, because until then the kernel may have outdated pages of the file.
    pub async fn require_main_inode(&self, database: &KnownDatabase) -> Result<()> {
        if database.main_inode.get().is_none() {
            self.ensure_main_inode(&database.name, None).await?;
        }
        if database.main_inode.get() == Some(&self.request.node) {
            Ok(())
        } else {
            errno(libc::ESTALE)
        }
    }
}
