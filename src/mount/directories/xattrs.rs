//! Requests about extended attributes.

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

/// Whether the answer is EOPNOTSUPP for every file. The kernel asks for `security.capability` before each write that
/// goes through its cache (`file_remove_privs`), so this has to be quick.
pub fn is_unsupported_xattr(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::GetXattr { name, .. } | Operation::SetXattr { name, .. } => {
            !is_stored_xattr(name.as_bytes())
        }
        _ => false,
    }
}

impl Call<'_> {
    /// `file` is the file's entry in the tree, if it has one.
    pub async fn on_xattrs(&self, file: Option<FileId>) -> Result<Answer> {
        let Some(file) = file else {
            return match self.request.operation {
                Operation::ListXattrs { len } => Ok(Answer::Xattr(Vec::new(), len)),
                Operation::GetXattr { .. } => errno(libc::ENODATA),
                _ => errno(libc::EOPNOTSUPP),
            };
        };
        self.files.await_announced(Subject::Entry(file)).await;
        match self.request.operation {
            Operation::GetXattr { name, len } => {
                Ok(Answer::Xattr(self.files.xattrs.xattr(file, name.as_bytes())?, len))
            }
            Operation::ListXattrs { len } => {
                let mut names = self.files.xattrs.xattr_names(file)?;
                // xattr(7): only privileged processes see these.
                names.retain(|name| self.request.uid == 0 || !name.starts_with(b"trusted."));
                let ended = names.into_iter().flat_map(|name| name.into_iter().chain([0]));
                Ok(Answer::Xattr(ended.collect(), len))
            }
            Operation::SetXattr { name, value, flags } => {
                let flags = XattrFlags::from_bits_retain(flags);
                let must_exist = if value.is_none() || flags.contains(XattrFlags::REPLACE) {
                    Some(true)
                } else {
                    flags.contains(XattrFlags::CREATE).then_some(false)
                };
                // The previous daemon may have done it already.
                let must_exist = must_exist.filter(|_| !self.request.is_resent());
                let set = self.files.xattrs.set_xattr(file, name.as_bytes(), value, must_exist);
                set.await.map(|()| Answer::Done)
            }
            _ => errno(libc::EINVAL),
        }
    }
}
