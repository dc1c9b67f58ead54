//! Answers the requests about extended attributes, which are stored in the *tree* of directories and ordinary files.

use std::os::unix::ffi::OsStrExt;

use rustix::fs::XattrFlags;

use super::call::{Answer, Call, Result, errno};
use litefs_py_files::{FileId, Subject, is_stored_xattr};
use litefs_py_fuse::Operation;

pub fn is_about_xattrs(operation: &Operation<'_>) -> bool {
    matches!(
        operation,
        Operation::GetXattr { .. } | Operation::ListXattrs { .. } | Operation::SetXattr { .. }
    )
}

/// Whether the request names an extended attribute that the mount never stores, so that the answer is EOPNOTSUPP for
/// every file. The kernel asks for `security.capability` before each write that goes through its cache
/// (`file_remove_privs`), so this has to be quick.
pub fn is_unsupported_xattr(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::GetXattr { name, .. } | Operation::SetXattr { name, .. } => {
            !is_stored_xattr(name.as_bytes())
        }
        _ => false,
    }
}

impl Call<'_> {
    /// Answers a request about extended attributes. `file` is `None` for a file without an entry in the tree, such as a
    /// database's `-wal`, which has no extended attributes.
    pub async fn on_xattrs(&self, file: Option<FileId>) -> Result<Answer> {
        let Some(file) = file else {
            return match self.request.operation {
                Operation::ListXattrs { len } => Ok(Answer::Xattr(Vec::new(), len)),
                Operation::GetXattr { .. } => errno(libc::ENODATA),
                _ => errno(libc::EOPNOTSUPP),
            };
        };
        self.tree.await_announced(Subject::Entry(file)).await;
        match self.request.operation {
            Operation::GetXattr { name, len } => {
                Ok(Answer::Xattr(self.tree.xattrs.xattr(file, name.as_bytes())?, len))
            }
            Operation::ListXattrs { len } => {
                let mut names = self.tree.xattrs.xattr_names(file)?;
                // xattr(7): only privileged processes see these.
                names.retain(|name| self.request.uid == 0 || !name.starts_with(b"trusted."));
                let terminated = names.into_iter().flat_map(|name| name.into_iter().chain([0]));
                Ok(Answer::Xattr(terminated.collect(), len))
            }
            Operation::SetXattr { name, value, flags } => {
                let flags = XattrFlags::from_bits_retain(flags);
                // A `value` of `None` removes the attribute. With `Some(true)` here, the attribute must exist already,
                // and with `Some(false)` it must not. With `None`, either is fine.
                let must_exist = if self.request.is_resent() {
                    // The kernel has resent the request after a restart, and the previous daemon may have made the
                    // change.
                    None
                } else if value.is_none() || flags.contains(XattrFlags::REPLACE) {
                    Some(true)
                } else if flags.contains(XattrFlags::CREATE) {
                    Some(false)
                } else {
                    None
                };
                let set = self.tree.xattrs.set_xattr(file, name.as_bytes(), value, must_exist);
                set.await.map(|()| Answer::Done)
            }
            _ => errno(libc::EINVAL),
        }
    }
}
