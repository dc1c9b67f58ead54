//! Which requests depend on the locks of their caller.

use litefs_py_fuse::Operation;

/// Whether the request may change names or attributes. A change of content is checked with its draft (Rule 45), and a
/// transaction by its database.
pub fn is_change(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Open { flags } => flags.truncates(),
        Operation::SetAttributes(_)
        | Operation::SetXattr { .. }
        | Operation::CreateUnnamed { .. } => true,
        _ => operation.describe().1.is_some(),
    }
}

/// Whether the caller relies on its locks of directories: it looks for the newest state, or changes something.
pub fn relies_on_locks(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Lookup { .. }
        | Operation::Open { .. }
        | Operation::OpenDirectory
        | Operation::Allocate { .. } => true,
        Operation::Write { is_mapped, .. } => !is_mapped,
        Operation::SetLock(asked) => asked.kind != libc::F_UNLCK,
        _ => is_change(operation),
    }
}

/// Whether the request changes something, or takes a lock in order to.
pub fn may_write(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Allocate { .. } | Operation::Write { .. } => true,
        Operation::SetLock(asked) => asked.kind == libc::F_WRLCK,
        _ => is_change(operation),
    }
}
