//! Which node may write in the directory of an application.

use super::error::{FileError, Result};
use super::tables::{Entry, FileId, Name, Tables, join};
use super::tree::Tree;
use litefs_py_base::applications::is_within;
use litefs_py_logic::cluster::applications::Grant;

/// What a change at a path touches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    Entry,
    /// The entry moves, with all that lies below it.
    Subtree,
}

impl Tree {
    /// Rule 55: fails if `path` lies in the directory of an application that this node may not write, so that an old
    /// instance changes no files. `moves`: the change also affects everything below the path. The path is only looked up
    /// if there are any applications.
    fn check_grants<P: AsRef<[u8]>>(
        &self,
        path: impl FnOnce() -> Result<P>,
        extent: Extent,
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
                || (extent == Extent::Subtree && is_within(directory, path));
            if is_touched && !application.may_write(cluster.me()) {
                let why = format!(
                    "this directory belongs to the application {name}, which does not run here; write where it runs, or stop it"
                );
                return Err(FileError::refused(libc::EROFS, why));
            }
        }
        Ok(())
    }

    pub fn check_grant(&self, path: &[u8]) -> Result<()> {
        self.check_grants(|| Ok(path), Extent::Entry)
    }

    /// Like [`Self::check_grant`], for a change of an entry. That shows under each of its names, so all of them count. One
    /// that has lost its name belongs to no application.
    pub fn check_grant_of(&self, tables: &Tables<'_>, id: FileId) -> Result<()> {
        if self.databases.cluster().applications().is_empty() {
            return Ok(());
        }
        let Some(entry) = tables.entries().named(id)? else { return Ok(()) };
        tables.entries().paths(&entry)?.iter().try_for_each(|path| self.check_grant(path))
    }

    /// Fails if a file with these names would belong to two applications. No node could write it once they run apart.
    fn check_one_owner(&self, paths: &[Vec<u8>]) -> Result<()> {
        let applications = self.databases.cluster().applications();
        let mut owners = paths.iter().filter_map(|path| Some(applications.owner_of(path)?.0));
        let Some(first) = owners.next() else { return Ok(()) };
        owners.find(|other| *other != first).map_or(Ok(()), |other| {
            let why = format!(
                "a file cannot have hard links in the directories of both {first} and {other}; copy it instead"
            );
            Err(FileError::refused(libc::EXDEV, why))
        })
    }

    /// Like [`Self::check_one_owner`], for a file that gets the further name `path`.
    pub fn check_link(&self, tables: &Tables<'_>, file: &Entry, path: Vec<u8>) -> Result<()> {
        if self.databases.cluster().applications().all().nth(1).is_none() {
            return Ok(());
        }
        let mut paths = tables.entries().paths(file)?;
        paths.push(path);
        self.check_one_owner(&paths)
    }

    /// Like [`Self::check_one_owner`], for the files whose paths change when `entry` gets the name `to`.
    pub fn check_move(&self, tables: &Tables<'_>, entry: &Entry, to: &Name) -> Result<()> {
        let applications = self.databases.cluster().applications();
        if applications.all().nth(1).is_none() || !(entry.is_directory() || entry.hard_links > 0) {
            return Ok(());
        }
        let entries = tables.entries();
        let from = join(&entries.path(entry.parent)?, &entry.name);
        let to = join(&entries.path(to.parent)?, &to.name);
        let enters = applications.all().any(|(_, application)| {
            let directory = application.options.directory.as_bytes();
            is_within(directory, &to) || (is_within(&to, directory) && !is_within(&from, directory))
        });
        if !enters {
            return Ok(());
        }
        let files =
            if entry.is_directory() { entries.linked_files()? } else { vec![entry.clone()] };
        for file in files {
            let (moved, mut paths): (Vec<_>, Vec<_>) =
                entries.paths(&file)?.into_iter().partition(|path| is_within(path, &from));
            if !moved.is_empty() {
                paths.extend(moved.iter().map(|path| [&to, &path[from.len()..]].concat()));
                self.check_one_owner(&paths)?;
            }
        }
        Ok(())
    }

    /// Like [`Self::check_grant`], for a name that is made, removed or renamed.
    pub fn check_grant_of_name(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
    ) -> Result<()> {
        self.check_grants(|| Ok(join(&tables.entries().path(parent)?, name)), Extent::Subtree)
    }

    /// The grant of the directory in which this path lies, as far as this node has applied the log.
    pub fn grant_of(&self, path: &[u8]) -> Option<Grant> {
        self.databases.cluster().applications().owner_of(path)?.1.grant
    }

    /// The epoch in which this node is the sole writer at this path.
    pub fn own_epoch(&self, path: &[u8]) -> Option<u64> {
        self.databases.cluster().own_epoch(path)
    }

    /// Whether this node is the sole writer of this file, or of the entries in this directory.
    pub fn is_sole_writer(&self, id: FileId) -> bool {
        !self.databases.cluster().applications().is_empty()
            && self.path(id).is_ok_and(|path| self.own_epoch(&path).is_some())
    }
}
