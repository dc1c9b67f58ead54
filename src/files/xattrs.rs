//! Extended attributes (xattr(7)).

use super::error::{FileError, Result};
use super::queue::Kind;
use super::records::Scope;
use super::state::Files;
use super::tables::{Action, FileId, Tables};

/// Whether the mount stores attributes of this name. It has no access control lists, capabilities or security labels,
/// because the kernel would not enforce them.
pub fn is_stored_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.") || name.starts_with(b"trusted.")
}

impl Files {
    pub fn xattr(&self, file: FileId, name: &[u8]) -> Result<Vec<u8>> {
        self.tree
            .read(|tables| tables.xattrs().get(file, name))?
            .ok_or(FileError::Errno(libc::ENODATA))
    }

    pub fn xattr_names(&self, file: FileId) -> Result<Vec<Vec<u8>>> {
        Ok(self
            .tree
            .read(|tables| tables.xattrs().all(file))?
            .into_iter()
            .map(|(name, _)| name)
            .collect())
    }

    /// Without a value it removes the attribute. `must_exist`: it fails unless the attribute is there, or unless it is
    /// not.
    pub async fn set_xattr(
        &self,
        file: FileId,
        name: &[u8],
        value: Option<&[u8]>,
        must_exist: Option<bool>,
    ) -> Result<()> {
        let kind = value.map_or(Kind::Small, |value| Kind::Content(value.len() as u64));
        let name = name.to_vec();
        let value = value.map(<[u8]>::to_vec);
        let set = move |files: &Self, tables: &Tables<'_>| {
            let why = "a file without a name has no extended attributes; link it first";
            tables.entries().get(file)?.ok_or_else(|| FileError::refused(libc::EOPNOTSUPP, why))?;
            files.tree.check_grant_of(tables, file)?;
            tables.perform(Action::Xattr {
                id: file,
                name: name.clone(),
                value: value.clone(),
                must_exist,
            })
        };
        self.perform(Scope::of(&[file], kind), set).await
    }
}
