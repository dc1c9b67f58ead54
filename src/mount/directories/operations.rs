//! Classifies requests by what they mean for the locks of their caller.
//!
//! | Request | [`changes_metadata`] | [`may_write`] | [`relies_on_locks`] |
//! |---|---|---|---|
//! | Changes a name, an attribute or the size | Yes | Yes | Yes |
//! | Writes, allocates or takes a write lock | No | Yes | Yes, except for a mapping |
//! | Looks up, opens or takes a read lock | No | No | Yes |

use litefs_py_fuse::Operation;

/// Whether the request adds, removes or renames a name in a directory.
pub fn changes_name(operation: &Operation<'_>) -> bool {
    let (_, changed_name) = operation.describe();
    changed_name.is_some()
}

/// Whether the request may change names or attributes. Such a request fails if its caller has lost a lock. Writes are
/// not included, because they are checked later: those to an ordinary file when they are replicated, and those to a
/// database when their transaction commits.
pub fn changes_metadata(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Open { flags } => flags.truncates(),
        Operation::SetAttributes(_)
        | Operation::SetXattr { .. }
        | Operation::CreateUnnamed { .. } => true,
        _ => changes_name(operation),
    }
}

/// Whether the caller relies on its locks of directories, because it looks for the newest state or changes something.
pub fn relies_on_locks(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Lookup { .. }
        | Operation::Open { .. }
        | Operation::OpenDirectory
        | Operation::Allocate { .. } => true,
        // The pages of a mapping are written back by the kernel, and not by the program that holds the locks.
        Operation::Write { is_mapped, .. } => !is_mapped,
        Operation::SetLock(asked) => asked.kind != libc::F_UNLCK,
        _ => changes_metadata(operation),
    }
}

/// Whether the request changes something, or takes a lock in order to.
pub fn may_write(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Allocate { .. } | Operation::Write { .. } => true,
        Operation::SetLock(asked) => asked.kind == libc::F_WRLCK,
        _ => changes_metadata(operation),
    }
}
