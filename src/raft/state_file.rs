//! The state file, which is the durable part of a node's own Raft snapshot.
//!
//! It has the replicated [`State`] as of one log entry: the cluster's metadata and the position of each database, but
//! not the databases' pages. The state machine writes it before the log is purged up to that entry, and after it has
//! installed a snapshot. A start reads it, and replays the log from there. The caller must have synced all databases up
//! to the file's entry before it writes the file, or the purge would drop entries that a database still lacks.
//!
//! Format: eight bytes of magic; the version, a CRC-32C of all that follows it, and the length of the metadata (4 bytes
//! each, big-endian); the metadata, which is the last applied entry and Raft's members ([`WireMeta`], in postcard); the
//! state as [`State::encode`] writes it.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::wire::{WireMeta, decode_body, encode_body};
use litefs_py_logic::cluster::State;

const MAGIC: [u8; 8] = *b"LFSPYSTA";
const VERSION: u32 = 1;
/// The offsets of the three numbers in the header. The CRC covers everything from the length of the metadata on.
const VERSION_OFFSET: usize = 8;
const CRC_OFFSET: usize = 12;
const META_LEN_OFFSET: usize = 16;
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
    /// Reads the file in `directory`, and returns its content if the file exists.
    ///
    /// The directory is synced first. An earlier process may have renamed the file into place and ended before its
    /// sync. If this process purged the log up to the file's entry, a power loss could then bring back the older file.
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

    /// Writes the file durably, unless it already includes this entry or a later one. That happens if a snapshot from
    /// the leader was installed after the caller took its copy of the state.
    pub fn write(&self, meta: &WireMeta, state: &State) -> io::Result<()> {
        let mut stored_index = self.index.lock();
        let index = meta.applied.map(|id| id.index);
        // `None`, for no entry, is less than any index.
        if index <= *stored_index {
            return Ok(());
        }
        let temporary = self.path.with_extension("new");
        let mut file = File::create(&temporary)?;
        file.write_all(&encode(meta, state))?;
        file.sync_all()?;
        std::fs::rename(&temporary, &self.path)?;
        File::open(self.path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        *stored_index = index;
        Ok(())
    }
}

/// Returns the bytes of a state file with this content.
pub fn encode(meta: &WireMeta, state: &State) -> Vec<u8> {
    let meta = encode_body(meta);
    let mut bytes = Vec::from(MAGIC);
    bytes.extend(VERSION.to_be_bytes());
    // Room for the CRC, which is filled in below.
    bytes.extend([0; 4]);
    bytes.extend((meta.len() as u32).to_be_bytes());
    bytes.extend(meta);
    bytes.extend(state.encode());
    let crc = crc_fast::crc32_iscsi(bytes.get(META_LEN_OFFSET..).unwrap_or_default());
    if let Some(place) = bytes.get_mut(CRC_OFFSET..META_LEN_OFFSET) {
        place.copy_from_slice(&crc.to_be_bytes());
    }
    bytes
}

/// Checks and decodes the bytes of a state file. `path` is only for the errors.
pub fn decode(path: &Path, bytes: &[u8]) -> Result<(WireMeta, State), StateFileError> {
    let damaged = |why: String| StateFileError::Damaged { path: path.to_owned(), why };
    let read_u32 = |offset: usize| {
        let four = bytes.get(offset..).and_then(|rest| rest.first_chunk());
        four.map(|four| u32::from_be_bytes(*four)).ok_or_else(|| damaged("it is too short".into()))
    };
    if !bytes.starts_with(&MAGIC) {
        return Err(damaged("it does not begin with the magic bytes of a state file".into()));
    }
    let version = read_u32(VERSION_OFFSET)?;
    if version != VERSION {
        return Err(StateFileError::Version { path: path.to_owned(), version });
    }
    let covered = bytes.get(META_LEN_OFFSET..).unwrap_or_default();
    if read_u32(CRC_OFFSET)? != crc_fast::crc32_iscsi(covered) {
        return Err(damaged("its checksum is wrong".into()));
    }
    let meta_len = read_u32(META_LEN_OFFSET)? as usize;
    let rest = bytes.get(HEADER..).unwrap_or_default();
    let (meta, state) =
        rest.split_at_checked(meta_len).ok_or_else(|| damaged("it is too short".into()))?;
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
