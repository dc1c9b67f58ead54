//! Answers the requests about the names in a directory: lookup, create, mkdir, symlink, link, unlink, rmdir and rename.
//!
//! The module `routing` calls these handlers. Directories and ordinary files are the *entries* of the *tree*, a replicated
//! store (`self.tree`), and a [`FileInstance`] is one open version of an entry. A name may also be a database, which is
//! stored outside the tree, or the *companion* of one (`-journal`, `-wal`, `-shm` or `-pos`). A request about those is
//! mostly passed on to the handlers for databases ([`Answer::PassToDatabase`]).
//!
//! Three things set these handlers apart from those of a local file system:
//!
//! - Other nodes change the same directories, so a name can appear between the kernel's lookup and its CREATE. Before a
//!   change returns to its program, its node *announces* it to the others. A lookup waits until this node has applied
//!   the announced changes of its name, so it never finds the old state after the change has returned.
//! - If a program creates a companion beside a closed database, that program is not SQLite. It may be copying a WAL
//!   there. So the database first becomes an ordinary file (`turn_into_file_if_closed`).
//! - After a restart of the daemon, the kernel *resends* the unanswered requests, which may already have had their
//!   effect. `self.id()` identifies a request, so that the tree makes its change only once.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;

use rustix::fs::RenameFlags;

use super::call::{Answer, Call, Result, directory_of, errno};
use super::companions::path_of;
use super::content::Attempt;
use crate::nodes::inodes::instance_of;
use crate::nodes::names::{BadName, Part, Special, database_of_super_journal};
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_base::procfs::groups_of;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    CacheTimes, EntryRequest, ExpectedKind, FileError, FileId, FileInstance, Found, Links,
    NewEntry, Opener, Permissions, ROOT, RenameMode, Subject,
};
use litefs_py_fuse::{FileAttr, FileType, INodeNo, OpenFlags, Operation, Request};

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

/// Whether a user with these groups may open an existing file with `O_CREAT` (`path_resolution(7)`). In a sticky
/// directory, a file that belongs neither to the user nor to the directory's owner is refused, as with
/// `fs.protected_regular` (`may_create_in_sticky`, fs/namei.c).
fn may_open(
    file: Permissions,
    directory: Permissions,
    (uid, groups): (u32, &[u32]),
    flags: OpenFlags,
) -> bool {
    let is_protected =
        directory.mode & libc::S_ISVTX != 0 && ![uid, directory.uid].contains(&file.uid);
    // The three permission bits that apply to this user are shifted into the place of those for others.
    let granted = if file.uid == uid {
        file.mode >> 6
    } else if groups.contains(&file.gid) {
        file.mode >> 3
    } else {
        file.mode
    };
    let may_read = granted & libc::S_IROTH != 0 || (flags.writes() && !flags.reads_and_writes());
    let may_write = granted & libc::S_IWOTH != 0 || !(flags.writes() || flags.truncates());
    !is_protected && (uid == 0 || (may_read && may_write))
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
        let (mut found, mut revision) = self.tree.names.look_up(directory, name.as_bytes()).await?;
        // A change of a file with hard links is announced under only one of its names, so wait for the file itself.
        if let Found::Entry(entry) = &found
            && entry.extra_names > 0
        {
            self.tree.await_announced(Subject::Entry(entry.id)).await;
            (found, revision) = self.tree.names.look_up(directory, name.as_bytes()).await?;
        }
        match found {
            // `bind` chooses the inode of the database's main file, if it has none yet.
            Found::Database(name) => {
                self.bind(&name, None).await.map(|()| Answer::PassToDatabaseAt(path_of(&name, "")))
            }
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

    /// Creates and opens a file without a name, for `O_TMPFILE`.
    pub async fn create_unnamed(
        &self,
        directory: FileId,
        flags: OpenFlags,
        mode: u32,
    ) -> Result<Answer> {
        let permissions = Permissions { mode, uid: self.request.uid, gid: self.request.gid };
        let handle = self.new_handle();
        let opener = self.opener(flags);
        let instance = self
            .tree
            .creator
            .make_unnamed(directory, permissions, (handle.0, opener), self.request_id())
            .await?;
        // The link count is reported as 1, because the kernel subtracts one (`d_tmpfile`).
        Ok(Answer::Created(FileAttr { nlink: 1, ..self.attributes(instance)? }, handle))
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
    fn new_entry(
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

    /// Answers CREATE, which is `open` with `O_CREAT` of a name that the kernel's lookup did not find.
    async fn create(
        &self,
        directory: FileId,
        name: &OsStr,
        flags: OpenFlags,
        mode: u32,
    ) -> Result<Answer> {
        // `retry_open` marks the thread and returns ESTALE, after which the kernel retries the `open`, but only once. All
        // threads outside the daemon's PID namespace have the id 0, so any call of theirs may be that retry.
        let is_retry = self.take_retry_mark() || self.request.thread == 0;

        if let Some(answer) = self.prepare_companion(directory, name).await? {
            return Ok(answer);
        }
        // SQLite uses a super-journal to commit to several databases at once, which cannot be replicated atomically.
        if let Some(database) = name.to_str().and_then(database_of_super_journal)
            && let Found::Database(_) = self.tree.names.find(directory, database.as_bytes())?
        {
            return Err(FileError::refused(libc::EPERM, BadName::SuperJournal.to_string()));
        }

        // In the directory of an application that runs on this node, `create_ahead` creates and opens the file without a
        // commit, and its name is replicated later, with its content. Where that is not possible, it returns `None`.
        let no_link_target = OsStr::new("");
        let new = self.new_entry(directory, name, mode, no_link_target)?;
        let handle = self.new_handle();
        let opener = self.opener(flags);
        if flags.writes()
            && let Some(instance) = self
                .tree
                .creator
                .create_uncommitted(
                    (directory, name.as_bytes()),
                    &new,
                    (handle.0, opener),
                    self.request.thread,
                )
                .await?
        {
            return Ok(Answer::Created(self.attributes(instance)?, handle));
        }

        self.create_and_commit(directory, name, flags, mode, opener, is_retry).await
    }

    /// Prepares a CREATE if `name` is that of a companion. A closed database first becomes an ordinary file. The companion
    /// of an open database is SQLite's, and the returned answer lets the handlers for databases create it.
    async fn prepare_companion(&self, directory: FileId, name: &OsStr) -> Result<Option<Answer>> {
        let Found::Companion(database_name, suffix) =
            self.tree.names.find(directory, name.as_bytes())?
        else {
            return Ok(None);
        };
        let was_converted = self.turn_into_file_if_closed(&database_name).await?;
        if was_converted {
            return Ok(None);
        }
        if let Some(database) = self.shared.inodes.find(&database_name)
            && suffix == Part::Journal.suffix()
        {
            // The creator is shown as the journal's owner, so that it may remove it in a sticky directory.
            database.journal_creator.store(self.request.uid, Ordering::Relaxed);
        }
        Ok(Some(Answer::PassToDatabaseAt(path_of(&database_name, suffix))))
    }

    /// Commits the name of a new file, and opens the file. `is_retry` says that the kernel will not retry this `open`.
    async fn create_and_commit(
        &self,
        directory: FileId,
        name: &OsStr,
        flags: OpenFlags,
        mode: u32,
        opener: Opener,
        is_retry: bool,
    ) -> Result<Answer> {
        let no_link_target = OsStr::new("");
        let handle = self.new_handle();
        let (instance, attributes) = loop {
            match self.make(directory, name, mode, no_link_target).await {
                Err(FileError::Errno(libc::EEXIST)) if !flags.is_exclusive() => {}
                made => break made?,
            }
            // Another node has created the name first, and without `O_EXCL` the program has to get that file.
            let (found, _revision) = self.tree.names.look_up(directory, name.as_bytes()).await?;
            match found {
                // The name is gone again, so try to create it anew.
                Found::Nothing => {}
                // The kernel will not retry a second time, so the file has to be opened here.
                Found::Entry(entry) if is_retry && entry.is_file() => {
                    return self.open_instead_of_creating(entry, flags).await;
                }
                // In its retry, the kernel looks the name up, checks its permissions and opens it.
                _ => return self.retry_open(),
            }
        };
        match self.tree.content.open(instance, handle.0, Access::writing_if(flags.writes()), opener)
        {
            // SQLite on another node has already made a database of the new file.
            Err(FileError::IsDatabase(_)) => self.retry_open(),
            opened => opened.map(|()| Answer::Created(attributes, handle)),
        }
    }

    /// Answers CREATE with an existing file. The kernel takes the file for a new one and checks no permissions
    /// (`do_open`, fs/namei.c), so they are checked here.
    async fn open_instead_of_creating(
        &self,
        entry: litefs_py_files::Entry,
        flags: OpenFlags,
    ) -> Result<Answer> {
        let Request { uid, gid, thread, .. } = *self.request;
        let groups = [groups_of(thread), vec![gid]].concat();
        // `number` tells the open versions of a file apart, and a directory has only one.
        let directory =
            self.tree.attributes.stat(FileInstance { file: entry.parent, number: 0 })?;
        if !may_open(entry.permissions, directory.entry.permissions, (uid, &groups), flags) {
            return errno(libc::EACCES);
        }
        let (instance, _) = self.instance_and_attributes(entry)?;
        let handle = self.open_instance(instance, flags, Attempt::Last).await?;
        Ok(Answer::Created(self.attributes(instance)?, handle))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_another_node_has_created_first_is_opened_only_with_permission() {
        let file = Permissions { mode: 0o640, uid: 5, gid: 7 };
        let opens = |directory_mode, uid, groups: &[u32]| {
            let directory = Permissions { mode: directory_mode, uid: 0, gid: 0 };
            [libc::O_RDONLY, libc::O_WRONLY, libc::O_RDONLY | libc::O_TRUNC].map(|flags| {
                may_open(file, directory, (uid, groups), OpenFlags(flags.cast_unsigned()))
            })
        };
        assert_eq!([opens(0o777, 0, &[]), opens(0o1777, 5, &[])], [[true; 3]; 2]);
        assert_eq!(opens(0o777, 6, &[1, 7]), [true, false, false]);
        assert_eq!([opens(0o777, 6, &[1]), opens(0o1777, 0, &[7])], [[false; 3]; 2]);
    }
}
