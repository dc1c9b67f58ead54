//! Tests whether a backup *target* (a bucket or a directory) works, without touching the backup in it.

use crate::error::BackupError;
use crate::layout::Catalog;
use crate::storage::Target;
use litefs_py_config::BackupTarget;

/// Fails unless a leader could use this target: it is read, and a small file is created, read and removed. Whose backup
/// it has is left to the claim, because an operator may take that over.
pub fn check_target(settings: &BackupTarget) -> Result<(), BackupError> {
    let target = Target::open(settings)?;
    match Catalog::read(&target) {
        Ok(_) | Err(BackupError::NoCatalog { .. }) => {}
        Err(error) => return Err(error),
    }
    let name = format!(".probe-{:016x}", rand::random::<u64>());
    target.storage.create(&name, &target.seal(&name, name.as_bytes())?)?;
    let read = target.read_all(&name, name.len() as u64);
    target.storage.remove(std::slice::from_ref(&name))?;
    if read? == name.as_bytes() {
        Ok(())
    } else {
        Err(target.damaged(&name, "it is not what was written"))
    }
}
