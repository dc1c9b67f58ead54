//! Which node may write in the directory of an application.

use super::error::{FileError, Result};
use super::tables::{FileId, Tables, join};
use super::tree::Tree;
use litefs_py_base::applications::is_within;
use litefs_py_logic::cluster::applications::Grant;

impl Tree {
    /// Rule 55: fails if `path` lies in the directory of an application that this node may not write, so that an old
    /// instance changes no files. `moves`: the change also affects everything below the path. The path is only looked up
    /// if there are any applications.
    fn check_grants<P: AsRef<[u8]>>(
        &self,
        path: impl FnOnce() -> Result<P>,
        moves: bool,
    ) -> Result<()> {
        let shared = self.databases.shared();
        if shared.applications.borrow().is_empty() {
            return Ok(());
        }
        let path = path()?;
        let applications = shared.applications.borrow();
        let path = path.as_ref();
        for (name, application) in applications.all() {
            let directory = application.options.directory.as_bytes();
            let is_touched = is_within(path, directory) || (moves && is_within(directory, path));
            if is_touched && !application.may_write(shared.group.me()) {
                let why = format!(
                    "this directory belongs to the application {name}, which does not run here; write where it runs, or stop it"
                );
                return Err(FileError::refused(libc::EROFS, why));
            }
        }
        Ok(())
    }

    pub fn check_grant(&self, path: &[u8]) -> Result<()> {
        self.check_grants(|| Ok(path), false)
    }

    /// Like [`Self::check_grant`], for a change of an entry. One that has lost its name belongs to no application.
    pub fn check_grant_of(&self, tables: &Tables<'_>, id: FileId) -> Result<()> {
        self.check_grants(
            || tables.entries().named(id)?.map_or(Ok(Vec::new()), |_| tables.entries().path(id)),
            false,
        )
    }

    /// Like [`Self::check_grant`], for a name that is made, removed or renamed.
    pub fn check_grant_of_name(
        &self,
        tables: &Tables<'_>,
        parent: FileId,
        name: &[u8],
    ) -> Result<()> {
        self.check_grants(|| Ok(join(&tables.entries().path(parent)?, name)), true)
    }

    /// The grant of the directory in which this path lies, as far as this node has applied the log.
    pub fn grant_of(&self, path: &[u8]) -> Option<Grant> {
        self.databases.shared().applications.borrow().owner_of(path)?.1.grant
    }

    /// The epoch in which this node is the sole writer at this path.
    pub fn own_epoch(&self, path: &[u8]) -> Option<u64> {
        self.databases.shared().own_epoch(path)
    }

    /// Whether this node is the sole writer of this file, or of the entries in this directory.
    pub fn is_sole_writer(&self, id: FileId) -> bool {
        !self.databases.shared().applications.borrow().is_empty()
            && self.path(id).is_ok_and(|path| self.own_epoch(&path).is_some())
    }
}
