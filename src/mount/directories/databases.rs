//! Makes a database behave like a file among the ordinary files (the promise database-is-a-file).
//!
//! Ordinary files are the *entries* of the *tree* (`self.files`), whereas a database is replicated by its transactions
//! and stored elsewhere (`known.files`). The entry at a database's path stays *beneath* it, and has its permissions. An
//! [`Instance`] is one open version of an entry. A [`Part`] is one of a database's files, and a *companion* is any but the
//! main file: `-journal`, `-wal`, `-shm`, or the generated `-pos`.
//!
//! While SQLite uses a database on this node, only SQLite changes it. Otherwise it acts as one complete file, and a call
//! that changes it, or puts a file beside it, turns it into an ordinary file first.
//!
//! Open handles survive both conversions, because the kernel's inode stays the same. [`Call::bind`] *binds* a new database
//! to the inode of its file, and [`Call::unbind`] leads the database's inode to the file again. The module `routing` calls
//! [`Call::on_database`] for the requests about a database that may involve the tree. The result [`Answer::Database`]
//! passes a request on to the normal handlers for databases.

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::call::{Answer, Call, Result, errno};
use super::content::is_about_xattrs;
use super::conversion::call_of;
use crate::nodes::inodes::{Inode, instance_of, node_of};
use crate::nodes::names::Part;
use crate::nodes::table::{CachedPages, KnownDatabase};
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_commit::Except;
use litefs_py_commit::file_api::{Access, FileKind, Handle};
use litefs_py_files::{
    self as files, CLOSE_TIMEOUT, FileError, FileId, Instance, NewAttributes, Opener,
};
use litefs_py_fuse::{Attributes, OpenFlags, Operation};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The ordinary file that a database has become, opened once for each handle of the database's main file.
pub struct ReopenedFile {
    pub instance: Instance,
    pub handles: Vec<Handle>,
}

/// Returns the path of one of a database's files from the root of the mount.
pub fn path_of(name: &DatabaseName, suffix: &str) -> Vec<u8> {
    format!("{name}{suffix}").into_bytes()
}

/// Whether the `-wal` and the `-shm` of a database are visible. They are while SQLite uses the database. In the root
/// directory they also stay afterwards, until a program removes them.
pub fn shows_wal(known: &KnownDatabase) -> bool {
    known.files.is_used()
        || (known.name.split().0.is_empty() && !known.is_wal_removed.load(Ordering::Relaxed))
}

impl Call<'_> {
    fn known(&self, name: &DatabaseName) -> Result<Arc<KnownDatabase>> {
        self.shared.inodes.find(name).ok_or(FileError::Errno(libc::ESTALE))
    }

    /// Decides once which inode the kernel has for a database's main file. There must be only one, since each inode has
    /// its own page cache. If there is a file beneath the database, the database takes over the inode and the handles of
    /// one of its instances, which is `preferred` if that is given.
    pub async fn bind(&self, name: &DatabaseName, preferred: Option<Instance>) -> Result<()> {
        let inodes = &self.shared.inodes;
        let known = self.known(name)?;
        if known.main.get().is_some() {
            return Ok(());
        }
        self.files.database_entries.await_first_commit(name).await;
        let _binding_guard = self.context.binding.lock().await;
        if known.main.get().is_some() {
            return Ok(());
        }
        let take_handles_of = |instance, handles: &BTreeMap<u64, bool>| {
            for (handle, writes) in handles {
                known
                    .files
                    .open(FileKind::Database, Handle(*handle), Access::writing_if(*writes))
                    .map_err(|error| FileError::Errno(error.0))?;
            }
            inodes.bindings.add(node_of(instance), known.slot);
            Ok(())
        };
        let entry = self.files.entry_at(name.as_str().as_bytes())?.filter(files::Entry::is_file);
        let instance = entry.map(|entry| {
            self.files.open_files.hand_over(
                &entry,
                preferred,
                |other| self.is_database(other),
                take_handles_of,
            )
        });
        let shared = Arc::clone(&self.context.shared);
        // This invalidates the kernel's cache, which a FUSE worker must not do, so it runs on another thread.
        let node = instance.transpose()?.map(node_of);
        self.files
            .notifier
            .pool()
            .run(move || shared.inodes.set_main(&known, node, CachedPages::Outdated))
            .await
    }

    /// The reverse of [`Self::bind`]: the database becomes an ordinary file, with the same inode and handles. Even on
    /// success it returns ESTALE, so that the request is routed again, to the file.
    pub async fn unbind(&self, known: &KnownDatabase) -> Result<Answer> {
        self.files
            .to_file
            .turn_into_files(from_ref(&known.name), Except::PlainHandles, &[])
            .await?;
        let _binding_guard = self.context.binding.lock().await;
        let Some(entry) = self.files.entry_at(known.name.as_str().as_bytes())? else {
            return errno(libc::ESTALE);
        };
        self.route_to(known, self.open_beneath(known, &entry)?).await
    }

    /// Opens the file that a database has become, for each handle of the database.
    pub fn open_beneath(
        &self,
        known: &KnownDatabase,
        entry: &files::Entry,
    ) -> Result<ReopenedFile> {
        let own = instance_of(self.request.node).filter(|instance| instance.file == entry.id);
        let instance = own.map_or_else(
            || self.files.open_files.instance_of(entry, |other| self.is_database(other)),
            Ok,
        )?;
        let opener = Opener {
            pid: crate::process::of_thread(self.request.thread),
            may_map: true,
            rewrites: false,
        };
        let handles = known.files.handles_of(FileKind::Database);
        handles.iter().try_for_each(|handle| {
            self.files.content.open(instance, handle.0, Access::Write, opener)
        })?;
        // A handle is *fenced* if it was open before the application that owns the directory was last started anywhere.
        // It must not write again, not even to the file. The handles of a file share one buffer of unreplicated writes,
        // so they are fenced together.
        if known.files.has_fenced_handle() {
            self.files.epochs.fence(instance)?;
        }
        Ok(ReopenedFile { instance, handles })
    }

    /// Sends all further requests for the database's inode to this file, and closes the handles in the database. Even on
    /// success it returns ESTALE, like [`Self::unbind`].
    pub async fn route_to(&self, known: &KnownDatabase, file: ReopenedFile) -> Result<Answer> {
        let ReopenedFile { instance, handles } = file;
        let node = self.request.node;
        if node != node_of(instance) {
            self.context.aliases.write().insert(node, instance);
        }
        self.shared.inodes.bindings.remove(node, known.slot);
        for handle in handles {
            // If the program has closed the handle meanwhile, nobody else would close it in the file.
            if !known.files.release(FileKind::Database, handle, None) {
                self.files.content.release(instance, handle.0).await?;
            }
        }
        errno(libc::ESTALE)
    }

    /// Handles a request whose inode is not in the tree: a file of a database, or a generated file such as `.lag`.
    pub async fn on_database(&self, inode: Option<Inode>) -> Result<Answer> {
        if is_about_xattrs(&self.request.operation) {
            return self.on_xattrs(self.id_for_xattrs(inode).await?).await;
        }
        let (known, part) = match (inode, &self.request.operation) {
            (_, Operation::Release { handle, .. }) => {
                // The kernel ignores the answer, and the database has to learn of the close in any case.
                let _ = self.unlock_handle(*handle).await;
                return Ok(Answer::Database);
            }
            // `chown -R` also reaches these files. They keep the permissions from the settings.
            (Some(Inode::Special(which)), Operation::SetAttributes(wanted))
                if wanted.size.is_none() =>
            {
                let attributes = self.shared.ownership.special(which, &self.shared.inodes);
                return attributes
                    .map(Answer::Attributes)
                    .map_err(|error| FileError::Errno(error.code()));
            }
            (Some(Inode::Part { slot, part }), _) => {
                (self.shared.inodes.by_slot(slot).ok_or(FileError::Errno(libc::ESTALE))?, part)
            }
            (_, Operation::SetLock(asked)) if asked.is_flock => return errno(libc::ENOLCK),
            _ => return Ok(Answer::Database),
        };
        if part == Part::Database && matches!(self.request.operation, Operation::SetLock(_)) {
            self.check_bound(&known).await?;
        }
        // A lock or a write by another program than SQLite may turn the database into an ordinary file.
        if part == Part::Database
            && let Some(call) = call_of(&self.request.operation)
        {
            return self.follow_life_cycle(&known, call).await;
        }
        match &self.request.operation {
            Operation::SetLock(asked) if asked.is_flock && part == Part::Database => {
                self.set_lock(self.lock_id(&known).await?, asked).await
            }
            Operation::SetLock(asked) if asked.is_flock => errno(libc::ENOLCK),
            Operation::Open { flags } if part == Part::Database => {
                self.open_database(&known, *flags).await
            }
            Operation::Open { flags } => self.open_companion(&known, part, *flags).await,
            Operation::SetAttributes(wanted) if wanted.size.is_none() => {
                self.set_permissions(&known, part, wanted).await
            }
            // This is truncate(2) of a companion file. After ESTALE the kernel looks the name up again
            // (`do_sys_truncate`).
            Operation::SetAttributes(_)
                if part.file().is_some() && self.is_closed(&known).await =>
            {
                self.turn_into_file_with(&known, part).await.and(errno(libc::ESTALE))
            }
            _ => Ok(Answer::Database),
        }
    }

    /// Returns the entry that has the extended attributes of this inode. Only the main file of a database has any.
    /// Setting one creates the entry if necessary, and reading does not.
    async fn id_for_xattrs(&self, inode: Option<Inode>) -> Result<Option<FileId>> {
        let Some(Inode::Part { slot, part: Part::Database }) = inode else { return Ok(None) };
        let known = self.shared.inodes.by_slot(slot).ok_or(FileError::Errno(libc::ESTALE))?;
        if matches!(self.request.operation, Operation::SetXattr { .. }) {
            return self.lock_id(&known).await.map(Some);
        }
        Ok(self.files.entry_at(known.name.as_str().as_bytes())?.map(|entry| entry.id))
    }

    /// Returns the id of the entry beneath the database, by which all nodes `flock` it.
    async fn lock_id(&self, known: &KnownDatabase) -> Result<FileId> {
        match instance_of(self.request.node) {
            Some(instance) => Ok(instance.file),
            None if self.shared.inodes.is_current(known) => {
                self.files.database_entries.id_of(&known.name).await
            }
            None => errno(libc::ESTALE),
        }
    }

    /// Binds the database if necessary, and fails with ESTALE if the request came through another inode than the bound
    /// one. No program may open or lock the database before the kernel has dropped its outdated pages of the file.
    async fn check_bound(&self, known: &KnownDatabase) -> Result<()> {
        if known.main.get().is_none() {
            self.bind(&known.name, None).await?;
        }
        if known.main.get() == Some(&self.request.node) { Ok(()) } else { errno(libc::ESTALE) }
    }

    /// Whether the database still has its name, and no program on this node has it open. The kernel reports a last close
    /// a moment late, so this waits briefly for handles that SQLite does not use.
    async fn is_closed(&self, known: &KnownDatabase) -> bool {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while known.files.is_open() {
            if known.files.is_used() || Instant::now() >= deadline {
                return false;
            }
            self.files.sleep(POLL_INTERVAL).await;
        }
        self.shared.inodes.is_current(known)
    }

    /// Prepares the OPEN of the main file. With `O_TRUNC`, the database becomes an ordinary file.
    async fn open_database(&self, known: &KnownDatabase, flags: OpenFlags) -> Result<Answer> {
        self.check_bound(known).await?;
        if flags.truncates() && self.shared.inodes.is_current(known) {
            return self.unbind(known).await;
        }
        known.is_wal_removed.store(false, Ordering::Relaxed);
        Ok(Answer::Database)
    }

    /// Prepares the OPEN of a companion. If the program means to overwrite it, a closed database becomes an ordinary
    /// file first.
    async fn open_companion(
        &self,
        known: &KnownDatabase,
        part: Part,
        flags: OpenFlags,
    ) -> Result<Answer> {
        // `O_RDWR` does not count as a change, because such a program may only want the file's locks.
        let changes = flags.truncates() || (flags.writes() && !flags.reads_and_writes());
        if changes && part.file().is_some() && self.is_closed(known).await {
            self.turn_into_file_with(known, part).await?;
            return self.retry_open();
        }
        if flags.truncates() {
            let why = "only SQLite writes the files beside a database that is open; close the database first";
            return Err(FileError::refused(libc::EPERM, why));
        }
        Ok(Answer::Database)
    }

    /// Turns the database into an ordinary file, and this companion into an empty ordinary file.
    async fn turn_into_file_with(&self, known: &KnownDatabase, part: Part) -> Result<()> {
        let companions: &[&str] = match part {
            Part::Journal => &["-journal"],
            Part::Wal => &["-wal"],
            Part::Shm => &["-shm"],
            Part::Database | Part::Position => &[],
        };
        self.files.to_file.turn_into_files(from_ref(&known.name), Except::Nobody, companions).await
    }

    /// Prepares the creation of a companion file. Turns the database into an ordinary file if it is closed, and returns
    /// whether it did.
    pub async fn turn_into_file_if_closed(&self, name: &DatabaseName) -> Result<bool> {
        let is_closed = self.is_closed(&*self.known(name)?).await;
        if is_closed {
            self.files.to_file.turn_into_files(from_ref(name), Except::Nobody, &[]).await?;
        }
        Ok(is_closed)
    }

    /// Handles chmod, chown and utimes. Only those of the main file take effect. The companions always have its
    /// permissions, which is what SQLite asks for.
    async fn set_permissions(
        &self,
        known: &KnownDatabase,
        part: Part,
        wanted: &Attributes,
    ) -> Result<Answer> {
        let Attributes { mode, owner: uid, group: gid, mtime_ns, .. } = *wanted;
        let new = NewAttributes { mode, uid, gid, mtime_ns };
        if part == Part::Database
            && new != NewAttributes::default()
            && self.shared.inodes.is_current(known)
        {
            self.files.attributes.set_database_attributes(known.name.clone(), new).await?;
        }
        let attributes = self.shared.ownership.part(known, part, &self.shared.inodes);
        attributes.map(Answer::Attributes).map_err(|error| FileError::Errno(error.code()))
    }

    /// Deletes a database. A process that has just read it without SQLite is probably moving it out of the mount. Its
    /// removal is refused if the database is in use, or if its copy may lack a commit.
    pub async fn delete(&self, name: &DatabaseName) -> Result<()> {
        if let Some(known) = self.shared.inodes.find(name)
            && let Some(copy) = known.copies.take(process::of_thread(self.request.thread))
        {
            self.files.to_file.check_unused(name, Except::Nobody).await?;
            self.files.to_file.catch_up_with(name).await;
            if copy.is_incomplete(&*known.files) {
                return Err(FileError::refused(
                    libc::EBUSY,
                    "the copy may lack the database's last transactions; try again",
                ));
            }
        }
        self.files.to_file.delete_database(name).await
    }

    /// Answers the lookup of a companion. A hidden `-wal` or `-shm` is found only by the daemon's own thread that opens
    /// the shm.
    pub fn find_companion(&self, name: &DatabaseName, suffix: &str) -> Result<Answer> {
        let is_of_wal = [Part::Wal.suffix(), Part::Shm.suffix()].contains(&suffix);
        let is_hidden = |known: Arc<KnownDatabase>| {
            !known.shm.is_opener(self.request.thread) && !shows_wal(&known)
        };
        if is_of_wal && self.shared.inodes.find(name).is_none_or(is_hidden) {
            return errno(libc::ENOENT);
        }
        Ok(Answer::DatabaseAt(path_of(name, suffix)))
    }

    /// Handles the unlink of a companion.
    ///
    /// The WAL of a closed database has nothing that its main file would not show, so removing it only hides it. The WAL
    /// of an open database stays until the main file is removed. The call succeeds nevertheless, because `rm -r` gets to
    /// the WAL first.
    pub async fn unlink_companion(&self, name: &DatabaseName, suffix: &str) -> Result<Answer> {
        let known = self.known(name)?;
        if suffix == Part::Journal.suffix() {
            return Ok(Answer::DatabaseAt(path_of(name, suffix)));
        }
        if !self.is_closed(&known).await {
            // If the caller uses the database exclusively, this is SQLite ending its WAL, which has to take effect.
            let is_passed_on =
                known.files.is_used_exclusively_by(process::of_thread(self.request.thread));
            return Ok(if is_passed_on {
                Answer::DatabaseAt(path_of(name, suffix))
            } else {
                Answer::Done
            });
        }
        if suffix != Part::Position.suffix() {
            known.is_wal_removed.store(true, Ordering::Relaxed);
        }
        Ok(Answer::Done)
    }
}
