//! The state file, which is the durable part of a node's own Raft snapshot.
//!
//! It has the replicated [`State`] as of one log entry: the cluster's metadata and the position of each database, but
//! not the databases' pages. The state machine writes it before the log is purged up to that entry, and after it has
//! installed a snapshot. A start reads it, and replays the log from there. The caller must have synced all databases up
//! to the file's entry before it writes the file, or the purge would drop entries that a database still lacks.
//!
//! Format: eight bytes of magic; the version, a CRC-32C of all that follows it, and the length of the metadata (4 bytes
//! each, big-endian); the metadata ([`WireMeta`], postcard); the state as [`State::encode`] writes it.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::wire::{WireMeta, decode_body, encode_body};
use litefs_py_logic::cluster::State;

const MAGIC: [u8; 8] = *b"LFSPYSTA";
const VERSION: u32 = 1;
/// The number of bytes before the metadata.
const HEADER: usize = 20;

/// Why the state file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    #[error("cannot read the state file {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("the state file {path} is damaged: {why}; take this node's data from another node")]
    Damaged { path: PathBuf, why: String },
    #[error(
        "the state file {path} is of version {version}, which this program does not know; use the \
         version of litefs-py that wrote it, or a later one"
    )]
    Version { path: PathBuf, version: u32 },
}

/// The state file of one Raft directory.
pub struct StateFile {
    path: PathBuf,
    /// The index of the last entry that the file includes, or `None` if it has none. It is locked while the file is
    /// written.
    index: Mutex<Option<u64>>,
}

impl StateFile {
    /// Reads the file in `directory`, and returns its content if there is one. The directory is synced first, because the
    /// log is purged by what the file says, and an earlier process may have ended between its rename and its sync.
    pub fn open(directory: &Path) -> Result<(Self, Option<(WireMeta, State)>), StateFileError> {
        let path = directory.join("state");
        let failed = |source| StateFileError::Io { path: path.clone(), source };
        File::open(directory).map_err(failed)?.sync_all().map_err(failed)?;
        let content = match std::fs::read(&path) {
            Ok(bytes) => Some(decode(&path, &bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(source) => return Err(StateFileError::Io { path, source }),
        };
        let index = content.as_ref().and_then(|(meta, _)| meta.applied).map(|id| id.index);
        Ok((Self { path, index: Mutex::new(index) }, content))
    }

    /// Writes the file durably, unless it already has a later entry: a snapshot may have been
    /// installed in the meantime.
    pub fn write(&self, meta: &WireMeta, state: &State) -> io::Result<()> {
        let mut written = self.index.lock();
        let index = meta.applied.map(|id| id.index);
        if index <= *written {
            return Ok(());
        }
        let temporary = self.path.with_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(&encode(meta, state))?;
        file.sync_all()?;
        std::fs::rename(&temporary, &self.path)?;
        File::open(self.path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        *written = index;
        Ok(())
    }
}

/// Returns the bytes of a state file with this content.
pub fn encode(meta: &WireMeta, state: &State) -> Vec<u8> {
    let meta = encode_body(meta);
    let mut bytes = Vec::from(MAGIC);
    bytes.extend(VERSION.to_be_bytes());
    bytes.extend([0; 4]);
    bytes.extend((meta.len() as u32).to_be_bytes());
    bytes.extend(meta);
    bytes.extend(state.encode());
    let crc = crc_fast::crc32_iscsi(bytes.get(16..).unwrap_or_default());
    if let Some(place) = bytes.get_mut(12..16) {
        place.copy_from_slice(&crc.to_be_bytes());
    }
    bytes
}

/// Checks and decodes the bytes of a state file. `path` is only for the errors.
pub fn decode(path: &Path, bytes: &[u8]) -> Result<(WireMeta, State), StateFileError> {
    let damaged = |why: String| StateFileError::Damaged { path: path.to_owned(), why };
    let number = |at: usize| {
        let four = bytes.get(at..).and_then(|rest| rest.first_chunk());
        four.map(|four| u32::from_be_bytes(*four)).ok_or_else(|| damaged("it is too short".into()))
    };
    if !bytes.starts_with(&MAGIC) {
        return Err(damaged("it does not begin with the magic bytes of a state file".into()));
    }
    let version = number(8)?;
    if version != VERSION {
        return Err(StateFileError::Version { path: path.to_owned(), version });
    }
    if number(12)? != crc_fast::crc32_iscsi(bytes.get(16..).unwrap_or_default()) {
        return Err(damaged("its checksum is wrong".into()));
    }
    let split = number(16)? as usize;
    let rest = bytes.get(HEADER..).unwrap_or_default();
    let (meta, state) =
        rest.split_at_checked(split).ok_or_else(|| damaged("it is too short".into()))?;
    let meta = decode_body("a position", meta).map_err(|error| damaged(error.to_string()))?;
    let state = State::decode(state).map_err(|error| damaged(error.to_string()))?;
    Ok((meta, state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::EntryId;

    fn meta(index: u64) -> WireMeta {
        WireMeta { applied: Some(EntryId { term: 1, index }), ..WireMeta::default() }
    }

    #[test]
    fn the_state_file_never_regresses_and_damage_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let (file, nothing) = StateFile::open(directory.path()).unwrap();
        assert!(nothing.is_none());
        let mut state = State::default();
        state.skip(EntryId { term: 1, index: 5 });
        file.write(&meta(5), &state).unwrap();
        file.write(&meta(4), &State::default()).unwrap();
        let (_, found) = StateFile::open(directory.path()).unwrap();
        assert_eq!(found, Some((meta(5), state)));

        let path = directory.path().join("state");
        let good = std::fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            std::fs::write(&path, &bad).unwrap();
            assert!(StateFile::open(directory.path()).is_err(), "byte {at} flipped");
            std::fs::write(&path, &good[..at]).unwrap();
            assert!(StateFile::open(directory.path()).is_err(), "cut at {at}");
        }
    }
}
