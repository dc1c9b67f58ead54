//! Writes a database into the data directory of a node that does not run (`litefs-py convert`, `init --restore`).

use std::fs;
use std::io;
use std::path::Path;

use crate::external::error::SqliteFileError;
use crate::external::sqlite_file::SqliteFile;
use crate::record::Record;
use litefs_py_base::Checksum;
use litefs_py_base::durable;

/// Fills the directory of a slot with a copy of the database and its record. Returns the checksum of the copy.
///
/// # Errors
/// The file system reports an error, or `check` is set and SQLite found the database damaged.
pub fn make_slot(
    database: &SqliteFile,
    directory: &Path,
    record: &Record,
    check: bool,
) -> Result<Checksum, SqliteFileError> {
    fs::create_dir_all(directory).map_err(SqliteFileError::io("make", directory))?;
    let sum = database.copy_to(&directory.join("database"), record.position.checksum, check)?;
    write_record(directory, record)
        .map_err(SqliteFileError::io("write the record in", directory))?;
    Ok(sum)
}

/// Makes the directory of a slot, and moves into it a file that is at the record's position.
///
/// # Errors
/// The file system reports an error.
pub fn move_into_slot(file: &Path, directory: &Path, record: &Record) -> io::Result<()> {
    durable::make_directory(directory)?;
    durable::take(file, &directory.join("database"))?;
    write_record(directory, record)
}

fn write_record(directory: &Path, record: &Record) -> io::Result<()> {
    durable::write(&directory.join("record"), &record.encode().map_err(io::Error::other)?)
}
