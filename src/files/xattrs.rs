//! Answers the calls on extended attributes (xattr(7)), which are rows of the replicated database of all files.

use std::sync::Arc;

use super::context::Context;
use super::error::{FileError, Result};
use super::queue::ChangeKind;
use super::records::ChangeScope;
use super::tables::{Action, FileId, Tables};

/// Whether the mount stores attributes of this name. It has no access control lists, capabilities or security labels,
/// because the kernel would not enforce them.
pub fn is_stored_xattr(name: &[u8]) -> bool {
    name.starts_with(b"user.") || name.starts_with(b"trusted.")
}

/// Answers the calls on extended attributes.
pub struct ExtendedAttributes {
    context: Arc<Context>,
}

impl ExtendedAttributes {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    pub fn xattr(&self, file: FileId, name: &[u8]) -> Result<Vec<u8>> {
        self.context
            .tree
            .read(|tables| tables.xattrs().get(file, name))?
            .ok_or(FileError::Errno(libc::ENODATA))
    }

    pub fn xattr_names(&self, file: FileId) -> Result<Vec<Vec<u8>>> {
        Ok(self
            .context
            .tree
            .read(|tables| tables.xattrs().all(file))?
            .into_iter()
            .map(|(name, _)| name)
            .collect())
    }

    /// Sets an attribute, or removes it if `value` is `None`. With `must_exist`, it fails unless the attribute exists
    /// (`Some(true)`), or unless it does not (`Some(false)`).
    pub async fn set_xattr(
        &self,
        file: FileId,
        name: &[u8],
        value: Option<&[u8]>,
        must_exist: Option<bool>,
    ) -> Result<()> {
        let kind = value.map_or(ChangeKind::Small, |value| ChangeKind::Content(value.len() as u64));
        let name = name.to_vec();
        let value = value.map(<[u8]>::to_vec);
        let tree = Arc::clone(&self.context.tree);
        let set = move |tables: &Tables<'_>| {
            let why = "a file without a name has no extended attributes; link it first";
            tables.entries().get(file)?.ok_or_else(|| FileError::refused(libc::EOPNOTSUPP, why))?;
            tree.check_entry_writable(tables, file)?;
            tables.perform(Action::Xattr {
                id: file,
                name: name.clone(),
                value: value.clone(),
                must_exist,
            })
        };
        self.context.recorder.change(ChangeScope::new(&[file], kind), set).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_that_the_kernel_would_have_to_enforce_are_not_stored() {
        let names =
            ["user.a", "trusted.a", "security.capability", "system.posix_acl_access", "user"];
        assert_eq!(
            names.map(|name| is_stored_xattr(name.as_bytes())),
            [true, true, false, false, false]
        );
    }
}
