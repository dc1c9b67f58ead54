//! A small memory-mapped file through which the daemon tells an application's proxy how far its changes are replicated.
//!
//! With write-behind, an application's changes return before a quorum has them. The *guard*, the separate process that
//! supervises the application and proxies its clients, must hold each answer back until the changes before it are safe
//! (the *output gate*). It checks that after every read, so it looks at shared memory and does not ask the daemon.
//!
//! The daemon numbers the changes, and writes two counters with [`CountersWriter`]: *made*, the number of the newest
//! change, and *settled*, up to which a quorum has them. The guard reads them with [`Counters`]. There is one file for
//! each *epoch*, one period in which this machine may run the application. It lies beside the socket of the daemon's
//! API.
//!
//! The file's first line is the kernel's boot id, because the counters mean nothing after a reboot. Three `u64` follow
//! at byte 64: a random id of the file, *made* and *settled*.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use memmap2::{MmapOptions, MmapRaw};

use litefs_py_base::procfs;

/// The indexes of the three numbers, with the file seen as an array of `u64`.
const ID: usize = 8;
const MADE: usize = 9;
const SETTLED: usize = 10;
const FILE_BYTES: usize = 8 * (SETTLED + 1);

/// Returns the path of the file for an epoch, given that of the API's socket.
pub fn counters_path(socket: &Path, epoch: u64) -> PathBuf {
    socket.with_added_extension(format!("output-gate-{epoch}"))
}

/// Opens the counters that an earlier daemon has left beside the socket, each with its epoch. Removes those from before a
/// reboot, and any others that cannot be opened.
pub fn find_counters(socket: &Path) -> Vec<(u64, CountersWriter)> {
    let open = |entry: fs::DirEntry| {
        // The directory has other files too. Ours are those whose name `counters_path` gives for the number at its end.
        let file_name = entry.file_name();
        let (_, last_part) = file_name.to_str()?.rsplit_once('-')?;
        let epoch = last_part.parse().ok()?;
        let path = counters_path(socket, epoch);
        if path != entry.path() {
            return None;
        }
        let Ok(file) = CountersWriter::open(path) else {
            let _ = fs::remove_file(entry.path());
            return None;
        };
        Some((epoch, file))
    };
    let Some(Ok(entries)) = socket.parent().map(fs::read_dir) else { return Vec::new() };
    entries.filter_map(Result::ok).filter_map(open).collect()
}

/// A mapping of the file, with read access to the counters.
pub struct CountersReader(MmapRaw);

impl CountersReader {
    /// Maps the file read-only.
    ///
    /// # Errors
    /// The file cannot be read, or is not of this boot.
    pub fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        check_boot_id(&file)?;
        MmapOptions::new().len(FILE_BYTES).map_raw_read_only(&file).map(Self)
    }

    #[expect(
        unsafe_code,
        reason = "memory that another process writes can be reached only through a pointer"
    )]
    #[expect(clippy::cast_ptr_alignment, reason = "a mapping begins at a page")]
    fn word(&self, index: usize) -> &AtomicU64 {
        // SAFETY: the word lies within the mapping, which lives as long as `self`. The file never shrinks, and all access
        // is atomic.
        unsafe { &*self.0.as_ptr().cast::<AtomicU64>().add(index) }
    }

    /// Reads a word. Only a relaxed load is allowed on read-only memory (`std::sync::atomic`, "Atomic accesses to
    /// read-only memory"), so a fence provides the ordering.
    fn load(&self, index: usize) -> u64 {
        std::sync::atomic::fence(SeqCst);
        self.word(index).load(Relaxed)
    }

    /// A random number that tells this file from a later one of the same name.
    pub fn id(&self) -> u32 {
        self.load(ID) as u32
    }

    /// The number of the newest change.
    pub fn made(&self) -> u64 {
        self.load(MADE)
    }

    /// The number up to which a quorum has all changes.
    pub fn settled(&self) -> u64 {
        self.load(SETTLED)
    }
}

/// Fails unless the file is complete, and was written since the last boot.
fn check_boot_id(file: &File) -> io::Result<()> {
    let mut content = [0; FILE_BYTES];
    file.read_exact_at(&mut content, 0)?;
    if content.starts_with(procfs::boot_id()?.as_bytes()) {
        Ok(())
    } else {
        Err(io::Error::other("it is from before the last reboot"))
    }
}

/// A writable mapping of the file, for the daemon.
pub struct CountersWriter {
    pub counters: CountersReader,
    path: PathBuf,
}

impl CountersWriter {
    /// Creates the file, which must not exist, with both counters at 0.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut content = procfs::boot_id()?.into_bytes();
        // The boot id is padded up to the random id, and the two counters after that are zeros.
        content.resize(8 * ID, b'\n');
        content.extend(u64::from(rand::random::<u32>()).to_ne_bytes());
        content.resize(FILE_BYTES, 0);
        let file = File::create_new(path)?;
        // The guard may run as any user who can use the socket, and has to read the file.
        let mapped = file
            .set_permissions(fs::Permissions::from_mode(0o644))
            .and_then(|()| file.write_all_at(&content, 0))
            .and_then(|()| Self::open(path.to_owned()));
        if mapped.is_err() {
            let _ = fs::remove_file(path);
        }
        mapped
    }

    fn open(path: PathBuf) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(&path)?;
        check_boot_id(&file)?;
        let counters = CountersReader(MmapOptions::new().len(FILE_BYTES).map_raw(&file)?);
        Ok(Self { counters, path })
    }

    pub fn set(&self, made: u64, settled: u64) {
        self.counters.word(MADE).store(made, SeqCst);
        self.counters.word(SETTLED).store(settled, SeqCst);
    }

    /// Deletes the file. A guard that has it mapped keeps seeing its last values.
    pub fn remove(&self) {
        // A file that stays is removed after the next start.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guard_and_the_next_daemon_see_the_counters_until_a_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("api.sock");
        let path = counters_path(&socket, 7);
        let file = CountersWriter::create(&path).unwrap();
        let of_guard = CountersReader::open(&path).unwrap();
        file.set(5, 3);
        assert_eq!((of_guard.made(), of_guard.settled()), (5, 3));
        assert!(find_counters(&directory.path().join("other.sock")).is_empty());
        let (epoch, found) = find_counters(&socket).pop().unwrap();
        assert_eq!((epoch, found.counters.id(), found.counters.made()), (7, of_guard.id(), 5));

        File::options().write(true).open(&path).unwrap().write_all_at(b"another boot", 0).unwrap();
        assert!(find_counters(&socket).is_empty() && !path.exists());
    }
}
