//! Answers the requests about the names in a directory: lookup, mkdir, symlink, link, unlink, rmdir and rename.
//! [`super::create`] has CREATE.
//!
//! A [`Call`] is one FUSE request (`self.request`) with the state that its handler needs. The module `routing` calls
//! [`Call::lookup`] for LOOKUP and [`Call::change_name`] for the others, and sends the resulting [`Answer`].
//!
//! `self.tree` is the *tree*, the replicated store of directories and ordinary files. Searching it for a name gives one
//! of the cases of [`Found`]:
//!
//! - An `Entry` is a file or directory of the tree. A [`FileInstance`] is the kernel's inode for one version of it.
//! - A `Database`, such as `app.db`, is a replicated SQLite database, which is stored outside the tree.
//! - A `Companion` is a database's name with `-journal`, `-wal`, `-shm` or `-pos`, whether that file exists or not.
//! - `Nothing` means that the name is free.
//!
//! Databases and companions have handlers of their own, to which [`Answer::PassToDatabase`] passes a request on.
//!
//! Three things set these handlers apart from those of a local file system:
//!
//! - Other nodes change the same directories. Before a change returns to its program, its node *announces* it to the
//!   others. A lookup waits until this node has applied the announced changes of its name, so it never finds the old
//!   state after the change has returned.
//! - If a program creates a companion beside a closed database, that program is not SQLite. It may be copying a WAL
//!   there. So the database first becomes an ordinary file (`turn_into_file_if_closed`).
//! - After a restart of the daemon, the kernel *resends* the unanswered requests, which may already have had their
//!   effect. `self.request_id()` identifies a request, so that the tree makes its change only once.
//!
//! There are two ways to search. `names.find` searches this node's tree as it is. `names.find_for_kernel` is for an
//! answer that the kernel may cache. It first waits until the tree shows any deletion of a database at that path,
//! because the name would otherwise appear as an empty file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::RenameFlags;

use super::call::{Answer, Call, Result, directory_of, errno};
use super::companions::path_of;
use crate::nodes::inodes::instance_of;
use crate::nodes::names::Special;
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_files::{
    CacheTimes, EntryRequest, ExpectedKind, FileError, FileId, FileInstance, Found, Links,
    NewEntry, Permissions, ROOT, RenameMode, Subject,
};
use litefs_py_fuse::{FileAttr, FileType, INodeNo, Operation};

/// Whether the name is that of the internal database that stores the tree, or of a generated file such as `.lag`.
fn is_reserved(directory: FileId, name: &OsStr) -> bool {
    directory == ROOT
        && (name == DatabaseName::TREE || Special::ALL.iter().any(|special| name == special.name()))
}

fn check_not_reserved(directory: FileId, name: &OsStr) -> Result<()> {
    if is_reserved(directory, name) {
        return Err(FileError::refused(
            libc::EPERM,
            "this name in the root directory is reserved for the mount's own use",
        ));
    }
    Ok(())
}

impl Call<'_> {
    /// Answers LOOKUP.
    pub async fn lookup(&self, directory: FileId, name: &OsStr) -> Result<Answer> {
        if is_reserved(directory, name) {
            // The handlers for databases also serve the generated files.
            return Ok(Answer::PassToDatabase);
        }
        self.tree.await_announced(Subject::Name(directory, name.as_bytes())).await;
        // `revision` identifies the state of the tree that was searched. The time for which the kernel may cache the
        // result depends on whether that is still current.
        let (mut found, mut revision) =
            self.tree.names.find_for_kernel(directory, name.as_bytes()).await?;
        // A change of a file with hard links is announced under only one of its names, so wait for the file itself.
        if let Found::Entry(entry) = &found
            && entry.extra_names > 0
        {
            self.tree.await_announced(Subject::Entry(entry.id)).await;
            (found, revision) = self.tree.names.find_for_kernel(directory, name.as_bytes()).await?;
        }
        match found {
            // A database must have only one inode, because each inode has its own page cache. So that inode is chosen
            // before the handlers for databases answer.
            Found::Database(name) => self
                .ensure_main_inode(&name, None)
                .await
                .map(|()| Answer::PassToDatabaseAt(path_of(&name, ""))),
            Found::Companion(name, suffix) => self.find_companion(&name, suffix),
            Found::Entry(entry) => {
                let (attributes, times) =
                    self.attributes_to_cache(entry, revision, EntryRequest::Lookup)?;
                Ok(Answer::Entry(attributes, times))
            }
            Found::Nothing => {
                match self.tree.cache.absence_time(directory, name.as_bytes(), revision) {
                    Some(time) => Ok(Answer::Absent(time)),
                    None => errno(libc::ENOENT),
                }
            }
        }
    }

    /// Handles any request that adds, removes or renames a name in `directory`.
    pub async fn change_name(&self, directory: FileId) -> Result<Answer> {
        match self.request.operation {
            Operation::Make { name, mode, target } => {
                if let Found::Companion(database, _) =
                    self.tree.names.find(directory, name.as_bytes())?
                {
                    self.turn_into_file_if_closed(&database).await?;
                }
                let (instance, attributes) = self.make(directory, name, mode, target).await?;
                Ok(Answer::Entry(attributes, self.tree.cache.allow_caching_new(instance)))
            }
            Operation::Create { name, flags, mode } => {
                self.create(directory, name, flags, mode).await
            }
            Operation::Unlink { name } => self.unlink(directory, name).await,
            Operation::RemoveDirectory { name } => {
                self.check_removal(directory, name)?;
                self.remove(directory, name, ExpectedKind::Directory).await
            }
            Operation::Rename { from, directory: to_directory, to, flags } => {
                self.rename(directory, from, to_directory, to, flags).await
            }
            Operation::Link { file, name } => self.link(file, directory, name).await,
            _ => errno(libc::ENOSYS),
        }
    }

    /// Answers LINK, which gives `file` a further name.
    async fn link(&self, file: INodeNo, directory: FileId, name: &OsStr) -> Result<Answer> {
        check_not_reserved(directory, name)?;
        // A database is not in the tree, and cannot have hard links.
        let instance =
            instance_of(self.context.resolve(file)).ok_or_else(Links::unlinkable_kind_error)?;
        if let Found::Companion(database, _) = self.tree.names.find(directory, name.as_bytes())? {
            self.turn_into_file_if_closed(&database).await?;
        }
        let new_name = (directory, name.as_bytes());
        self.tree.links.link(instance, new_name, self.request_id(), self.request.thread).await?;
        // The kernel expects the inode that it named in the request (`fuse_link`).
        let attributes = FileAttr { node: file, ..self.attributes(instance)? };
        Ok(Answer::Entry(attributes, CacheTimes::default()))
    }

    /// Adds a new entry to the tree. `mode` includes the kind of file, and `target` is empty except for a symbolic link.
    pub async fn make(
        &self,
        directory: FileId,
        name: &OsStr,
        mode: u32,
        target: &OsStr,
    ) -> Result<(FileInstance, FileAttr)> {
        let new = self.new_entry(directory, name, mode, target)?;
        self.instance_and_attributes(self.tree.names.make(directory, name.as_bytes(), new).await?)
    }

    /// Checks the name and the kind of a new entry, and describes the entry with the caller as its owner.
    pub fn new_entry(
        &self,
        directory: FileId,
        name: &OsStr,
        mode: u32,
        target: &OsStr,
    ) -> Result<NewEntry> {
        check_not_reserved(directory, name)?;
        if FileType::from_mode(mode).is_none() {
            return Err(FileError::refused(libc::EPERM, "the mount has no devices"));
        }
        let permissions = Permissions { mode, uid: self.request.uid, gid: self.request.gid };
        Ok(NewEntry { permissions, target: target.as_bytes().to_vec(), request: self.request_id() })
    }

    async fn unlink(&self, directory: FileId, name: &OsStr) -> Result<Answer> {
        self.check_removal(directory, name)?;
        match self.tree.names.find(directory, name.as_bytes())? {
            Found::Companion(database, suffix) => self.unlink_companion(&database, suffix).await,
            Found::Database(database) => self.answer_removal(self.delete_database(&database).await),
            Found::Entry(_) | Found::Nothing => {
                self.remove(directory, name, ExpectedKind::File).await
            }
        }
    }

    async fn remove(
        &self,
        directory: FileId,
        name: &OsStr,
        expected: ExpectedKind,
    ) -> Result<Answer> {
        check_not_reserved(directory, name)?;
        self.answer_removal(self.tree.names.remove(directory, name.as_bytes(), expected).await)
    }

    async fn rename(
        &self,
        from_directory: FileId,
        from_name: &OsStr,
        to_directory: INodeNo,
        to_name: &OsStr,
        flags: u32,
    ) -> Result<Answer> {
        let mode = match RenameFlags::from_bits_retain(flags) {
            flags if flags.is_empty() => RenameMode::Replace,
            RenameFlags::NOREPLACE => RenameMode::NoReplace,
            RenameFlags::EXCHANGE => RenameMode::Exchange(self.request_id()),
            // rename(2) gives this error for a flag that the file system does not support.
            _ => return errno(libc::EINVAL),
        };
        let to_directory = directory_of(to_directory)?;
        let thread = self.request.thread;
        check_not_reserved(from_directory, from_name)?;
        check_not_reserved(to_directory, to_name)?;
        self.check_removal(from_directory, from_name)
            .and(self.check_removal(to_directory, to_name))?;
        let source = (from_directory, from_name.as_bytes());
        let destination = (to_directory, to_name.as_bytes());
        let caller = (thread, process::of_thread(thread));
        self.answer_removal(self.tree.names.rename(source, destination, mode, caller).await)
    }

    /// Refuses to let a user remove or rename what another user has in the root directory.
    fn check_removal(&self, directory: FileId, name: &OsStr) -> Result<()> {
        self.tree.attributes.check_removal((directory, name.as_bytes()), self.request.uid)
    }

    /// Answers a removal or a rename, and treats ENOENT as a success if the request was resent. The kernel had found the
    /// name, so the previous daemon must have completed the request and been killed before it answered.
    fn answer_removal(&self, outcome: Result<()>) -> Result<Answer> {
        match outcome {
            Err(FileError::Errno(libc::ENOENT)) if self.request.is_resent() => Ok(Answer::Done),
            outcome => outcome.map(|()| Answer::Done),
        }
    }
}
