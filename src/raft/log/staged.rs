//! Stores the payloads of transactions that are too large for an entry of the Raft log.
//!
//! Each such payload is a *staged file*, named by its SHA-256, and the entry holds only that [`StagedName`]. The node
//! that makes the transaction writes the file before it proposes the entry, and every other node fetches the file
//! before it accepts the entry. After a purge of the log, compaction removes the files that no entry names. A file that
//! was used lately is spared, because its entry may still be on its way.
//!
//! # Rules
//! - **A staged file is kept as long as a log entry refers to it.** Without it, a node that catches up finds an entry
//!   without its pages.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use litefs_py_base::{hex, unhex};
use litefs_py_logic::cluster::{Command, Payload};
use litefs_py_store::off_worker;

/// Identifies a staged file by the hash and the length of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StagedName {
    pub sha256: [u8; 32],
    /// The length in bytes.
    pub len: u64,
}

impl StagedName {
    /// The file that a command names, or `None` if the command has its whole payload inline.
    pub fn from_command(command: &Command) -> Option<Self> {
        match command.commit()?.payload {
            Payload::Staged { sha256, len } => Some(Self { sha256, len }),
            Payload::Inline(_) => None,
        }
    }
}

impl fmt::Display for StagedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.sha256))
    }
}

/// The staged files of a node. [`StagedDirectory`] is the real implementation.
pub trait StagedFiles: Send + Sync + 'static {
    /// Whether the file is there, complete and durable. Asking also delays its removal.
    fn has(&self, sha256: [u8; 32], len: u64) -> bool;
    /// Opens a file for reading.
    ///
    /// # Errors
    /// The file is not there, or cannot be opened.
    fn open(&self, sha256: [u8; 32]) -> io::Result<File>;
    /// Begins to write a file. It counts as there once [`StagedWriter::finish`] has returned.
    ///
    /// # Errors
    /// The file cannot be created.
    fn receive(&self, sha256: [u8; 32], len: u64) -> io::Result<Box<dyn StagedWriter>>;
    /// Removes the files that no entry of the log names. Files that were staged or asked for lately
    /// stay, because the entry that names them may still be on its way.
    ///
    /// # Errors
    /// A file cannot be removed.
    fn remove_unreferenced(&self, named: &HashSet<[u8; 32]>) -> io::Result<()>;
    /// Notes that the entries which named these files are purged. No other entry is likely to name them, so they may be
    /// removed sooner.
    fn note_purged(&self, _named: &HashSet<[u8; 32]>) {}
    /// Whether a file that [`Self::remove_unreferenced`] had to spare has been kept for long enough.
    fn is_removal_due(&self) -> bool {
        false
    }
}

/// A staged file that is being written. It is removed if this is dropped before [`Self::finish`].
pub trait StagedWriter: Write + Send {
    /// Checks the length and the hash, and makes the file durable.
    ///
    /// # Errors
    /// The content is not the one that was announced, or the disk failed.
    fn finish(self: Box<Self>) -> io::Result<()>;
}

/// An unreferenced file stays this long after it was last asked for. A commit that is waiting for its outcome keeps
/// asking.
const RETENTION: Duration = Duration::from_mins(10);

/// A file whose entry was purged stays for the retention divided by this. It is not removed at once, because a retried
/// commit can be in the log twice.
const PURGED_DIVISOR: u32 = 20;

/// When a file was last asked for, and how long it is kept from then on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LastUse {
    at: Instant,
    /// The retention is divided by this, which is 1 or [`PURGED_DIVISOR`].
    divisor: u32,
}

impl LastUse {
    fn now() -> Self {
        Self { at: Instant::now(), divisor: 1 }
    }
}

/// Keeps the staged files in one directory, each under its hash in hexadecimal.
pub struct StagedDirectory {
    path: PathBuf,
    retention: Duration,
    last_asked: Mutex<HashMap<[u8; 32], LastUse>>,
    /// Among the files that are kept only because they were used lately, the one that expires first.
    oldest_retained: Mutex<Option<LastUse>>,
    /// Files whose directory entry is known to be durable.
    durable: Mutex<HashSet<[u8; 32]>>,
    /// The next number for the name of a temporary file.
    next_part: AtomicU64,
}

impl StagedDirectory {
    /// Opens the directory, or creates it. Removes files that an earlier process left incomplete.
    ///
    /// # Errors
    /// The directory cannot be read or created.
    pub fn open(path: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(path)?;
        let mut last_asked = HashMap::new();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            match unhex(&entry.file_name().to_string_lossy()) {
                Some(sha256) => {
                    last_asked.insert(sha256, LastUse::now());
                }
                None => std::fs::remove_file(entry.path())?,
            }
        }
        Ok(Self {
            path: path.to_owned(),
            retention: RETENTION,
            oldest_retained: Mutex::new(last_asked.values().min().copied()),
            last_asked: Mutex::new(last_asked),
            durable: Mutex::default(),
            next_part: AtomicU64::new(0),
        })
    }

    /// Sets how long unreferenced files are kept. The default is ten minutes.
    #[must_use]
    pub fn keeping(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    fn file(&self, sha256: &[u8; 32]) -> PathBuf {
        self.path.join(hex(sha256))
    }

    fn note_asked(&self, sha256: [u8; 32]) {
        self.last_asked.lock().insert(sha256, LastUse::now());
    }

    fn kept_until(&self, last: LastUse) -> Instant {
        last.at + self.retention / last.divisor
    }

    /// Makes the directory entry of a file durable, unless it is known to be. The file may just
    /// have been renamed by another thread, or by an earlier process that ended before its sync.
    fn make_durable(&self, sha256: [u8; 32]) -> io::Result<()> {
        let mut durable = self.durable.lock();
        if !durable.contains(&sha256) {
            File::open(&self.path)?.sync_all()?;
            durable.insert(sha256);
        }
        Ok(())
    }
}

fn log_unsynced(error: &io::Error) {
    tracing::error!(%error, "cannot sync the directory of staged files: the file counts as missing");
}

impl StagedFiles for StagedDirectory {
    fn has(&self, sha256: [u8; 32], len: u64) -> bool {
        off_worker(|| {
            self.note_asked(sha256);
            // A file gets its final name only after its bytes are durable.
            let whole = std::fs::metadata(self.file(&sha256)).is_ok_and(|there| there.len() == len);
            whole && self.make_durable(sha256).inspect_err(log_unsynced).is_ok()
        })
    }

    fn open(&self, sha256: [u8; 32]) -> io::Result<File> {
        File::open(self.file(&sha256))
    }

    fn receive(&self, sha256: [u8; 32], len: u64) -> io::Result<Box<dyn StagedWriter>> {
        self.note_asked(sha256);
        let target = self.file(&sha256);
        let number = self.next_part.fetch_add(1, Ordering::Relaxed);
        let part = self.path.join(format!("{}.{number}.part", hex(&sha256)));
        let file = OpenOptions::new().write(true).create_new(true).open(&part)?;
        let hash = Sha256::new();
        let part = TemporaryFile { path: part, kept: false };
        Ok(Box::new(DirectoryWriter { file, part, target, sha256, left: len, hash }))
    }

    fn remove_unreferenced(&self, named: &HashSet<[u8; 32]>) -> io::Result<()> {
        let mut last_asked = self.last_asked.lock();
        last_asked.retain(|_, when| Instant::now() < self.kept_until(*when));
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            let Some(sha256) = unhex(&entry.file_name().to_string_lossy()) else { continue };
            if !named.contains(&sha256) && !last_asked.contains_key(&sha256) {
                self.durable.lock().remove(&sha256);
                std::fs::remove_file(entry.path())?;
            }
        }
        let retained = last_asked.iter().filter(|(sha256, _)| !named.contains(*sha256));
        *self.oldest_retained.lock() =
            retained.map(|(_, when)| *when).min_by_key(|when| self.kept_until(*when));
        Ok(())
    }

    fn note_purged(&self, named: &HashSet<[u8; 32]>) {
        let mut last_asked = self.last_asked.lock();
        for (_, last) in last_asked.iter_mut().filter(|(sha256, _)| named.contains(*sha256)) {
            last.divisor = PURGED_DIVISOR;
        }
    }

    fn is_removal_due(&self) -> bool {
        self.oldest_retained.lock().is_some_and(|when| Instant::now() >= self.kept_until(when))
    }
}

/// A temporary file, removed when dropped unless it was kept.
struct TemporaryFile {
    path: PathBuf,
    kept: bool,
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if !self.kept {
            let _ = off_worker(|| std::fs::remove_file(&self.path));
        }
    }
}

/// Writes a staged file under a temporary name, and renames it to `target` once it has the announced length and hash.
struct DirectoryWriter {
    file: File,
    part: TemporaryFile,
    target: PathBuf,
    sha256: [u8; 32],
    /// The number of bytes that have yet to be written.
    left: u64,
    hash: Sha256,
}

impl Write for DirectoryWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if bytes.len() as u64 > self.left {
            return Err(io::Error::other("the staged file is longer than announced"));
        }
        let written = self.file.write(bytes)?;
        self.hash.update(bytes.get(..written).unwrap_or_default());
        self.left -= written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl StagedWriter for DirectoryWriter {
    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if self.left != 0 {
            return Err(io::Error::other("the staged file is shorter than announced"));
        }
        if self.hash.finalize_reset().as_slice() != self.sha256 {
            return Err(io::Error::other("the hash of the staged file is not the announced one"));
        }
        self.file.sync_all()?;
        std::fs::rename(&self.part.path, &self.target)?;
        self.part.kept = true;
        let directory = self.target.parent().unwrap_or(Path::new("."));
        File::open(directory)?.sync_all()
    }
}

/// An implementation without any files, for a log that has no large transactions.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoStagedFiles;

impl StagedFiles for NoStagedFiles {
    fn has(&self, _: [u8; 32], _: u64) -> bool {
        false
    }

    fn open(&self, _: [u8; 32]) -> io::Result<File> {
        Err(io::ErrorKind::NotFound.into())
    }

    fn receive(&self, _: [u8; 32], _: u64) -> io::Result<Box<dyn StagedWriter>> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn remove_unreferenced(&self, _: &HashSet<[u8; 32]>) -> io::Result<()> {
        Ok(())
    }
}

/// Stores `bytes` as a staged file, for tests and small tools.
///
/// # Errors
/// It cannot be staged.
pub fn stage(files: &Arc<dyn StagedFiles>, bytes: &[u8]) -> io::Result<StagedName> {
    let name = StagedName { sha256: Sha256::digest(bytes).into(), len: bytes.len() as u64 };
    let mut writer = files.receive(name.sha256, name.len)?;
    writer.write_all(bytes)?;
    writer.finish()?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn a_staged_file_exists_only_when_finished_and_verified() {
        let directory = tempfile::tempdir().unwrap();
        let files: Arc<dyn StagedFiles> =
            Arc::new(StagedDirectory::open(directory.path()).unwrap());
        let name = stage(&files, b"pages").unwrap();
        assert!(files.has(name.sha256, 5));
        assert!(!files.has(name.sha256, 6));
        let mut bytes = Vec::new();
        files.open(name.sha256).unwrap().read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, b"pages");

        let other = [7; 32];
        let mut writer = files.receive(other, 5).unwrap();
        assert!(writer.write_all(b"too long").is_err());
        drop(writer);
        let mut writer = files.receive(other, 5).unwrap();
        writer.write_all(b"wrong").unwrap();
        assert!(writer.finish().is_err(), "another hash");
        let mut writer = files.receive(name.sha256, 5).unwrap();
        writer.write_all(b"pag").unwrap();
        assert!(writer.finish().is_err(), "too short");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1, "parts are gone");
    }

    /// No entry of the log may lose its pages.
    #[test]
    fn a_referenced_or_recent_staged_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let open = |stays| StagedDirectory::open(directory.path()).unwrap().keeping(stays);
        let files: Arc<dyn StagedFiles> = Arc::new(open(Duration::ZERO));
        let named = stage(&files, b"named").unwrap();
        let new = stage(&files, b"new").unwrap();
        let log = HashSet::from([named.sha256]);
        open(RETENTION).remove_unreferenced(&log).unwrap();
        assert!(files.has(new.sha256, 3), "asked for lately");
        files.remove_unreferenced(&log).unwrap();
        assert!(files.has(named.sha256, 5));
        assert!(!files.has(new.sha256, 3));
    }

    #[test]
    fn a_file_whose_entry_is_purged_goes_sooner_unless_it_is_asked_for_again() {
        let directory = tempfile::tempdir().unwrap();
        let files = StagedDirectory::open(directory.path()).unwrap();
        let sha256 = [7; 32];
        let time = || {
            let when = files.last_asked.lock()[&sha256];
            files.kept_until(when) - when.at
        };
        files.note_asked(sha256);
        files.note_purged(&HashSet::from([[8; 32]]));
        assert_eq!(time(), RETENTION);
        files.note_purged(&HashSet::from([sha256]));
        assert_eq!(time(), Duration::from_secs(30));
        files.note_asked(sha256);
        assert_eq!(time(), RETENTION);
    }

    #[test]
    fn a_removal_is_due_once_for_the_files_of_an_earlier_process() {
        let directory = tempfile::tempdir().unwrap();
        let open = |stays| StagedDirectory::open(directory.path()).unwrap().keeping(stays);
        assert!(!open(Duration::ZERO).is_removal_due());
        let name = stage(&(Arc::new(open(RETENTION)) as _), b"pages").unwrap();
        assert!(!open(RETENTION).is_removal_due());
        let files = open(Duration::ZERO);
        assert!(files.is_removal_due());
        files.remove_unreferenced(&HashSet::from([name.sha256])).unwrap();
        assert!(!files.is_removal_due());
    }
}
