//! Writes a database into LiteFS's data directory (`litefs-py convert`).

use std::fs::{self, File};
use std::io::BufWriter;
use std::path::Path;

use super::ltx_files::ltx_name;
use litefs_py_base::durable;
use litefs_py_base::{Checksum, Position, Txid};
use litefs_py_logic::ltx::{EncoderV1, Header, WalSpan};
use litefs_py_store::{SqliteFile, SqliteFileError};

/// Bytes that are written at once.
const WRITE_BUFFER: usize = 1 << 20;

/// Fills a database's directory: the database file, and one LTX file that holds all of it and leads to
/// its position. Returns the checksum of the file that was written.
///
/// # Errors
/// A file could not be written, or, if `check` is set, SQLite found the database damaged.
pub fn make_for_litefs(
    database: &SqliteFile,
    directory: &Path,
    position: Position,
    timestamp_ms: i64,
    check: bool,
) -> Result<Checksum, SqliteFileError> {
    let ltx = directory.join("ltx");
    fs::create_dir_all(&ltx).map_err(SqliteFileError::io("create", &ltx))?;
    let checksum = database.copy_to(&directory.join("database"), position.checksum, check)?;
    let path = ltx.join(ltx_name(Txid(1), position.txid));
    let failed = |source| SqliteFileError::Ltx { path: path.clone(), source };
    let header = Header {
        page_size: database.page_size(),
        commit: database.pages(),
        min_txid: Txid(1),
        max_txid: position.txid,
        timestamp_ms,
        pre_apply: Checksum(0),
        node_id: 0,
        wal: WalSpan::default(),
    };
    let file = File::create_new(&path).map_err(SqliteFileError::io("create", &path))?;
    let mut snapshot =
        EncoderV1::new(BufWriter::with_capacity(WRITE_BUFFER, file), header).map_err(failed)?;
    database.each_page(|pgno, page| snapshot.page(pgno, page).map_err(failed))?;
    let (file, _) = snapshot.finish(position.checksum).map_err(failed)?;
    let file = file
        .into_inner()
        .map_err(|error| SqliteFileError::io("write", &path)(error.into_error()))?;
    file.sync_all().map_err(SqliteFileError::io("sync", &path))?;
    for changed in [&ltx, directory] {
        durable::sync_directory(changed).map_err(SqliteFileError::io("sync", changed))?;
    }
    Ok(checksum)
}
