//! What is different for a database when it lies among files. The flat mount does the rest.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::call::{Answer, Call, Result, errno};
use crate::commit::door::{self, Handle};
use crate::core::DatabaseName;
use crate::files::{self, FileError, FileId, Instance, NewAttributes};
use crate::fuse::{Attributes, FileType, OpenFlags, Operation};
use crate::mount::folder::is_copier;
use crate::mount::listings::Entry;
use crate::mount::nodes::inodes::{Inode, instance_of, node_of};
use crate::mount::nodes::names::{Name, Part};
use crate::mount::nodes::tree::Known;

impl Call<'_> {
    /// Decides once which inode the kernel has for a database. There must be only one, since each has its own cache.
    pub fn bind(&self, name: &DatabaseName, preferred: Option<Instance>) -> Result<()> {
        let tree = &self.shared.tree;
        let known = tree.find(name).ok_or(FileError::Errno(libc::ESTALE))?;
        if known.main.get().is_some() {
            return Ok(());
        }
        self.waits()?;
        let _alone = self.folders.binding.lock();
        if known.main.get().is_some() {
            return Ok(());
        }
        let take = |instance, handles: &BTreeMap<u64, bool>| {
            for (handle, writes) in handles {
                known
                    .files
                    .open(door::FileKind::Database, Handle(*handle), *writes)
                    .map_err(|error| FileError::Errno(error.0))?;
            }
            tree.bindings.add(node_of(instance), known.slot);
            Ok(())
        };
        let entry = self.files.entry_at(name.as_str().as_bytes())?.filter(files::Entry::is_file);
        let instance = entry.map(|entry| {
            self.files.hand_over(&entry, preferred, |other| self.is_database(other), take)
        });
        tree.set_main(&known, instance.transpose()?.map(node_of), true);
        Ok(())
    }

    pub fn on_database(&self, inode: Option<Inode>) -> Result<Answer> {
        let known = |slot| self.shared.tree.of(slot).ok_or(FileError::Errno(libc::ESTALE));
        match (inode, &self.request.operation) {
            // What counts is the daemon's own order of syncs (Rule 12).
            (_, Operation::Sync) => Ok(Answer::Done),
            (_, Operation::Release { handle, .. }) => {
                self.unlock_handle(*handle).map(|()| Answer::Flat)
            }
            (Some(Inode::Part { slot, part: Part::Database }), Operation::SetLock(asked)) => {
                let known = known(slot)?;
                self.check_bound(&known)?;
                if asked.is_flock {
                    self.set_lock(self.lock_id(&known)?, asked)
                } else {
                    Ok(Answer::Flat)
                }
            }
            (_, Operation::SetLock(asked)) if asked.is_flock => errno(libc::ENOLCK),
            (Some(Inode::Part { slot, part: Part::Database }), Operation::Open { flags }) => {
                self.open_database(&*known(slot)?, *flags)
            }
            (_, Operation::Open { flags }) if flags.truncates() => Err(FileError::refused(
                libc::EPERM,
                "only SQLite writes the files beside a database; copy the main file first",
            )),
            (Some(Inode::Part { slot, part }), Operation::SetAttributes(wanted))
                if wanted.size.is_none() =>
            {
                self.set_permissions(&*known(slot)?, part, wanted)
            }
            _ => Ok(Answer::Flat),
        }
    }

    fn lock_id(&self, known: &Known) -> Result<FileId> {
        self.waits()?;
        match instance_of(self.request.node) {
            Some(instance) => Ok(instance.file),
            None if self.shared.tree.is_current(known) => self.files.id_of(&known.name),
            None => errno(libc::ESTALE),
        }
    }

    /// Rule 16: nobody gets in before the kernel has dropped what it cached of the file.
    fn check_bound(&self, known: &Known) -> Result<()> {
        if known.main.get().is_none() {
            self.bind(&known.name, None)?;
        }
        if known.main.get() == Some(&self.request.node) { Ok(()) } else { errno(libc::ESTALE) }
    }

    fn open_database(&self, known: &Known, flags: OpenFlags) -> Result<Answer> {
        self.check_bound(known)?;
        if flags.truncates() && self.shared.tree.is_current(known) {
            self.waits()?;
            self.files.turn_into_files(std::slice::from_ref(&known.name), None)?;
            // The kernel looks the name up again, and finds the file.
            return errno(libc::ESTALE);
        }
        if !flags.writes() {
            let position = known.files.position();
            *known.last_copy.lock() =
                (self.request.thread, (!known.files.has_frames()).then_some(position));
        }
        Ok(Answer::Flat)
    }

    /// The files beside a database always have its permissions, which is what SQLite asks for.
    fn set_permissions(&self, known: &Known, part: Part, wanted: &Attributes) -> Result<Answer> {
        let new = NewAttributes {
            mode: wanted.mode,
            uid: wanted.owner,
            gid: wanted.group,
            mtime_ns: None,
        };
        if part == Part::Database
            && new != NewAttributes::default()
            && self.shared.tree.is_current(known)
        {
            self.waits()?;
            self.files.set_database_attributes(&known.name, new)?;
        }
        let attributes = self.shared.ownership.part(known, part, &self.shared.tree);
        attributes.map(Answer::Attributes).map_err(|error| FileError::Errno(error.code()))
    }

    pub fn delete(&self, name: &DatabaseName) -> Result<()> {
        self.waits()?;
        let (tree, thread) = (&self.shared.tree, self.request.thread);
        if let Some(known) = tree.find(name).filter(|_| is_copier(thread)) {
            self.files.check_unused(name, None)?;
            let (reader, position) = *known.last_copy.lock();
            if reader == thread && position != Some(known.files.position()) {
                return Err(FileError::refused(
                    libc::EBUSY,
                    "the copy may lack the database's last transactions; try again",
                ));
            }
        }
        let (tell, told) = std::sync::mpsc::channel();
        tree.databases.unlink(name, Box::new(move |deleted| _ = tell.send(deleted)));
        told.recv()
            .unwrap_or(Err(door::Errno(libc::EIO)))
            .map_err(|error| FileError::Errno(error.0))
    }

    /// `rm -r` removes a WAL before its database. The WAL goes with that.
    pub fn unlink_companion(&self, path: Vec<u8>) -> Answer {
        match self.shared.parse(OsStr::from_bytes(&path)) {
            Ok(Name::File(name, part))
                if part != Part::Journal
                    && self.shared.tree.find(&name).is_some_and(|known| !known.files.is_open()) =>
            {
                Answer::Done
            }
            _ => Answer::FlatAt(path),
        }
    }

    /// The companions that a copy needs, and the main files.
    pub(in crate::mount) fn list_databases(
        &self,
        names: &[DatabaseName],
    ) -> (Vec<Entry>, Vec<Entry>) {
        let (mut companions, mut main_files) = (Vec::new(), Vec::new());
        for (name, files) in names
            .iter()
            .filter_map(|name| Some((name.split().1, self.shared.tree.databases.get(name)?)))
        {
            let entry = |part: Part| {
                let inode = Inode::Part { slot: files.slot(), part }.number()?;
                Some(Entry {
                    inode,
                    kind: FileType::RegularFile,
                    name: format!("{name}{}", part.suffix()).into(),
                })
            };
            companions
                .extend(entry(Part::Journal).filter(|_| files.exists(door::FileKind::Journal)));
            companions.extend(entry(Part::Wal).filter(|_| files.has_frames()));
            main_files.extend(entry(Part::Database));
        }
        (companions, main_files)
    }
}
