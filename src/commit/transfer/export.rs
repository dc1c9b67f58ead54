//! Reads a whole database in one read transaction, while applications use it: to export it, or to check it.
//!
//! Both see the database at one *position*, its transaction number and checksum. A *lost* database, whose damaged files
//! are being fetched from another node, cannot be read. One without an *incarnation* has no commit yet, and counts as
//! missing.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use crate::catalog::Catalog;
use crate::errors::disk_error;
use crate::retry::retry_while_busy;
use crate::visibility::Visibility;
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Copy;
use litefs_py_base::transfer::{Export, TransferError};
use litefs_py_store::{Image, JournalMode};

/// Begins to read a database in one read transaction. In WAL mode, writers go on. With a rollback journal, they
/// would have to wait for the whole download, so the database is first copied into `directory`, and they wait only for
/// that. This function blocks the thread.
///
/// # Errors
/// The database does not exist, it stays busy for longer than `timeout`, or the disk is full.
pub fn export(
    catalog: &Arc<Catalog>,
    name: &DatabaseName,
    directory: &Path,
    timeout: Duration,
) -> Result<Export, TransferError> {
    // The tree, the internal database of directories and files, first has to take in the changes that are logged
    // separately.
    if !Visibility::new(catalog).block_until_folded(name, timeout) {
        let why =
            "the last changes of files are not in the tree yet, which needs a quorum; try again";
        return Err(TransferError::Unavailable(why.to_owned()));
    }
    // Commits that write-behind has answered early are sent first. Without a quorum, the export has what is committed.
    let _ = block_on(catalog.shared().commit_pending(name.as_str().as_bytes(), timeout));
    let begun = retry_while_busy(timeout, || {
        let missing = || TransferError::Missing(format!("there is no database {name}"));
        let Some(database) = catalog.find(name) else { return Ok(Err(missing())) };
        if database.state().is_lost() {
            let why = format!("{name} was damaged here and is not fetched yet; ask another node");
            return Ok(Err(TransferError::Unavailable(why)));
        }
        if database.state().incarnation().is_none() {
            return Ok(Err(missing()));
        }
        database.store().readers().image().map(Ok)
    });
    let image = begun.map_err(|error| TransferError::Unavailable(error.to_string()))??;
    if image.mode != JournalMode::Wal {
        return copied(name, image, directory);
    }
    let position = Some(image.position);
    let bytes = image.bytes();
    Ok(Export { position, bytes, file: Box::new(image) })
}

/// Copies the image into a temporary file in `directory`, which ends its read transaction, and exports that file.
fn copied(
    name: &DatabaseName,
    mut image: Image,
    directory: &Path,
) -> Result<Export, TransferError> {
    let position = image.position;
    let bytes = image.bytes();
    let mut copy = || {
        let path = directory.join(format!("export-{}", rand::random::<u64>()));
        let mut file = File::options().read(true).write(true).create_new(true).open(&path)?;
        // The file is unlinked at once, so that it disappears when it is closed, whatever happens.
        fs::remove_file(&path)?;
        io::copy(&mut image, &mut file)?;
        io::Seek::rewind(&mut file)?;
        Ok(file)
    };
    let file = copy().map_err(|error| disk_error(name, &error))?;
    Ok(Export { position: Some(position), bytes, file: Box::new(file) })
}

/// Checks that the pages of a database add up to the checksum of its position.
///
/// Writers go on, but the WAL is not restarted meanwhile. `timeout` limits only the wait for the read transaction to
/// begin, and the thread then blocks until every page is read.
pub fn check(catalog: &Catalog, name: &DatabaseName, timeout: Duration) -> Copy {
    let begun = retry_while_busy(timeout, || {
        let Some(database) = catalog.find(name) else { return Ok(Err(Copy::Missing)) };
        if database.state().is_lost() {
            let why = "it is being fetched from another node".to_owned();
            return Ok(Err(Copy::Damaged { why }));
        }
        let Some(incarnation) = database.state().incarnation() else {
            return Ok(Err(Copy::Missing));
        };
        let snapshot = database.store().readers().snapshot(catalog.shared().group.own_id().0, 0)?;
        Ok(Ok((incarnation, snapshot)))
    });
    let (incarnation, mut snapshot) = match begun {
        Ok(Ok(begun)) => begun,
        Ok(Err(copy)) => return copy,
        Err(error) => return Copy::Unread { why: error.to_string() },
    };
    let position = snapshot.position;
    let pages = snapshot.pages;
    // The last read fails if the pages do not add up to the position's checksum.
    match io::copy(&mut snapshot, &mut io::sink()) {
        Ok(_) => Copy::Sound { incarnation, position, pages },
        Err(error) => Copy::Damaged { why: error.to_string() },
    }
}
