//! Answers questions about the databases in LiteFS's data directory while LiteFS runs.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use super::ltx_files::{last_ltx, read_ends, txids};
use litefs_py_base::{Checksum, Position, Txid};
use litefs_py_logic::sqlite::{DatabaseHeader, header};
use litefs_py_store::SqliteFileError;

/// The position of each database, from its last LTX file. Databases that cannot be read are left
/// out.
///
/// # Errors
/// The directory cannot be listed.
pub fn litefs_positions(directory: &Path) -> Result<BTreeMap<String, Position>, SqliteFileError> {
    let dbs = directory.join("dbs");
    let listing = match fs::read_dir(&dbs) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        listing => listing.map_err(SqliteFileError::io("list", &dbs))?,
    };
    let mut positions = BTreeMap::new();
    for entry in listing {
        let path = entry.map_err(SqliteFileError::io("list", &dbs))?.path();
        let name = path.file_name().and_then(|name| name.to_str()).map(str::to_owned);
        if let Some(name) = name
            && let Ok(Some(ends)) = last_ltx(&path.join("ltx"))
        {
            positions.insert(name, ends.position);
        }
    }
    Ok(positions)
}

/// Size and journal mode of a database of LiteFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LitefsShape {
    /// In bytes.
    pub page_size: u32,
    pub pages: u32,
    pub is_wal: bool,
    pub wal_bytes: u64,
}

/// Reads the shape of one database. `None`: it has no LTX file yet, or cannot be read.
#[must_use]
pub fn litefs_shape(directory: &Path, database: &str) -> Option<LitefsShape> {
    let directory = directory.join("dbs").join(database);
    let ends = last_ltx(&directory.join("ltx")).ok()??;
    let mut first = [0; header::SIZE];
    File::open(directory.join("database")).ok()?.read_exact(&mut first).ok()?;
    let header = DatabaseHeader::parse(&first).ok()?;
    Some(LitefsShape {
        page_size: header.page_size,
        pages: ends.commit,
        is_wal: header.is_wal(),
        wal_bytes: fs::metadata(directory.join("wal")).map_or(0, |found| found.len()),
    })
}

/// The checksum that a database had after a transaction. `None`: LiteFS has removed the LTX files
/// that would tell it.
#[must_use]
pub fn litefs_checksum_at(directory: &Path, database: &str, txid: Txid) -> Option<Checksum> {
    let ltx = directory.join("dbs").join(database).join("ltx");
    for entry in fs::read_dir(ltx).ok()?.flatten() {
        let path = entry.path();
        let Some((min, max)) = txids(&path) else { continue };
        if max == txid.0 {
            return read_ends(&path).ok().map(|ends| ends.position.checksum);
        }
        // The file of the next transaction names the checksum before it. A snapshot, which begins
        // at transaction 1, names none.
        if min > 1 && min == txid.0 + 1 {
            return read_ends(&path).ok().map(|ends| ends.base);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{LitefsDatabase, fixture};

    #[test]
    fn positions_and_shapes_are_read_from_the_data_directory() {
        let directory = fixture();
        let positions = litefs_positions(&directory).unwrap();
        let listed = LitefsDatabase::list(&directory).unwrap();
        assert!(!listed.is_empty());
        for database in &listed {
            let name = database.name.as_str();
            assert_eq!(positions[name], database.position);
            let shape = litefs_shape(&directory, name).unwrap();
            assert!(shape.page_size >= 512 && shape.pages > 0, "{shape:?}");
            let at = |txid| litefs_checksum_at(&directory, name, Txid(txid));
            assert_eq!(at(database.position.txid.0), Some(database.position.checksum));
            assert_eq!(at(database.position.txid.0 + 1), None, "it is not there yet");
        }
        assert!(litefs_positions(&directory.join("nowhere")).unwrap().is_empty());
        assert_eq!(litefs_shape(&directory, "nothing"), None);
    }
}
