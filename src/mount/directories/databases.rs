//! Makes a database behave like an ordinary file towards programs other than SQLite, such as `cp`, `rm` and `chmod`.
//!
//! Ordinary files are the *entries* of the *tree*, the replicated store of directories and files (`self.files`). A
//! database is replicated by its transactions, and stored outside the tree (`database.files`). The entry at a database's
//! path stays in the tree, hidden *beneath* the database, and has its permissions. A [`Part`] is one of a database's
//! files, and a *companion* is any but the main file: `-journal`, `-wal`, `-shm`, or the generated `-pos`.
//!
//! While SQLite uses a database on this node, only SQLite may change it. Otherwise the database acts as one complete
//! file, and a call that changes it, or creates a companion, first turns it into an ordinary file.
//!
//! Open handles survive the conversions in both directions, because the kernel keeps its inode. Each open version of an
//! ordinary file (a [`FileInstance`]) has one. When the file becomes a database, [`Call::bind`] makes that inode stand
//! for the database. [`Call::unbind`] is the reverse.
//!
//! The module `routing` calls [`Call::on_database`] for each request about a database that may involve the tree. Two
//! results have a special meaning:
//!
//! - [`Answer::PassToDatabase`]: nothing is in the way, and the normal handlers for databases answer the request.
//! - ESTALE: the inode stands for something else by now, also after a successful conversion. `routing` then sends the
//!   request to the new file, or the kernel looks the name up again.

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::call::{Answer, Call, Result, errno};
use super::content::is_about_xattrs;
use super::conversion::life_cycle_event;
use crate::nodes::inodes::{Inode, instance_of, node_of};
use crate::nodes::names::Part;
use crate::nodes::table::{CachedPages, KnownDatabase};
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_commit::IgnoredUsers;
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{
    self as files, CLOSE_TIMEOUT, FileError, FileId, FileInstance, NewAttributes, Opener,
};
use litefs_py_fuse::{Attributes, OpenFlags, Operation};

/// How often [`Call::wait_for_close`] looks whether a database is still open.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The argument of `turn_into_files` with which no empty companion files are created beside the converted file.
const NO_COMPANIONS: &[&str] = &[];

/// The ordinary file that a database has become, opened once for each handle of the database's main file.
pub struct ReopenedFile {
    pub instance: FileInstance,
    pub handles: Vec<Handle>,
}

/// Returns the path of one of a database's files from the root of the mount.
pub fn path_of(name: &DatabaseName, suffix: &str) -> Vec<u8> {
    format!("{name}{suffix}").into_bytes()
}

/// Whether the `-wal` and the `-shm` of a database are visible. They are while SQLite uses the database. In the root
/// directory they also stay afterwards, until a program removes them.
pub fn shows_wal(database: &KnownDatabase) -> bool {
    let (directory, _) = database.name.split();
    let is_in_root = directory.is_empty();
    database.files.is_used() || (is_in_root && !database.is_wal_removed.load(Ordering::Relaxed))
}

impl Call<'_> {
    fn find_database(&self, name: &DatabaseName) -> Result<Arc<KnownDatabase>> {
        self.shared.inodes.find(name).ok_or(FileError::Errno(libc::ESTALE))
    }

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
        self.files.database_entries.await_first_commit(name).await;
        let _binding_guard = self.context.binding.lock().await;
        if database.main_inode.get().is_some() {
            return Ok(());
        }

        // Opens the handles of the chosen instance in the database, and routes the instance's inode there.
        let take_over = |instance, handles: &BTreeMap<u64, bool>| {
            for (handle, may_write) in handles {
                database
                    .files
                    .open(FileKind::Database, Handle(*handle), Access::writing_if(*may_write))
                    .map_err(|error| FileError::Errno(error.0))?;
            }
            inodes.bindings.add(node_of(instance), database.slot);
            Ok(())
        };
        let file_beneath =
            self.files.entry_at(name.as_str().as_bytes())?.filter(files::Entry::is_file);
        let inode_of_file = match file_beneath {
            Some(entry) => {
                let is_taken = |instance| self.is_database(instance);
                let instance =
                    self.files.open_files.hand_over(&entry, preferred, is_taken, take_over)?;
                Some(node_of(instance))
            }
            None => None,
        };

        // Setting the inode drops the kernel's cached pages of it. The kernel may need a FUSE worker for that, so the
        // call runs on another thread.
        let shared = Arc::clone(&self.context.shared);
        let set_inode =
            move || shared.inodes.set_main_inode(&database, inode_of_file, CachedPages::Outdated);
        self.files.notifier.pool().run(set_inode).await
    }

    /// The reverse of [`Self::bind`]: the database becomes an ordinary file, with the same inode and handles. Returns
    /// ESTALE on success, and EBUSY if SQLite has the database open on any node.
    pub async fn unbind(&self, database: &KnownDatabase) -> Result<Answer> {
        // Handles that SQLite does not use, such as the caller's, do not prevent the conversion.
        self.files
            .to_file
            .turn_into_files(from_ref(&database.name), IgnoredUsers::PlainHandles, NO_COMPANIONS)
            .await?;
        let _binding_guard = self.context.binding.lock().await;
        let Some(entry) = self.files.entry_at(database.name.as_str().as_bytes())? else {
            return errno(libc::ESTALE);
        };
        let file = self.reopen_as_file(database, &entry)?;
        self.redirect_to_file(database, file).await
    }

    /// Opens `entry`, the file that a database has become, once for each handle of the database's main file.
    pub fn reopen_as_file(
        &self,
        database: &KnownDatabase,
        entry: &files::Entry,
    ) -> Result<ReopenedFile> {
        let instance = match instance_of(self.request.node) {
            // The database began as this file, and has used this instance's inode since.
            Some(instance) if instance.file == entry.id => instance,
            _ => self.files.open_files.instance_of(entry, |other| self.is_database(other))?,
        };
        let opener = Opener {
            pid: crate::process::of_thread(self.request.thread),
            may_map: true,
            rewrites: false,
        };
        let handles = database.files.handles_of(FileKind::Database);
        for handle in &handles {
            self.files.content.open(instance, handle.0, Access::Write, opener)?;
        }
        // When a supervised application starts on any node, the handles that are open in its directory are *fenced*:
        // they may never write again, so that a leftover process cannot damage the data. That has to hold for the file
        // too. All handles of an instance share one buffer of writes, so they can only be fenced together.
        if database.files.has_fenced_handle() {
            self.files.epochs.fence(instance)?;
        }
        Ok(ReopenedFile { instance, handles })
    }

    /// Sends all further requests for the database's inode to this file, and closes the handles in the database. Returns
    /// ESTALE on success.
    pub async fn redirect_to_file(
        &self,
        database: &KnownDatabase,
        file: ReopenedFile,
    ) -> Result<Answer> {
        let ReopenedFile { instance, handles } = file;
        // An inode that was the file's from the start only loses its binding. Any other becomes an alias of the file.
        let node = self.request.node;
        if node != node_of(instance) {
            self.context.aliases.write().insert(node, instance);
        }
        self.shared.inodes.bindings.remove(node, database.slot);
        let lock_owner = None;
        for handle in handles {
            let was_open = database.files.release(FileKind::Database, handle, lock_owner);
            // If the program has closed the handle meanwhile, its RELEASE went to the database, and none will come for
            // the file.
            if !was_open {
                self.files.content.release(instance, handle.0).await?;
            }
        }
        errno(libc::ESTALE)
    }

    /// Handles a request whose inode is not in the tree: a file of a database, or a generated file such as `.lag`.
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
                let database =
                    self.shared.inodes.by_slot(slot).ok_or(FileError::Errno(libc::ESTALE))?;
                self.on_part(&database, part).await
            }
            (_, Operation::SetLock(lock)) if lock.is_flock => errno(libc::ENOLCK),
            _ => Ok(Answer::PassToDatabase),
        }
    }

    /// Handles a request about one file of a database.
    async fn on_part(&self, database: &KnownDatabase, part: Part) -> Result<Answer> {
        let is_main_file = part == Part::Database;
        if is_main_file && matches!(self.request.operation, Operation::SetLock(_)) {
            self.bind_and_check_inode(database).await?;
        }
        // An `fcntl` lock, a write or a truncation may show that the program is not SQLite, and needs an ordinary file.
        if is_main_file && let Some(event) = life_cycle_event(&self.request.operation) {
            return self.follow_life_cycle(database, event).await;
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
            // What remains of SETATTR is the truncation of a companion. If the database is closed, that cannot be
            // SQLite's. After ESTALE the kernel looks the name up again (`do_sys_truncate`), and finds an ordinary file.
            Operation::SetAttributes(_) if part != Part::Position => {
                if !self.wait_for_close(database).await {
                    return Ok(Answer::PassToDatabase);
                }
                self.turn_into_file_with(database, part).await?;
                errno(libc::ESTALE)
            }
            _ => Ok(Answer::PassToDatabase),
        }
    }

    /// Returns the entry that has the extended attributes of this inode. Only the main file of a database has any.
    /// Setting one creates the entry if necessary, and reading does not.
    async fn id_for_xattrs(&self, inode: Option<Inode>) -> Result<Option<FileId>> {
        let Some(Inode::Part { slot, part: Part::Database }) = inode else { return Ok(None) };
        let database = self.shared.inodes.by_slot(slot).ok_or(FileError::Errno(libc::ESTALE))?;
        if matches!(self.request.operation, Operation::SetXattr { .. }) {
            return self.id_of_entry_beneath(&database).await.map(Some);
        }
        Ok(self.files.entry_at(database.name.as_str().as_bytes())?.map(|entry| entry.id))
    }

    /// Returns the id of the entry beneath the database, and creates that entry if there is none.
    async fn id_of_entry_beneath(&self, database: &KnownDatabase) -> Result<FileId> {
        match instance_of(self.request.node) {
            // The database uses the inode of the file that it began as.
            Some(instance) => Ok(instance.file),
            None if self.shared.inodes.is_current(database) => {
                self.files.database_entries.id_of(&database.name).await
            }
            // The database was deleted or replaced.
            None => errno(libc::ESTALE),
        }
    }

    /// Binds the database if necessary, and fails with ESTALE if the request came through another inode than the bound
    /// one. It precedes each open and lock, because until the binding the kernel may have outdated pages of the file.
    async fn bind_and_check_inode(&self, database: &KnownDatabase) -> Result<()> {
        if database.main_inode.get().is_none() {
            self.bind(&database.name, None).await?;
        }
        if database.main_inode.get() == Some(&self.request.node) {
            Ok(())
        } else {
            errno(libc::ESTALE)
        }
    }

    /// Returns whether no program on this node has the database open, and it was not deleted or replaced.
    ///
    /// The kernel reports a last close a moment after `close` has returned. So this waits up to [`CLOSE_TIMEOUT`] for
    /// open handles to go away. If SQLite uses one of them, it returns false at once.
    async fn wait_for_close(&self, database: &KnownDatabase) -> bool {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while database.files.is_open() {
            let is_used_by_sqlite = database.files.is_used();
            if is_used_by_sqlite || Instant::now() >= deadline {
                return false;
            }
            self.files.sleep(POLL_INTERVAL).await;
        }
        self.shared.inodes.is_current(database)
    }

    /// Prepares the OPEN of the main file. With `O_TRUNC`, the database becomes an ordinary file.
    async fn open_database(&self, database: &KnownDatabase, flags: OpenFlags) -> Result<Answer> {
        self.bind_and_check_inode(database).await?;
        if flags.truncates() && self.shared.inodes.is_current(database) {
            return self.unbind(database).await;
        }
        database.is_wal_removed.store(false, Ordering::Relaxed);
        Ok(Answer::PassToDatabase)
    }

    /// Prepares the OPEN of a companion. If the program means to overwrite it, a closed database becomes an ordinary
    /// file first.
    async fn open_companion(
        &self,
        database: &KnownDatabase,
        part: Part,
        flags: OpenFlags,
    ) -> Result<Answer> {
        // `O_RDWR` does not count as overwriting, because such a program may only want the file's locks.
        let is_write_only = flags.writes() && !flags.reads_and_writes();
        let overwrites = flags.truncates() || is_write_only;
        if overwrites && part != Part::Position && self.wait_for_close(database).await {
            self.turn_into_file_with(database, part).await?;
            return self.retry_open();
        }
        if flags.truncates() {
            let why = "only SQLite writes the files beside a database that is open; close the database first";
            return Err(FileError::refused(libc::EPERM, why));
        }
        Ok(Answer::PassToDatabase)
    }

    /// Turns the database into an ordinary file, and this companion into an empty ordinary file.
    async fn turn_into_file_with(&self, database: &KnownDatabase, part: Part) -> Result<()> {
        let companions: &[&str] = match part {
            Part::Journal => &["-journal"],
            Part::Wal => &["-wal"],
            Part::Shm => &["-shm"],
            Part::Database | Part::Position => NO_COMPANIONS,
        };
        self.files
            .to_file
            .turn_into_files(from_ref(&database.name), IgnoredUsers::Nobody, companions)
            .await
    }

    /// Prepares the creation of a companion file. Turns the database into an ordinary file if it is closed, and returns
    /// whether it did.
    pub async fn turn_into_file_if_closed(&self, name: &DatabaseName) -> Result<bool> {
        let is_closed = self.wait_for_close(&*self.find_database(name)?).await;
        if is_closed {
            self.files
                .to_file
                .turn_into_files(from_ref(name), IgnoredUsers::Nobody, NO_COMPANIONS)
                .await?;
        }
        Ok(is_closed)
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
        if part == Part::Database && changes_anything && self.shared.inodes.is_current(database) {
            self.files.attributes.set_database_attributes(database.name.clone(), new).await?;
        }
        let attributes = self.shared.ownership.part_attributes(database, part, &self.shared.inodes);
        attributes.map(Answer::Attributes).map_err(|error| FileError::Errno(error.code()))
    }

    /// Deletes a database.
    ///
    /// `mv` to another file system copies the database and then deletes it, which would lose any commit that the copy
    /// lacks. So if the calling process has just read the database without SQLite (`database.copies`), the deletion is
    /// refused while the database is in use on any node, or if that copy may be incomplete.
    pub async fn delete(&self, name: &DatabaseName) -> Result<()> {
        if let Some(database) = self.shared.inodes.find(name)
            && let Some(copy) = database.copies.take(process::of_thread(self.request.thread))
        {
            self.files.to_file.check_unused(name, IgnoredUsers::Nobody).await?;
            self.files.to_file.catch_up_with(name).await;
            if copy.is_incomplete(&*database.files) {
                return Err(FileError::refused(
                    libc::EBUSY,
                    "the copy may lack the database's last transactions; try again",
                ));
            }
        }
        self.files.to_file.delete_database(name).await
    }

    /// Answers the lookup of a companion. A `-wal` or `-shm` is found only if [`shows_wal`] says so. The exception is
    /// the daemon's own thread that opens the `-shm` through the mount, in order to share it with the applications.
    pub fn find_companion(&self, name: &DatabaseName, suffix: &str) -> Result<Answer> {
        let is_wal_or_shm = [Part::Wal.suffix(), Part::Shm.suffix()].contains(&suffix);
        let is_hidden = |database: Arc<KnownDatabase>| {
            !database.shm.is_opener(self.request.thread) && !shows_wal(&database)
        };
        if is_wal_or_shm && self.shared.inodes.find(name).is_none_or(is_hidden) {
            return errno(libc::ENOENT);
        }
        Ok(Answer::PassToDatabaseAt(path_of(name, suffix)))
    }

    /// Handles the unlink of a companion. Only SQLite's own unlinks remove anything, but the others succeed too, because
    /// `rm -r` may get to a companion before the main file.
    pub async fn unlink_companion(&self, name: &DatabaseName, suffix: &str) -> Result<Answer> {
        let database = self.find_database(name)?;
        // SQLite commits a transaction by removing the journal.
        if suffix == Part::Journal.suffix() {
            return Ok(Answer::PassToDatabaseAt(path_of(name, suffix)));
        }
        let is_closed = self.wait_for_close(&database).await;
        if !is_closed {
            // If the caller uses the database exclusively, this is SQLite ending its WAL, which has to take effect.
            // Otherwise the file stays until the main file is removed.
            let is_from_sqlite =
                database.files.is_used_exclusively_by(process::of_thread(self.request.thread));
            return Ok(if is_from_sqlite {
                Answer::PassToDatabaseAt(path_of(name, suffix))
            } else {
                Answer::Done
            });
        }
        // The main file of a closed database reads as if the WAL were checkpointed, so hiding `-wal` and `-shm` is
        // enough.
        if suffix != Part::Position.suffix() {
            database.is_wal_removed.store(true, Ordering::Relaxed);
        }
        Ok(Answer::Done)
    }
}
