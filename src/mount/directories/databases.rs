//! Makes a database behave like an ordinary file towards programs other than SQLite, such as `cp`, `rm` and `chmod`.
//!
//! A file on the mount begins as an *entry* of the *tree*, the replicated store of directories and ordinary files. When
//! SQLite locks it, it becomes a database, which is stored outside the tree. Its entry stays, hidden *beneath* the
//! database, and keeps the permissions, the extended attributes and the `flock` locks.
//!
//! A [`Call`] is one FUSE `request`, with the `tree` and the mount's `shared` state. [`Call::on_database`] gets each
//! request about a database that may involve the tree, and ends in one of three ways:
//!
//! - It answers from the entry beneath, as for `chmod`.
//! - It turns the database into an ordinary file, as for `open` with `O_TRUNC`, and [`reroute`]s the request to that.
//! - It returns [`Answer::PassToDatabase`], and the handlers that serve SQLite answer the request.
//!
//! [`Call::delete_database`] is separate, and guards the removal of a database against an incomplete `mv`.
//!
//! # Two inode numbers
//!
//! A database's file has a number of its own, an [`Inode::Part`]. But if the database began as an ordinary file, the
//! kernel goes on using that file's number. The router translates that one before it calls `on_database`. So `inode`
//! is always the database's own number, while `self.request.node` is whichever the kernel has sent.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::call::{Answer, Call, Result, errno};
use super::conversion::life_cycle_event;
use super::retries::reroute;
use super::xattrs::is_about_xattrs;
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::{Inode, instance_of};
use crate::nodes::names::Part;
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_commit::IgnoredPrograms;
use litefs_py_files::{FileError, FileId, NewAttributes};
use litefs_py_fuse::{Attributes, OpenFlags, Operation};

impl Call<'_> {
    /// Handles a request about a file of a database, or about a generated file such as `.lag` (`Inode::Special`).
    /// `inode` is `None` for a number that the mount never assigns.
    pub async fn on_database(&self, inode: Option<Inode>) -> Result<Answer> {
        if is_about_xattrs(&self.request.operation) {
            return self.on_xattrs(self.id_for_xattrs(inode).await?).await;
        }
        // The order of the arms matters: a RELEASE is treated alike for all inodes.
        match (inode, &self.request.operation) {
            (_, Operation::Release { handle, .. }) => {
                // This ends a `flock`. An error is ignored, because the kernel ignores the answer, and the database has
                // to learn of the close in any case.
                let _ = self.unlock_handle(*handle).await;
                Ok(Answer::PassToDatabase)
            }
            // `chown -R` also reaches the generated files. It succeeds, but they keep the permissions from the settings.
            (Some(Inode::Special(which)), Operation::SetAttributes(wanted))
                if wanted.size.is_none() =>
            {
                let attributes =
                    self.shared.ownership.special_attributes(which, &self.shared.inodes);
                attributes.map(Answer::Attributes).map_err(|error| FileError::Errno(error.code()))
            }
            (Some(Inode::Part { slot, part }), _) => {
                // `inodes` is the table of the databases that the kernel knows, and `slot` is a number in it.
                let database =
                    self.shared.inodes.by_slot(slot).ok_or(FileError::Errno(libc::ESTALE))?;
                self.on_part(&database, part).await
            }
            (_, Operation::SetLock(lock)) if lock.is_flock => errno(libc::ENOLCK),
            _ => Ok(Answer::PassToDatabase),
        }
    }

    /// Handles a request about one [`Part`] of a database: the main file, or a *companion* such as `-wal` or the
    /// generated `-pos` ([`Part::Position`]).
    async fn on_part(&self, database: &KnownDatabase, part: Part) -> Result<Answer> {
        let is_main_file = part == Part::Main;
        if is_main_file && matches!(self.request.operation, Operation::SetLock(_)) {
            // Each inode has its own page cache, so the kernel must use only one of the two numbers: the ordinary
            // file's if one lies beneath the database, and otherwise the database's own. A program reads only after an
            // open or a lock, so those fail with ESTALE through the other number. After such an open, the kernel looks
            // the name up again, and gets the right number.
            self.require_main_inode(database).await?;
        }
        // These requests may show that the program is not SQLite, and needs an ordinary file: each write, truncation
        // and `fallocate`, and each `fcntl` lock except unlocks and read locks outside SQLite's bytes. On the main
        // file, none of them reaches the `match` below.
        if is_main_file && let Some(event) = life_cycle_event(&self.request.operation) {
            return self.convert_if_needed(database, event).await;
        }
        match &self.request.operation {
            // A `flock` is taken on the entry beneath the database, like that of an ordinary file.
            Operation::SetLock(lock) if lock.is_flock && is_main_file => {
                self.set_lock(self.id_of_entry_beneath(database).await?, lock).await
            }
            Operation::SetLock(lock) if lock.is_flock => errno(libc::ENOLCK),
            Operation::Open { flags } if is_main_file => self.open_database(database, *flags).await,
            Operation::Open { flags } => self.open_companion(database, part, *flags).await,
            Operation::SetAttributes(wanted) if wanted.size.is_none() => {
                self.set_permissions(database, part, wanted).await
            }
            // What remains of SETATTR is the truncation of a companion.
            Operation::SetAttributes(_) if part != Part::Position => {
                self.truncate_companion(database, part).await
            }
            _ => Ok(Answer::PassToDatabase),
        }
    }

    /// Prepares the OPEN of the main file. With `O_TRUNC`, the database becomes an ordinary file.
    async fn open_database(&self, database: &KnownDatabase, flags: OpenFlags) -> Result<Answer> {
        self.require_main_inode(database).await?;
        // A database is *current* until it is deleted, or replaced by a restore.
        if flags.truncates() && self.shared.inodes.is_current(database) {
            self.convert_keeping_handles(database).await?;
            return reroute();
        }
        // Removing the `-wal` of a closed database only hides it, and that ends when the database is opened.
        database.is_wal_removed.store(false, Ordering::Relaxed);
        Ok(Answer::PassToDatabase)
    }

    /// Returns the entry that has the extended attributes of this inode. Only the main file of a database has any.
    /// Setting one creates the entry if necessary, and reading does not.
    async fn id_for_xattrs(&self, inode: Option<Inode>) -> Result<Option<FileId>> {
        let Some(Inode::Part { slot, part: Part::Main }) = inode else { return Ok(None) };
        let database = self.shared.inodes.by_slot(slot).ok_or(FileError::Errno(libc::ESTALE))?;
        if matches!(self.request.operation, Operation::SetXattr { .. }) {
            return self.id_of_entry_beneath(&database).await.map(Some);
        }
        Ok(self.tree.entry_at(database.name.as_str().as_bytes())?.map(|entry| entry.id))
    }

    /// Returns the id of the entry beneath the database, and creates that entry if there is none.
    async fn id_of_entry_beneath(&self, database: &KnownDatabase) -> Result<FileId> {
        match instance_of(self.request.node) {
            // The kernel has sent the number of the ordinary file that the database began as. That number encodes the
            // id of the file's entry, which `instance_of` has extracted.
            Some(instance) => Ok(instance.file),
            None if self.shared.inodes.is_current(database) => {
                self.tree.database_entries.id_of(&database.name).await
            }
            // The database was deleted or replaced.
            None => errno(libc::ESTALE),
        }
    }

    /// Handles chmod, chown and utimes. Only those of the main file take effect. The companions always have the main
    /// file's permissions, which is what SQLite asks for.
    async fn set_permissions(
        &self,
        database: &KnownDatabase,
        part: Part,
        wanted: &Attributes,
    ) -> Result<Answer> {
        let Attributes { mode, owner: uid, group: gid, mtime_ns, .. } = *wanted;
        let new = NewAttributes { mode, uid, gid, mtime_ns };
        let changes_anything = new != NewAttributes::default();
        if part == Part::Main && changes_anything && self.shared.inodes.is_current(database) {
            self.tree.attributes.set_database_attributes(database.name.clone(), new).await?;
        }
        let attributes = self.shared.ownership.part_attributes(database, part, &self.shared.inodes);
        attributes.map(Answer::Attributes).map_err(|error| FileError::Errno(error.code()))
    }

    /// Deletes a database.
    ///
    /// `mv` to another file system copies the database and then deletes it, which would lose any commit that the copy
    /// lacks. So if the calling process has just read the database without SQLite (`database.copies`), the deletion is
    /// refused while the database is in use on any node, or if that copy may be incomplete.
    pub async fn delete_database(&self, name: &DatabaseName) -> Result<()> {
        // `to_file` is the service that ends a database, either by making it an ordinary file or by deleting it.
        if let Some(database) = self.shared.inodes.find(name)
            && let Some(copy) = database.copies.take(process::of_thread(self.request.thread))
        {
            // Any program that uses the database counts, even the caller. Then apply the other nodes' last commits, so
            // that the copy is compared with the newest state.
            self.tree.to_file.check_unused(name, IgnoredPrograms::Nobody).await?;
            self.tree.to_file.catch_up_with(name).await;
            if copy.is_incomplete(&*database.storage) {
                return Err(FileError::refused(
                    libc::EBUSY,
                    "the copy may lack the database's last transactions; try again",
                ));
            }
        }
        self.tree.to_file.delete_database(name).await
    }

    pub fn find_database(&self, name: &DatabaseName) -> Result<Arc<KnownDatabase>> {
        self.shared.inodes.find(name).ok_or(FileError::Errno(libc::ESTALE))
    }
}
