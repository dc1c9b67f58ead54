//! The LTX files of one database in LiteFS's data directory.
//!
//! Their names hold the first and the last transaction as 16 hexadecimal digits each. Only the
//! header and the trailer of a file are read here, because they hold everything that is needed.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use litefs_py_base::Txid;
use litefs_py_logic::ltx::{Ends, Header, Trailer};
use litefs_py_store::SqliteFileError;

/// Reads the ends of the file with the highest transaction. `None`: there is no LTX file.
pub fn last_ltx(directory: &Path) -> Result<Option<Ends>, SqliteFileError> {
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
    let ends = read_ends(&path)?;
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

/// The first and the last transaction, from a name that [`ltx_name`] made.
pub fn txids(path: &Path) -> Option<(u64, u64)> {
    let name = path.file_name()?.to_str()?.strip_suffix(".ltx")?;
    let (min, max) = name.split_once('-')?;
    let number =
        |digits: &str| (digits.len() == 16).then(|| u64::from_str_radix(digits, 16).ok()).flatten();
    Some((number(min)?, number(max)?))
}

/// Reads the header and the trailer of an LTX file.
pub fn read_ends(path: &Path) -> Result<Ends, SqliteFileError> {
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
    Ends::parse(&head, &tail)
        .map_err(|source| SqliteFileError::Ltx { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::{LitefsDatabase, fixture};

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
                let ends = pair.iter().map(|path| read_ends(path).unwrap()).collect::<Vec<_>>();
                assert_eq!(ends[0].position.checksum, ends[1].base, "{pair:?}");
            }
        }
    }
}
