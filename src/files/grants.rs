//! Checks that only the node which runs an application changes the files in that application's directory.
//!
//! A *grant* is the right of one node to run an application, and its *epoch* is a number that rises with each new
//! grant. Unless the application runs on every machine, that node is the *sole writer* of the directory, and the other
//! nodes answer changes there with EROFS. The methods here extend [`Tree`], the replicated SQLite database of all
//! directories and ordinary files. Those that take [`Tables`] run inside one of its transactions.
//!
//! # Rules
//!
//! - **Each change checks the grant.** It does so in its own transaction, for all names of a file. Otherwise the
//!   application's old instance could still write files. A check that passed just before a new grant does no harm: each
//!   epoch begins with a change of the tree ([`crate::epochs`]), so the Raft log refuses all transactions that were
//!   built before it.
//! - **A file belongs to at most one application.** No link or rename gives it names in the directories of two. When
//!   those run on different nodes, no node could write the file.

use super::error::{FileError, Result};
use super::tables::{Entry, FileId, Name, Tables, join};
use super::tree::Tree;
use litefs_py_base::applications::is_within;
use litefs_py_logic::cluster::applications::Grant;

/// What a change at a path touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Only the entry at the path changes.
    Entry,
    /// The entry moves, with all that lies below it.
    Subtree,
}

impl Tree {
    /// Fails with EROFS if a change at `path` touches the directory of an application that this node may not write.
    /// `path` is called only if there are any applications.
    fn check_may_write<P: AsRef<[u8]>>(
        &self,
        path: impl FnOnce() -> Result<P>,
        reach: Reach,
    ) -> Result<()> {
        let cluster = self.databases.cluster();
        if cluster.applications().is_empty() {
            return Ok(());
        }
        let path = path()?;
        let applications = cluster.applications();
        let path = path.as_ref();
        for (name, application) in applications.all() {
            let directory = application.options.directory.as_bytes();
            let is_touched = is_within(path, directory)
                || (reach == Reach::Subtree && is_within(directory, path));
            if is_touched && !application.may_write(cluster.own_id()) {
                let why = format!(
                    "this directory belongs to the application {name}, which does not run here; write where it runs, or stop it"
                );
                return Err(FileError::refused(libc::EROFS, why));
            }
        }
        Ok(())
    }

    /// Fails with EROFS if `path` lies in the directory of an application that this node may not write.
    pub fn check_path_writable(&self, path: &[u8]) -> Result<()> {
        self.check_may_write(|| Ok(path), Reach::Entry)
    }

    /// Like [`Self::check_path_writable`], for a change of an entry. The change shows under each of the entry's names,
    /// so all of them are checked. An entry that has lost its last name belongs to no application.
    pub fn check_entry_writable(&self, tables: &Tables<'_>, id: FileId) -> Result<()> {
        let cluster = self.databases.cluster();
        // A file can have thousands of names, which need not be read if this node may write all applications'
        // directories.
        if cluster
            .applications()
            .all()
            .all(|(_, application)| application.may_write(cluster.own_id()))
        {
            return Ok(());
        }
        let Some(entry) = tables.entries().get_unless_removed(id)? else { return Ok(()) };
        tables.entries().paths(&entry)?.iter().try_for_each(|path| self.check_path_writable(path))
    }

    /// Like [`Self::check_path_writable`], for a name that is made, removed or renamed.
    pub fn check_name_writable(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
    ) -> Result<()> {
        self.check_may_write(|| Ok(join(&tables.entries().path(parent)?, name)), Reach::Subtree)
    }

    /// Returns the grant of the application in whose directory this path lies, as far as this node has applied the Raft
    /// log.
    pub fn grant_of(&self, path: &[u8]) -> Option<Grant> {
        self.databases.cluster().applications().owner_of(path)?.1.grant
    }

    /// Returns the epoch of this node's grant at this path, or `None` if this node is not the sole writer there.
    pub fn own_epoch(&self, path: &[u8]) -> Option<u64> {
        self.databases.cluster().sole_writer_epoch(path)
    }

    pub fn is_sole_writer_at(&self, path: &[u8]) -> bool {
        self.own_epoch(path).is_some()
    }

    /// Whether this node is the sole writer of this file, or of the entries in this directory.
    pub fn is_sole_writer(&self, id: FileId) -> bool {
        !self.databases.cluster().applications().is_empty()
            && self.path(id).is_ok_and(|path| self.is_sole_writer_at(&path))
    }
}

/// The checks that keep a file's hard links within one application.
impl Tree {
    /// Fails with EXDEV if a file with these names would belong to two applications.
    fn check_one_owner(&self, paths: &[Vec<u8>]) -> Result<()> {
        let applications = self.databases.cluster().applications();
        // `owner_of` returns the name and the state of the application whose directory has the path.
        let mut owners = paths.iter().filter_map(|path| Some(applications.owner_of(path)?.0));
        let Some(first) = owners.next() else { return Ok(()) };
        let Some(other) = owners.find(|other| *other != first) else { return Ok(()) };
        let why = format!(
            "a file cannot have hard links in the directories of both {first} and {other}; copy it instead"
        );
        Err(FileError::refused(libc::EXDEV, why))
    }

    /// Like [`Self::check_one_owner`], for a file that gets the further name `path`.
    pub fn check_link(&self, tables: &Tables<'_>, file: &Entry, path: Vec<u8>) -> Result<()> {
        // It takes at least two applications.
        if self.databases.cluster().applications().all().nth(1).is_none() {
            return Ok(());
        }
        let mut paths = tables.entries().paths(file)?;
        paths.push(path);
        self.check_one_owner(&paths)
    }

    /// Like [`Self::check_one_owner`], for the files whose paths change when `entry` gets the name `new_name`.
    pub fn check_move(&self, tables: &Tables<'_>, entry: &Entry, new_name: &Name) -> Result<()> {
        let applications = self.databases.cluster().applications();
        // It takes at least two applications, and a file with several names: the entry itself, or one below it.
        if applications.all().nth(1).is_none() || !(entry.is_directory() || entry.extra_names > 0) {
            return Ok(());
        }
        let entries = tables.entries();
        let from = join(&entries.path(entry.parent)?, &entry.name);
        let to = join(&entries.path(new_name.parent)?, &new_name.name);
        let may_gain_an_owner = applications.all().any(|(_, application)| {
            let directory = application.options.directory.as_bytes();
            let becomes_or_contains_directory = is_within(directory, &to);
            let enters_directory = is_within(&to, directory) && !is_within(&from, directory);
            becomes_or_contains_directory || enters_directory
        });
        if !may_gain_an_owner {
            return Ok(());
        }
        // `linked_files` are all files of the tree that have several names. Those without a name below `from` are
        // skipped.
        let files =
            if entry.is_directory() { entries.linked_files()? } else { vec![entry.clone()] };
        for file in files {
            let (moved, mut paths): (Vec<_>, Vec<_>) =
                entries.paths(&file)?.into_iter().partition(|path| is_within(path, &from));
            if !moved.is_empty() {
                // Add the moved names as they will be, with `to` in place of the prefix `from`.
                paths.extend(moved.iter().map(|path| [&to, &path[from.len()..]].concat()));
                self.check_one_owner(&paths)?;
            }
        }
        Ok(())
    }
}
