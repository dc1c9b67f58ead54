//! Answers CREATE, which is `open` with `O_CREAT` of a name that the kernel's lookup did not find, and `O_TMPFILE`.
//!
//! A [`Call`] is one request of the kernel (`self.request`), with the state of the mount. Ordinary files are the
//! *entries* of the *tree*, a replicated store (`self.tree`), and an *instance* is one open version of such a file.
//! SQLite databases are stored outside the tree, and have handlers of their own. [`Call::create`] has four cases:
//!
//! 1. The name is that of a *companion* (such as `-journal`) of an open database. The handlers for databases create it.
//! 2. The name is that of a database's super-journal, which is refused.
//! 3. The file is opened for writing, in the directory of an application that runs on this node. It is created without
//!    a commit to the Raft log, and its name is replicated later, with its content.
//! 4. Otherwise [`Call::create_and_commit`] commits the name first. Another node may have created it since the lookup,
//!    and the program then has to get that file. For that, [`Call::retry_open`] fails with ESTALE, which makes the
//!    kernel repeat the whole `open`. The kernel does so only once, so on the last [`Attempt`] the existing file is
//!    opened here.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;

use super::call::{Answer, Call, Result, errno};
use super::companions::path_of;
use super::opening::Attempt;
use crate::nodes::names::{BadName, Part, database_of_super_journal};
use litefs_py_base::procfs::groups_of;
use litefs_py_commit::file_api::Access;
use litefs_py_files::{Entry, FileError, FileId, FileInstance, Found, Opener, Permissions};
use litefs_py_fuse::{FileAttr, OpenFlags, Request};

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

    /// Answers CREATE.
    pub async fn create(
        &self,
        directory: FileId,
        name: &OsStr,
        flags: OpenFlags,
        mode: u32,
    ) -> Result<Answer> {
        // `retry_open` marks the thread, so that its retry is recognised. But all threads outside the daemon's PID
        // namespace have the id 0, so any call of theirs may be the retry.
        let is_retry = self.take_retry_mark() || self.request.thread == 0;
        let attempt = if is_retry { Attempt::Last } else { Attempt::First };

        if let Some(answer) = self.prepare_companion(directory, name).await? {
            return Ok(answer);
        }
        // SQLite uses a super-journal to commit to several databases at once, which cannot be replicated atomically.
        if let Some(database) = name.to_str().and_then(database_of_super_journal)
            && let Found::Database(_) = self.tree.names.find(directory, database.as_bytes())?
        {
            return Err(FileError::refused(libc::EPERM, BadName::SuperJournal.to_string()));
        }

        // Case 3. Where that does not apply, `create_uncommitted` returns `None`, and has used neither `new` nor
        // `handle`. `opener` describes the calling process.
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

        self.create_and_commit(directory, name, flags, mode, opener, attempt).await
    }

    /// Handles case 1. Returns `None` if the caller has to create an ordinary file: either `name` is no companion, or
    /// its database was closed, and has been turned into an ordinary file here. The companion of an open database
    /// belongs to SQLite, and the returned answer passes the request to the handlers for databases.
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

    /// Commits the name of a new file, and opens the file.
    async fn create_and_commit(
        &self,
        directory: FileId,
        name: &OsStr,
        flags: OpenFlags,
        mode: u32,
        opener: Opener,
        attempt: Attempt,
    ) -> Result<Answer> {
        let no_link_target = OsStr::new("");
        let handle = self.new_handle();
        let (instance, attributes) = loop {
            match self.make(directory, name, mode, no_link_target).await {
                Err(FileError::Errno(libc::EEXIST)) if !flags.is_exclusive() => {}
                made => break made?,
            }
            // Another node has created the name first, and without `O_EXCL` the program has to get that file.
            let (found, _revision) =
                self.tree.names.find_for_kernel(directory, name.as_bytes()).await?;
            match found {
                // The name is gone again, so try to create it anew.
                Found::Nothing => {}
                // The kernel will not retry a second time, so the file has to be opened here.
                Found::Entry(entry) if attempt == Attempt::Last && entry.is_file() => {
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
    async fn open_instead_of_creating(&self, entry: Entry, flags: OpenFlags) -> Result<Answer> {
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
