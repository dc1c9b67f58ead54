//! A simulated disk for the crash tests of the Raft log.
//!
//! A test makes the disk fail from some operation on ([`SimDisk::crash_at`]), and then derives the disks that a power
//! loss could leave ([`SimDisk::after_crash`]). It chooses whether unsynced data is lost, torn or kept, and which of
//! the unsynced changes of the directory have survived.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use super::disk::{Disk, DiskFile};

/// Which of the bytes that were written but not synced survive a crash.
#[derive(Debug, Clone, Copy)]
pub enum Survives {
    /// All are lost.
    Nothing,
    /// All are kept.
    Everything,
    /// This many are kept: file by file in the order of their creation, and within a file in the order of the writes.
    Bytes(usize),
    /// Each sector of 64 bytes is kept or lost at random, with this seed.
    Sectors(u64),
}

/// The content of one file.
#[derive(Debug, Clone, Default)]
struct FileState {
    /// The bytes as of the last sync.
    durable: Vec<u8>,
    /// The writes since the last sync, each with its offset.
    unsynced: Vec<(usize, Vec<u8>)>,
}

impl FileState {
    /// The bytes that a read returns: the durable ones, with the unsynced writes on top.
    fn current_bytes(&self) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        for (offset, part) in &self.unsynced {
            bytes[*offset..offset + part.len()].copy_from_slice(part);
        }
        bytes
    }
}

/// The directory: for each name, the file's index in `World::files`.
type Names = BTreeMap<String, usize>;

/// The whole state of a simulated disk.
#[derive(Debug, Clone, Default)]
struct World {
    /// Every file that was ever created. A removed file stays here, because a crash may bring its name back.
    files: Vec<FileState>,
    /// The directory as the running program sees it.
    names: Names,
    /// The directories that a crash can leave: the one that was last synced, and then one for each change since.
    possible_directories: Vec<Names>,
    /// The number of operations so far that change or sync something. Reads are not counted.
    operations: u64,
    /// The value of `operations` from which on all such operations fail.
    crash_at: Option<u64>,
}

impl World {
    /// Counts an operation. Fails from the operation on at which the disk is set to crash.
    fn count_operation(&mut self) -> io::Result<()> {
        if self.crash_at.is_some_and(|at| self.operations >= at) {
            return Err(io::Error::other("the simulated machine is down"));
        }
        self.operations += 1;
        Ok(())
    }

    /// Adds the present directory to those that a crash can leave.
    fn record_directory(&mut self) {
        self.possible_directories.push(self.names.clone());
    }

    fn file(&self, name: &str) -> io::Result<usize> {
        self.names.get(name).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// A directory in memory that remembers what has not been synced. Clones are the same disk.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<World>>);

struct SimFile {
    world: Arc<Mutex<World>>,
    /// The file's index in `World::files`.
    number: usize,
}

impl SimDisk {
    pub fn new() -> Self {
        let disk = Self::default();
        disk.0.lock().unwrap().record_directory();
        disk
    }

    /// Makes every operation from the one with this number on fail.
    pub fn crash_at(&self, operation: u64) {
        self.0.lock().unwrap().crash_at = Some(operation);
    }

    pub fn operations(&self) -> u64 {
        self.0.lock().unwrap().operations
    }

    /// The most bytes that a [`Tear::Bytes`] can keep.
    pub fn unsynced(&self) -> usize {
        let world = self.0.lock().unwrap();
        world.files.iter().flat_map(|f| &f.unsynced).map(|(_, part)| part.len()).sum()
    }

    /// How many states of the directory a crash can leave.
    pub fn directories(&self) -> usize {
        self.0.lock().unwrap().possible_directories.len()
    }

    /// Returns the disk as it is after a crash. `directory` is a number below [`Self::directories`], and says how many
    /// of the unsynced changes of the directory survive.
    pub fn after_crash(&self, tear: Survives, directory: usize) -> SimDisk {
        let world = self.0.lock().unwrap();
        let mut bytes_left_to_keep = match tear {
            Survives::Bytes(bytes) => bytes,
            _ => usize::MAX,
        };
        let mut files = world.files.clone();
        for file in &mut files {
            for (offset, part) in std::mem::take(&mut file.unsynced) {
                for (at, byte) in part.iter().enumerate() {
                    let keep = match tear {
                        Survives::Nothing => false,
                        Survives::Everything => true,
                        Survives::Bytes(_) => {
                            let keep = bytes_left_to_keep > 0;
                            bytes_left_to_keep = bytes_left_to_keep.saturating_sub(1);
                            keep
                        }
                        Survives::Sectors(seed) => {
                            let sector = ((offset + at) / 64) as u64;
                            // The top bit of a multiplicative hash serves as a repeatable coin toss.
                            (sector ^ seed).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 63 == 0
                        }
                    };
                    if keep {
                        file.durable[offset + at] = *byte;
                    }
                }
            }
        }
        let names = world.possible_directories[directory].clone();
        let possible_directories = vec![names.clone()];
        let world = World { files, names, possible_directories, operations: 0, crash_at: None };
        SimDisk(Arc::new(Mutex::new(world)))
    }

    /// Corrupts data that was already synced, by flipping one bit of the byte at `offset`.
    pub fn flip(&self, name: &str, offset: usize) {
        let mut world = self.0.lock().unwrap();
        let file = world.file(name).unwrap();
        world.files[file].durable[offset] ^= 0x10;
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let world = self.0.lock().unwrap();
        let names = world.names.iter();
        Ok(names.map(|(n, f)| (n.clone(), world.files[*f].durable.len() as u64)).collect())
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut world = self.0.lock().unwrap();
        world.count_operation()?;
        let durable = vec![0; usize::try_from(len).unwrap()];
        world.files.push(FileState { durable, unsynced: Vec::new() });
        let number = world.files.len() - 1;
        world.names.insert(name.into(), number);
        world.record_directory();
        Ok(Arc::new(SimFile { world: Arc::clone(&self.0), number }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let number = self.0.lock().unwrap().file(name)?;
        Ok(Arc::new(SimFile { world: Arc::clone(&self.0), number }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut world = self.0.lock().unwrap();
        world.count_operation()?;
        let file = world.file(from)?;
        world.names.remove(from);
        world.names.insert(to.into(), file);
        world.record_directory();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut world = self.0.lock().unwrap();
        world.count_operation()?;
        world.file(name)?;
        world.names.remove(name);
        world.record_directory();
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut world = self.0.lock().unwrap();
        world.count_operation()?;
        world.possible_directories.clear();
        world.record_directory();
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.world.lock().unwrap().files[self.number].durable.len() as u64)
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let live = self.world.lock().unwrap().files[self.number].current_bytes();
        let start = usize::try_from(offset).unwrap();
        let end = start + bytes.len();
        let part = live.get(start..end).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.copy_from_slice(part);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut world = self.world.lock().unwrap();
        let outcome = world.count_operation();
        let offset = usize::try_from(offset).unwrap();
        let file = &mut world.files[self.number];
        assert!(offset + bytes.len() <= file.durable.len(), "a write beyond the prepared space");
        // The write is recorded even if it fails, because a machine can go down after a part of it has reached the disk.
        file.unsynced.push((offset, bytes.to_vec()));
        outcome
    }

    fn sync(&self) -> io::Result<()> {
        let mut world = self.world.lock().unwrap();
        world.count_operation()?;
        let file = &mut world.files[self.number];
        file.durable = file.current_bytes();
        file.unsynced.clear();
        Ok(())
    }
}
