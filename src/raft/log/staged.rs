//! Stores the payloads of transactions that are too large for an entry of the Raft log.
//!
//! Each such payload is a *staged file*, named by its SHA-256, and the entry holds only that [`StagedName`]. The node
//! that makes the transaction writes the file before it proposes the entry, and every other node fetches the file
//! before it accepts the entry.
//!
//! So a file exists for a while before any entry refers to it, and must not be removed in that time. A file is removed
//! only when both of these hold:
//! - No entry of the log refers to it.
//! - Its *retention* is over: some time has passed since its last *use*, which is a call of [`StagedFiles::receive`] or
//!   [`StagedFiles::has`] for it.
//!
//! The task that compacts the log calls [`StagedFiles::note_purged`] and [`StagedFiles::remove_unreferenced`] after each
//! purge, and again whenever [`StagedFiles::is_removal_due`] says so.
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
        match command.single_commit()?.payload {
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
    /// Whether the file exists with this length, and is durable. The call counts as a use of the file, so that the file
    /// is not removed before the caller has put its entry into the log.
    fn confirm_and_retain(&self, sha256: [u8; 32], len: u64) -> bool;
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
    /// Removes each file whose hash is not in `referenced`, unless its retention is still running.
    ///
    /// # Errors
    /// A file cannot be removed.
    fn remove_unreferenced(&self, referenced: &HashSet<[u8; 32]>) -> io::Result<()>;
    /// Notes that the entries which referred to these files are purged. No other entry is likely to refer to the files,
    /// so their retention is shortened.
    fn note_purged(&self, _hashes: &HashSet<[u8; 32]>) {}
    /// Whether the retention has ended for a file that the last [`Self::remove_unreferenced`] had to keep, so that
    /// another call would remove something.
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

/// An unreferenced file stays this long after its last use. A commit that waits for its outcome renews that use again
/// and again.
const RETENTION: Duration = Duration::from_mins(10);

/// The retention is divided by this for a file whose entry was purged. Such a file is not removed at once, because a
/// commit that was retried may get a second entry, which refers to the same file.
const PURGED_DIVISOR: u32 = 20;

/// When a file was last used, and how long it is kept from then on.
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
    /// The last use of each file, by its hash. [`StagedFiles::remove_unreferenced`] forgets those whose retention is
    /// over.
    last_uses: Mutex<HashMap<[u8; 32], LastUse>>,
    /// Among the unreferenced files that had to be kept, the last use of the one whose retention ends first.
    next_to_expire: Mutex<Option<LastUse>>,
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
        let mut last_uses = HashMap::new();
        for entry in std::fs::read_dir(path)? {
            let entry = entry?;
            match unhex(&entry.file_name().to_string_lossy()) {
                // The earlier process's uses are unknown, so the retention of each complete file begins anew.
                Some(sha256) => {
                    last_uses.insert(sha256, LastUse::now());
                }
                // Any other name is that of a temporary file.
                None => std::fs::remove_file(entry.path())?,
            }
        }
        Ok(Self {
            path: path.to_owned(),
            retention: RETENTION,
            next_to_expire: Mutex::new(last_uses.values().min().copied()),
            last_uses: Mutex::new(last_uses),
            durable: Mutex::default(),
            next_part: AtomicU64::new(0),
        })
    }

    /// Sets how long unreferenced files are kept. The default is ten minutes.
    #[must_use]
    pub fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    fn file(&self, sha256: &[u8; 32]) -> PathBuf {
        self.path.join(hex(sha256))
    }

    fn note_use(&self, sha256: [u8; 32]) {
        self.last_uses.lock().insert(sha256, LastUse::now());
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
    fn confirm_and_retain(&self, sha256: [u8; 32], len: u64) -> bool {
        // `off_worker` hands this thread's other async tasks to another thread while the disk is accessed.
        off_worker(|| {
            self.note_use(sha256);
            // A file gets its final name only after its bytes are durable, so only the name may still need a sync.
            let exists = std::fs::metadata(self.file(&sha256)).is_ok_and(|file| file.len() == len);
            exists && self.make_durable(sha256).inspect_err(log_unsynced).is_ok()
        })
    }

    fn open(&self, sha256: [u8; 32]) -> io::Result<File> {
        File::open(self.file(&sha256))
    }

    fn receive(&self, sha256: [u8; 32], len: u64) -> io::Result<Box<dyn StagedWriter>> {
        self.note_use(sha256);
        let target = self.file(&sha256);
        let number = self.next_part.fetch_add(1, Ordering::Relaxed);
        let part = self.path.join(format!("{}.{number}.part", hex(&sha256)));
        let file = OpenOptions::new().write(true).create_new(true).open(&part)?;
        let hash = Sha256::new();
        let part = TemporaryFile { path: part, kept: false };
        Ok(Box::new(DirectoryWriter { file, part, target, sha256, left: len, hash }))
    }

    fn remove_unreferenced(&self, referenced: &HashSet<[u8; 32]>) -> io::Result<()> {
        // The lock is held to the end, so that no file is used between the decision and its removal.
        let mut last_uses = self.last_uses.lock();
        last_uses.retain(|_, last_use| Instant::now() < self.kept_until(*last_use));
        for entry in std::fs::read_dir(&self.path)? {
            let entry = entry?;
            let Some(sha256) = unhex(&entry.file_name().to_string_lossy()) else { continue };
            if !referenced.contains(&sha256) && !last_uses.contains_key(&sha256) {
                self.durable.lock().remove(&sha256);
                std::fs::remove_file(entry.path())?;
            }
        }
        let retained = last_uses.iter().filter(|(sha256, _)| !referenced.contains(*sha256));
        *self.next_to_expire.lock() = retained
            .map(|(_, last_use)| *last_use)
            .min_by_key(|last_use| self.kept_until(*last_use));
        Ok(())
    }

    fn note_purged(&self, hashes: &HashSet<[u8; 32]>) {
        let mut last_uses = self.last_uses.lock();
        for (_, last_use) in last_uses.iter_mut().filter(|(sha256, _)| hashes.contains(*sha256)) {
            last_use.divisor = PURGED_DIVISOR;
        }
    }

    fn is_removal_due(&self) -> bool {
        self.next_to_expire
            .lock()
            .is_some_and(|last_use| Instant::now() >= self.kept_until(last_use))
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
    /// The hash that the content must have.
    sha256: [u8; 32],
    /// The number of bytes that have yet to be written.
    left: u64,
    /// The hash of the bytes that were written so far.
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
    fn confirm_and_retain(&self, _: [u8; 32], _: u64) -> bool {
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
        assert!(files.confirm_and_retain(name.sha256, 5));
        assert!(!files.confirm_and_retain(name.sha256, 6));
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
        let open = |stays| StagedDirectory::open(directory.path()).unwrap().with_retention(stays);
        let files: Arc<dyn StagedFiles> = Arc::new(open(Duration::ZERO));
        let named = stage(&files, b"named").unwrap();
        let new = stage(&files, b"new").unwrap();
        let log = HashSet::from([named.sha256]);
        open(RETENTION).remove_unreferenced(&log).unwrap();
        assert!(files.confirm_and_retain(new.sha256, 3), "asked for lately");
        files.remove_unreferenced(&log).unwrap();
        assert!(files.confirm_and_retain(named.sha256, 5));
        assert!(!files.confirm_and_retain(new.sha256, 3));
    }

    #[test]
    fn a_file_whose_entry_is_purged_goes_sooner_unless_it_is_asked_for_again() {
        let directory = tempfile::tempdir().unwrap();
        let files = StagedDirectory::open(directory.path()).unwrap();
        let sha256 = [7; 32];
        let time = || {
            let when = files.last_uses.lock()[&sha256];
            files.kept_until(when) - when.at
        };
        files.note_use(sha256);
        files.note_purged(&HashSet::from([[8; 32]]));
        assert_eq!(time(), RETENTION);
        files.note_purged(&HashSet::from([sha256]));
        assert_eq!(time(), Duration::from_secs(30));
        files.note_use(sha256);
        assert_eq!(time(), RETENTION);
    }

    #[test]
    fn a_removal_is_due_once_for_the_files_of_an_earlier_process() {
        let directory = tempfile::tempdir().unwrap();
        let open = |stays| StagedDirectory::open(directory.path()).unwrap().with_retention(stays);
        assert!(!open(Duration::ZERO).is_removal_due());
        let name = stage(&(Arc::new(open(RETENTION)) as _), b"pages").unwrap();
        assert!(!open(RETENTION).is_removal_due());
        let files = open(Duration::ZERO);
        assert!(files.is_removal_due());
        files.remove_unreferenced(&HashSet::from([name.sha256])).unwrap();
        assert!(!files.is_removal_due());
    }
}
