//! Reads the metadata in LiteFS's data directory: the positions and sizes of its databases, and the id of its cluster.
//!
//! The daemon calls this for what LiteFS's HTTP API does not report, and when LiteFS does not answer. Reading is safe
//! while LiteFS runs. The only write is [`write_litefs_cluster_id`].
//!
//! For each transaction, LiteFS writes an *LTX file* with the changed pages, `dbs/<name>/ltx/<min>-<max>.ltx`. The name
//! has the first and the last transaction id in the file, as 16 hexadecimal digits each. The header and the trailer
//! (parsed into a [`FileSummary`]) have the database's checksum before and after, so the pages are never read here. A
//! *position* is a transaction id with the checksum after it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::{fs, io};

use litefs_py_base::{Checksum, Position, Txid, durable};
use litefs_py_logic::ltx::{FileSummary, Header, Trailer};
use litefs_py_logic::sqlite::{DatabaseHeader, header};
use litefs_py_store::SqliteFileError;

/// Reads the position of each database from its last LTX file. Databases that cannot be read are left out.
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

/// The size and journal mode of a database of LiteFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LitefsShape {
    /// The size of a page, in bytes.
    pub page_size: u32,
    pub pages: u32,
    pub is_wal: bool,
    pub wal_bytes: u64,
}

/// Reads the size and journal mode of a database. Returns `None` if it has no LTX file yet, or cannot be read.
#[must_use]
pub fn litefs_shape(directory: &Path, database: &str) -> Option<LitefsShape> {
    let directory = directory.join("dbs").join(database);
    let ends = last_ltx(&directory.join("ltx")).ok()??;
    let mut first = [0; header::SIZE];
    File::open(directory.join("database")).ok()?.read_exact(&mut first).ok()?;
    let header = DatabaseHeader::parse(&first).ok()?;
    Some(LitefsShape {
        page_size: header.page_size,
        // `commit` is LTX's name for the size in pages after the transaction.
        pages: ends.commit,
        is_wal: header.is_wal(),
        wal_bytes: fs::metadata(directory.join("wal")).map_or(0, |found| found.len()),
    })
}

/// Finds the checksum that a database had after a transaction. Returns `None` if no LTX file states it, such as when
/// LiteFS has removed the old ones.
#[must_use]
pub fn litefs_checksum_at(directory: &Path, database: &str, txid: Txid) -> Option<Checksum> {
    let ltx = directory.join("dbs").join(database).join("ltx");
    for entry in fs::read_dir(ltx).ok()?.flatten() {
        let path = entry.path();
        let Some((min, max)) = txids(&path) else { continue };
        if max == txid.0 {
            return read_summary(&path).ok().map(|ends| ends.position.checksum);
        }
        // The file of the next transaction names the checksum before it. A snapshot, which begins
        // at transaction 1, names none.
        if min > 1 && min == txid.0 + 1 {
            return read_summary(&path).ok().map(|ends| ends.pre_apply);
        }
    }
    None
}

/// Reads the header and trailer of the LTX file with the highest transaction id. Returns `None` if there is no LTX file.
pub fn last_ltx(directory: &Path) -> Result<Option<FileSummary>, SqliteFileError> {
    let listing = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        listing => listing.map_err(SqliteFileError::io("list", directory))?,
    };
    let mut last: Option<(u64, PathBuf)> = None;
    for entry in listing {
        let path = entry.map_err(SqliteFileError::io("list", directory))?.path();
        let Some((_, max)) = txids(&path) else { continue };
        if last.as_ref().is_none_or(|(known, _)| max > *known) {
            last = Some((max, path));
        }
    }
    let Some((max, path)) = last else { return Ok(None) };
    let ends = read_summary(&path)?;
    if ends.position.txid.0 != max {
        let why = "its header names other transactions than its file name".to_owned();
        return Err(SqliteFileError::Damaged { path, why });
    }
    Ok(Some(ends))
}

/// The name of the file that holds these transactions.
pub fn ltx_name(min: Txid, max: Txid) -> String {
    format!("{:016x}-{:016x}.ltx", min.0, max.0)
}

/// Parses the first and the last transaction id out of the name of an LTX file.
pub fn txids(path: &Path) -> Option<(u64, u64)> {
    let name = path.file_name()?.to_str()?.strip_suffix(".ltx")?;
    let (min, max) = name.split_once('-')?;
    let number =
        |digits: &str| (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok()).flatten();
    Some((number(min)?, number(max)?))
}

/// Reads the header and the trailer of an LTX file.
pub fn read_summary(path: &Path) -> Result<FileSummary, SqliteFileError> {
    let mut file = File::open(path).map_err(SqliteFileError::io("open", path))?;
    let mut head = [0; Header::SIZE];
    let mut tail = [0; Trailer::SIZE];
    let mut read = || {
        file.read_exact(&mut head)?;
        let end = file.metadata()?.len();
        file.seek(SeekFrom::Start(end.saturating_sub(Trailer::SIZE as u64)))?;
        file.read_exact(&mut tail)
    };
    read().map_err(SqliteFileError::io("read", path))?;
    FileSummary::parse(&head, &tail)
        .map_err(|source| SqliteFileError::Ltx { path: path.to_owned(), source })
}

/// The file with LiteFS's id for the cluster (`setClusterID`, store.go).
const CLUSTER_ID_FILE: &str = "clusterid";

/// Reads LiteFS's id for the cluster. Returns an empty string if there is none.
pub fn litefs_cluster_id(directory: &Path) -> String {
    std::fs::read_to_string(directory.join(CLUSTER_ID_FILE)).unwrap_or_default().trim().to_owned()
}

/// Stores LiteFS's id for the cluster, durably.
pub fn write_litefs_cluster_id(directory: &Path, cluster_id: &str) -> io::Result<()> {
    durable::write(&directory.join(CLUSTER_ID_FILE), format!("{cluster_id}\n").as_bytes())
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

    /// Each file has the checksum before its transaction, so that is known even if the previous file is gone.
    #[test]
    fn the_checksums_of_consecutive_files_form_a_chain() {
        let directory = fixture();
        for database in LitefsDatabase::list(&directory).unwrap() {
            let name = database.name.as_str();
            let ltx = directory.join("dbs").join(name).join("ltx");
            let mut files: Vec<PathBuf> =
                fs::read_dir(&ltx).unwrap().map(|entry| entry.unwrap().path()).collect();
            files.sort();
            for pair in files.windows(2) {
                let ends = pair.iter().map(|path| read_summary(path).unwrap()).collect::<Vec<_>>();
                assert_eq!(ends[0].position.checksum, ends[1].pre_apply, "{pair:?}");
            }
        }
    }
}
