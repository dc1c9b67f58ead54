//! Stores the LTX file of a transaction, which has its changed pages, and opens it again for applying.
//!
//! A small file goes into memory, and travels inside its Raft log entry. A large one is *staged*: it is written to the
//! staging directory under its SHA-256 hash, the entry has only that hash, and other nodes fetch the file separately.
//! A [`Payload`] describes either kind. Whoever encodes a transaction writes it to a [`LtxOutput`].

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Cursor, Read, Write};
use std::path::PathBuf;

use sha2::{Digest, Sha256};

use super::shared::Shared;
use litefs_py_logic::cluster::Payload;
use litefs_py_store::StoreError;

/// The size of the buffer through which a staged file is written.
const BUFFER_SIZE: usize = 1 << 20;

/// The destination of an LTX file that is being built.
pub(crate) enum LtxOutput {
    Memory(Vec<u8>),
    Staged(StagedWriter),
}

impl LtxOutput {
    /// Chooses the destination by `bytes`, the approximate size of the pages. `name` is the temporary name of a staged
    /// file, and must not be in use for another file that is being built.
    ///
    /// # Errors
    /// The file cannot be made.
    pub fn new(shared: &Shared, bytes: u64, name: &str) -> io::Result<Self> {
        if bytes > shared.settings.current().staged_above {
            Ok(LtxOutput::Staged(StagedWriter::new(shared, name)?))
        } else {
            // This is only an estimate, for compressed pages and the file's header.
            Ok(LtxOutput::Memory(Vec::with_capacity(bytes as usize / 2 + 256)))
        }
    }

    /// Completes the file, and returns what the log entry carries for it.
    ///
    /// # Errors
    /// The file cannot be made durable.
    pub fn finish(self, shared: &Shared) -> io::Result<Payload> {
        match self {
            // The spare capacity is freed, because the log keeps the payload in memory for a while.
            LtxOutput::Memory(bytes) => Ok(Payload::Inline(bytes.into_boxed_slice().into())),
            LtxOutput::Staged(staged) => staged.finish(shared),
        }
    }
}

impl Write for LtxOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            LtxOutput::Memory(memory) => memory.write(bytes),
            LtxOutput::Staged(staged) => staged.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            LtxOutput::Memory(_) => Ok(()),
            LtxOutput::Staged(staged) => staged.flush(),
        }
    }
}

/// A staged file that is being written. It is removed if it is dropped before it is finished.
pub(crate) struct StagedWriter {
    file: BufWriter<File>,
    hash: Sha256,
    len: u64,
    unfinished: UnfinishedFile,
}

/// The temporary path of an unfinished file, which is removed on drop unless `kept` is set.
struct UnfinishedFile {
    path: PathBuf,
    kept: bool,
}

impl Drop for UnfinishedFile {
    fn drop(&mut self) {
        if !self.kept {
            // If this fails, the file is overwritten or removed at the next start.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

impl StagedWriter {
    fn new(shared: &Shared, name: &str) -> io::Result<Self> {
        let path = shared.staging_directory.join(name);
        let file = BufWriter::with_capacity(BUFFER_SIZE, File::create(&path)?);
        let unfinished = UnfinishedFile { path, kept: false };
        Ok(Self { file, hash: Sha256::new(), len: 0, unfinished })
    }

    /// Syncs the file and renames it to its hash. That precedes the log entry, so that no entry is left without its
    /// pages.
    fn finish(self, shared: &Shared) -> io::Result<Payload> {
        let Self { file, hash, len, mut unfinished } = self;
        let sha256: [u8; 32] = hash.finalize().into();
        let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        // The node deletes staged files that no log entry refers to. This call protects the file until its entry
        // exists.
        shared.group.keep_staged(sha256, len);
        std::fs::rename(&unfinished.path, shared.staged_path(&sha256))?;
        unfinished.kept = true;
        File::open(&shared.staging_directory)?.sync_all()?;
        Ok(Payload::Staged { sha256, len })
    }
}

impl Write for StagedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hash.update(bytes.get(..written).unwrap_or_default());
        self.len += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Opens the LTX file of a transaction, which is either in the entry or staged.
pub fn open_payload(
    shared: &Shared,
    payload: &Payload,
) -> Result<Box<dyn Read + Send>, StoreError> {
    match payload {
        Payload::Inline(bytes) => Ok(Box::new(Cursor::new(bytes.clone()))),
        Payload::Staged { sha256, .. } => {
            let path = shared.staged_path(sha256);
            let file = File::open(&path).map_err(|source| StoreError::Io {
                what: "opening a staged transaction",
                path,
                source,
            })?;
            Ok(Box::new(BufReader::with_capacity(1 << 20, file)))
        }
    }
}

/// The size of a transaction's LTX file.
pub fn payload_bytes(payload: &Payload) -> u64 {
    match payload {
        Payload::Inline(bytes) => bytes.len() as u64,
        Payload::Staged { len, .. } => *len,
    }
}
