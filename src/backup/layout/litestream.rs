//! Recognises a bucket or directory that has a backup by Litestream, which litefs-py must not write into.

use crate::error::BackupError;
use crate::storage::Target;

/// How many directories of a target without a catalog are searched for files of Litestream.
const DIRECTORIES_SEARCHED: usize = 20;

/// Fails if Litestream has written to the target itself, or to a directory for each database.
pub fn check_for_litestream(target: &Target) -> Result<(), BackupError> {
    let mut names = target.storage.list("", "")?;
    for directory in names.clone().iter().take(DIRECTORIES_SEARCHED) {
        // Somebody else's directory, such as lost+found, need not be readable.
        names.extend(target.storage.list(directory, "").unwrap_or_default());
    }
    // These are the names of the top directories in Litestream's layouts.
    let version = names.iter().find_map(|name| match name.as_str() {
        "generations" => Some("0.3"),
        "ltx" | "0009" => Some("0.5"),
        _ => None,
    });
    version.map_or(Ok(()), |version| {
        Err(BackupError::Litestream { place: target.url_of(""), version })
    })
}
