//! Answers the requests about the names in a directory: lookup, create, mkdir, symlink, link, unlink, rmdir and rename.
//!
//! The module `routing` calls these handlers. Directories and ordinary files are the *entries* of the *tree*, a replicated
//! store (`self.files`), and an [`Instance`] is one open version of an entry. A name may also be a database, or the
//! *companion* of one (`-journal`, `-wal`, `-shm` or `-pos`). Such a request is mostly passed on to the handlers for
//! databases, with [`Answer::Database`] or [`Answer::DatabaseAt`].
//!
//! Other nodes change the same directories, so a name can appear between the kernel's lookup and its CREATE. A node
//! *announces* each change to the others before its caller is answered, and a lookup waits for the announced changes of
//! its name. After a restart of the daemon, the kernel *resends* the unanswered requests, which may already have had
//! their effect.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;

use rustix::fs::RenameFlags;

use super::call::{Answer, Call, Result, directory_of, errno};
use super::content::Attempt;
use super::databases::path_of;
use crate::nodes::inodes::instance_of;
use crate::nodes::names::{BadName, Part, Special, database_of_super_journal};
use crate::process;
use litefs_py_base::DatabaseName;
use litefs_py_base::procfs::groups_of;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    Asked, CacheTimes, Expected, FileError, FileId, Found, Instance, Links, NewEntry, Permissions,
    ROOT, Renaming, Subject,
};
use litefs_py_fuse::{FileAttr, FileType, INodeNo, OpenFlags, Operation, Request};

/// Whether the name is that of the tree's own database, or of a generated file such as `.lag`.
fn is_reserved(directory: FileId, name: &OsStr) -> bool {
    directory == ROOT
        && (name == DatabaseName::TREE || Special::ALL.iter().any(|special| name == special.name()))
}

fn check_name(directory: FileId, name: &OsStr) -> Result<()> {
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
    pub async fn lookup(&self, directory: FileId, name: &OsStr) -> Result<Answer> {
        if is_reserved(directory, name) {
            return Ok(Answer::Database);
        }
        self.files.await_announced(Subject::Name(directory, name.as_bytes())).await;
        let (mut found, mut revision) =
            self.files.names.look_up(directory, name.as_bytes()).await?;
        // A change of a file with hard links is announced under only one of its names, so wait for the file itself.
        if let Found::Entry(entry) = &found
            && entry.hard_links > 0
        {
            self.files.await_announced(Subject::Entry(entry.id)).await;
            (found, revision) = self.files.names.look_up(directory, name.as_bytes()).await?;
        }
        match found {
            Found::Database(name) => {
                self.bind(&name, None).await.map(|()| Answer::DatabaseAt(path_of(&name, "")))
            }
            Found::Companion(name, suffix) => self.find_companion(&name, suffix),
            Found::Entry(entry) => {
                let (attributes, times) = self.present_cached(entry, revision, Asked::Lookup)?;
                Ok(Answer::Entry(attributes, times))
            }
            Found::Nothing => {
                match self.files.cache.absence_time(directory, name.as_bytes(), revision) {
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
                    self.files.names.find(directory, name.as_bytes())?
                {
                    self.turn_into_file_if_closed(&database).await?;
                }
                let (instance, attributes) = self.make(directory, name, mode, target).await?;
                Ok(Answer::Entry(attributes, self.files.cache.allow_caching_new(instance)))
            }
            Operation::Create { name, flags, mode } => {
                self.create(directory, name, flags, mode).await
            }
            Operation::Unlink { name } => self.unlink(directory, name).await,
            Operation::RemoveDirectory { name } => {
                self.check_removal(directory, name)?;
                self.remove(directory, name, Expected::Directory).await
            }
            Operation::Rename { from, directory: other, to, flags } => {
                self.rename((directory, from), (other, to), flags).await
            }
            Operation::Link { file, name } => self.link(file, directory, name).await,
            _ => errno(libc::ENOSYS),
        }
    }

    async fn link(&self, file: INodeNo, directory: FileId, name: &OsStr) -> Result<Answer> {
        check_name(directory, name)?;
        let instance = instance_of(self.context.resolve(file)).ok_or_else(Links::no_link)?;
        if let Found::Companion(database, _) = self.files.names.find(directory, name.as_bytes())? {
            self.turn_into_file_if_closed(&database).await?;
        }
        let to = (directory, name.as_bytes());
        self.files.links.link(instance, to, self.id(), self.request.thread).await?;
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
        let user = (self.new_handle().0, self.opener(flags));
        let instance =
            self.files.creator.make_unnamed(directory, permissions, user, self.id()).await?;
        // The link count is reported as 1, because the kernel subtracts one (`d_tmpfile`).
        Ok(Answer::Created(FileAttr { nlink: 1, ..self.attributes(instance)? }, self.new_handle()))
    }

    /// Adds a new entry to the tree. `mode` includes the kind of file, and `target` is empty except for a symbolic link.
    pub async fn make(
        &self,
        directory: FileId,
        name: &OsStr,
        mode: u32,
        target: &OsStr,
    ) -> Result<(Instance, FileAttr)> {
        let new = self.new_entry(directory, name, mode, target)?;
        self.present(self.files.names.make(directory, name.as_bytes(), new).await?)
    }

    fn new_entry(
        &self,
        directory: FileId,
        name: &OsStr,
        mode: u32,
        target: &OsStr,
    ) -> Result<NewEntry> {
        check_name(directory, name)?;
        if FileType::of(mode).is_none() {
            return Err(FileError::refused(libc::EPERM, "the mount has no devices"));
        }
        let permissions = Permissions { mode, uid: self.request.uid, gid: self.request.gid };
        Ok(NewEntry { permissions, target: target.as_bytes().to_vec(), request: self.id() })
    }

    /// Answers CREATE, which is `open` with `O_CREAT` of a name that the kernel's lookup did not find.
    async fn create(
        &self,
        directory: FileId,
        name: &OsStr,
        flags: OpenFlags,
        mode: u32,
    ) -> Result<Answer> {
        // All threads outside the daemon's PID namespace have the id 0, so any call of theirs may be a retry.
        let is_retry = self.is_retry() || self.request.thread == 0;
        // The companion of an open database is SQLite's, and the handlers for databases create it.
        if let Found::Companion(database, suffix) =
            self.files.names.find(directory, name.as_bytes())?
            && !self.turn_into_file_if_closed(&database).await?
        {
            if let Some(known) = self.shared.inodes.find(&database)
                && suffix == Part::Journal.suffix()
            {
                known.journal_creator.store(self.request.uid, Ordering::Relaxed);
            }
            return Ok(Answer::DatabaseAt(path_of(&database, suffix)));
        }
        if let Some(database) = name.to_str().and_then(database_of_super_journal)
            && let Found::Database(_) = self.files.names.find(directory, database.as_bytes())?
        {
            return Err(FileError::refused(libc::EPERM, BadName::SuperJournal.to_string()));
        }
        let new = self.new_entry(directory, name, mode, "".as_ref())?;
        let place = (directory, name.as_bytes());
        let user = (self.new_handle().0, self.opener(flags));
        // Where possible, the file is created without a commit of its own, and its name is replicated with its content.
        if flags.writes()
            && let Some(instance) =
                self.files.creator.create_ahead(place, &new, user, self.request.thread).await?
        {
            return Ok(Answer::Created(self.attributes(instance)?, self.new_handle()));
        }
        let (instance, attributes) = loop {
            match self.make(directory, name, mode, "".as_ref()).await {
                Err(FileError::Errno(libc::EEXIST)) if !flags.is_exclusive() => {}
                made => break made?,
            }
            // Another node has created the file first. After ESTALE the kernel looks it up, checks its permissions and opens
            // it. But it retries only once, so on a retry the file is opened here. If the file is gone again, try anew.
            match self.files.names.look_up(directory, name.as_bytes()).await?.0 {
                Found::Nothing => {}
                Found::Entry(entry) if is_retry && entry.is_file() => {
                    return self.open_instead_of_creating(entry, flags).await;
                }
                _ => return self.retry_open(),
            }
        };
        match self.files.content.open(instance, user.0, Access::writing_if(flags.writes()), user.1)
        {
            // SQLite on another node has already found the new file.
            Err(FileError::IsDatabase(_)) => self.retry_open(),
            opened => opened.map(|()| Answer::Created(attributes, self.new_handle())),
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
        let directory = self.files.attributes.stat(Instance { file: entry.parent, number: 0 })?;
        if !may_open(entry.permissions, directory.entry.permissions, (uid, &groups), flags) {
            return errno(libc::EACCES);
        }
        let (instance, _) = self.present(entry)?;
        let handle = self.open_instance(instance, flags, Attempt::Last).await?;
        Ok(Answer::Created(self.attributes(instance)?, handle))
    }

    async fn unlink(&self, directory: FileId, name: &OsStr) -> Result<Answer> {
        self.check_removal(directory, name)?;
        match self.files.names.find(directory, name.as_bytes())? {
            Found::Companion(database, suffix) => self.unlink_companion(&database, suffix).await,
            Found::Database(database) => self.unless_done_before(self.delete(&database).await),
            Found::Entry(_) | Found::Nothing => self.remove(directory, name, Expected::File).await,
        }
    }

    async fn remove(&self, directory: FileId, name: &OsStr, expected: Expected) -> Result<Answer> {
        check_name(directory, name)?;
        self.unless_done_before(self.files.names.remove(directory, name.as_bytes(), expected).await)
    }

    async fn rename(
        &self,
        from: (FileId, &OsStr),
        to: (INodeNo, &OsStr),
        flags: u32,
    ) -> Result<Answer> {
        let how = match RenameFlags::from_bits_retain(flags) {
            flags if flags.is_empty() => Renaming::Replace,
            RenameFlags::NOREPLACE => Renaming::NoReplace,
            RenameFlags::EXCHANGE => Renaming::Exchange(self.id()),
            // rename(2) gives this error for a flag that the file system does not support.
            _ => return errno(libc::EINVAL),
        };
        let directory = directory_of(to.0)?;
        let thread = self.request.thread;
        check_name(from.0, from.1).and(check_name(directory, to.1))?;
        self.check_removal(from.0, from.1).and(self.check_removal(directory, to.1))?;
        let from = (from.0, from.1.as_bytes());
        let to = (directory, to.1.as_bytes());
        self.unless_done_before(
            self.files.names.rename(from, to, how, (thread, process::of_thread(thread))).await,
        )
    }

    /// Refuses to let a user remove or rename what another user has in the root directory.
    fn check_removal(&self, directory: FileId, name: &OsStr) -> Result<()> {
        self.files.attributes.check_removal((directory, name.as_bytes()), self.request.uid)
    }

    /// Answers a removal or a rename, and treats ENOENT as a success if the request was resent. The kernel had found the
    /// name, so the previous daemon must have completed the request and been killed before it answered.
    fn unless_done_before(&self, done: Result<()>) -> Result<Answer> {
        match done {
            Err(FileError::Errno(libc::ENOENT)) if self.request.is_resent() => Ok(Answer::Done),
            done => done.map(|()| Answer::Done),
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
