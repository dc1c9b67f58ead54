//! Requests about the names in a folder.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::Arc;

use super::call::{Answer, Call, Result, errno, folder_of};
use crate::core::DatabaseName;
use crate::files::{FileError, FileId, Found, Instance, NewEntry, Permissions, ROOT};
use crate::fuse::{FileAttr, FileHandle, FileType, INodeNo, OpenFlags};
use crate::mount::listings::Entry;
use crate::mount::nodes::inodes::number_of;
use crate::mount::nodes::names::{BadName, Special, database_of_super_journal};
use crate::mount::process;

fn is_reserved(folder: FileId, name: &OsStr) -> bool {
    folder == ROOT
        && (name == DatabaseName::TREE || Special::ALL.iter().any(|special| name == special.name()))
}

fn check_name(folder: FileId, name: &OsStr) -> Result<()> {
    if is_reserved(folder, name) {
        return Err(FileError::refused(
            libc::EPERM,
            "this name in the top folder is the mount's own",
        ));
    }
    Ok(())
}

impl Call<'_> {
    pub fn lookup(&self, folder: FileId, name: &OsStr) -> Result<Answer> {
        if is_reserved(folder, name) {
            return Ok(Answer::Flat);
        }
        match self.files.find(folder, name.as_bytes())? {
            Found::Database(name) => {
                self.bind(&name, None).map(|()| Answer::FlatAt(String::from(name).into()))
            }
            Found::Companion(path) => Ok(Answer::FlatAt(path)),
            Found::Entry(entry) => Ok(Answer::Entry(self.show(entry)?.1)),
            Found::Nothing => errno(libc::ENOENT),
        }
    }

    pub fn make(
        &self,
        folder: FileId,
        name: &OsStr,
        mode: u32,
        target: &OsStr,
    ) -> Result<(Instance, FileAttr)> {
        check_name(folder, name)?;
        if FileType::of(mode).is_none() {
            return Err(FileError::refused(libc::EPERM, "the mount has no devices"));
        }
        self.waits()?;
        let request = self.request;
        let new = NewEntry {
            permissions: Permissions { mode, uid: request.uid, gid: request.gid },
            target: target.as_bytes(),
            request: request.number(),
            is_resent: request.is_resent(),
        };
        self.show(self.files.make(folder, name.as_bytes(), &new)?)
    }

    pub fn create(
        &self,
        folder: FileId,
        name: &OsStr,
        flags: OpenFlags,
        mode: u32,
    ) -> Result<Answer> {
        if let Found::Companion(path) = self.files.find(folder, name.as_bytes())? {
            return Ok(Answer::FlatAt(path));
        }
        if let Some(database) = name.to_str().and_then(database_of_super_journal)
            && let Found::Database(_) = self.files.find(folder, database.as_bytes())?
        {
            return Err(FileError::refused(libc::EPERM, BadName::SuperJournal.to_string()));
        }
        let (instance, attributes) = match self.make(folder, name, mode, "".as_ref()) {
            // Another node was quicker. The kernel looks the name up again, and checks its permissions (`do_filp_open`).
            Err(FileError::Errno(libc::EEXIST)) if !flags.is_exclusive() => errno(libc::ESTALE),
            made => made,
        }?;
        self.files.open(instance, self.new_handle().0, flags.writes())?;
        Ok(Answer::Created(attributes, self.new_handle()))
    }

    pub fn unlink(&self, folder: FileId, name: &OsStr) -> Result<Answer> {
        match self.files.find(folder, name.as_bytes())? {
            Found::Companion(path) => Ok(self.unlink_companion(path)),
            Found::Database(database) => {
                self.delete(&database)?;
                match self.remove(folder, name, false) {
                    Err(FileError::Errno(libc::ENOENT)) => Ok(Answer::Done),
                    removed => removed,
                }
            }
            Found::Entry(_) | Found::Nothing => self.remove(folder, name, false),
        }
    }

    pub fn remove(&self, folder: FileId, name: &OsStr, as_folder: bool) -> Result<Answer> {
        check_name(folder, name)?;
        self.waits()?;
        self.unless_done_before(self.files.remove(folder, name.as_bytes(), as_folder))
    }

    pub fn rename(
        &self,
        from: (FileId, &OsStr),
        to: (INodeNo, &OsStr),
        flags: u32,
    ) -> Result<Answer> {
        // rename(2): what a file system answers that lacks a flag.
        if flags & !rustix::fs::RenameFlags::NOREPLACE.bits() != 0 {
            return errno(libc::EINVAL);
        }
        let folder = folder_of(to.0)?;
        check_name(from.0, from.1).and(check_name(folder, to.1))?;
        self.waits()?;
        self.unless_done_before(self.files.rename(
            (from.0, from.1.as_bytes()),
            (folder, to.1.as_bytes()),
            flags == 0,
            process::of_thread(self.request.thread),
        ))
    }

    /// The kernel had found the name. If it is gone now, the last daemon did that and was killed before it answered.
    fn unless_done_before(&self, done: Result<()>) -> Result<Answer> {
        match done {
            Err(FileError::Errno(libc::ENOENT)) if self.request.is_resent() => Ok(Answer::Done),
            done => done.map(|()| Answer::Done),
        }
    }

    /// Makes the listing, which the flat mount hands out in parts.
    pub fn list(&self, folder: FileId, handle: FileHandle, offset: u64) -> Result<Answer> {
        if offset > 0 && self.shared.listings.0.lock().get(&handle.0).is_some_and(Option::is_some) {
            return Ok(Answer::Flat);
        }
        self.waits()?;
        let (entries, databases) = self.files.list(folder)?;
        let parent = self.files.attributes(Instance { file: folder, number: 0 })?.parent.max(ROOT);
        let dots = [(".", folder), ("..", parent)];
        let mut listing = Vec::from(dots.map(|(name, id)| Entry {
            inode: number_of(id),
            kind: FileType::Directory,
            name: name.into(),
        }));
        let (companions, main_files) = self.list_databases(&databases);
        listing.extend(companions);
        listing.extend(entries.into_iter().filter_map(|entry| {
            Some(Entry {
                inode: number_of(entry.id),
                kind: FileType::of(entry.permissions.mode)?,
                name: OsString::from_vec(entry.name),
            })
        }));
        listing.extend(main_files);
        if folder == ROOT {
            listing.extend(self.shared.list());
        }
        let mut seen = HashSet::new();
        listing.retain(|entry| seen.insert(entry.name.clone()));
        self.shared.listings.0.lock().insert(handle.0, Some(Arc::new(listing)));
        Ok(Answer::Flat)
    }
}
