//! Maps the `-shm` file with a database's wal-index into the daemon, which shares it with SQLite in other processes.
//!
//! The file consists of regions of 32 KiB, as SQLite maps it. [`Shm`] owns the file and its mappings, and a [`ShmView`]
//! gives atomic access to their words. Other small files that the daemon keeps mapped use [`Shm`] too.
//!
//! Applications map the file through the FUSE mount. With FUSE passthrough, that is the same memory as that of the real
//! file. Without it, the daemon has to map the file *through the mount* too. A page fault then waits for one of the
//! daemon's own FUSE worker threads, which explains most of the precautions below.
//!
//! To *invalidate* a wal-index is to write a header with a version that no SQLite knows (`closed_header_bytes`), so that
//! every connection that still maps it fails with `SQLITE_CANTOPEN`.
//!
//! # Rules
//!
//! - **The daemon maintains the wal-index.** Only the daemon initialises and repairs wal-indexes, and it never
//!   truncates one. Without that, a writer that dies between the two copies of the header makes all readers ask for the
//!   recovery lock, and none can start.
//!
//! `unsafe`: memory that other processes write to can only be reached through pointers. All access is atomic, and the
//! file never gets shorter, so no access can fault.
#![allow(unsafe_code)]
// Mappings begin at a page, so words and slots in them are aligned.
#![allow(clippy::cast_ptr_alignment)]

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU32, Ordering, fence};

use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use litefs_py_logic::sqlite::IndexMemory;
use litefs_py_logic::sqlite::wal_index::{self, REGION_SIZE, SLOTS, slot_offset};

/// 32-bit words of a region.
const WORDS: usize = REGION_SIZE / 4;

/// Regions that are mapped in advance when the shm is opened through the mount, before any
/// application uses it. They are enough for about 130,000 frames. Later regions are mapped when
/// they are needed, possibly by a FUSE worker, which then waits for another worker.
const REGIONS_IN_ADVANCE: usize = 32;

/// One shm file and its mappings.
pub struct Shm {
    path: PathBuf,
    /// The file grows by this many regions at a time, so that it always ends with a whole page of memory.
    regions_per_page: usize,
    /// The file itself, not opened through the mount: reading its size never waits for the daemon.
    backing: File,
    mapped: Mutex<Mapped>,
}

/// The regions that are mapped so far, and the file from which they are mapped.
struct Mapped {
    /// The same file, opened through the mount if the kernel has no FUSE passthrough.
    file: File,
    through_mount: bool,
    regions: Vec<Region>,
}

/// One mapped region of 32 KiB. Several regions share a mapping, because a process can have only about 65,000 mappings
/// (`vm.max_map_count`).
#[derive(Clone)]
struct Region {
    map: Arc<MmapRaw>,
    /// Where the region begins in the mapping, in bytes.
    offset: usize,
}

impl Region {
    fn start(&self) -> *mut u8 {
        self.map.as_mut_ptr().wrapping_add(self.offset)
    }
}

/// Access to the regions that were mapped when the view was made. They stay mapped as long as it exists. A view may be
/// used on any thread: `MmapRaw` is `Send` and `Sync`, and all access is atomic.
#[derive(Clone)]
pub struct ShmView(Vec<Region>);

/// How many regions fit into a page of memory. SQLite maps whole pages. If the file ends within
/// one, SQLite believes that the region does not exist (`unixShmRegionPerMap` and `unixShmMap` in
/// `os_unix.c`).
fn regions_per_page(page_size: usize) -> usize {
    (page_size / REGION_SIZE).max(1)
}

impl Shm {
    /// Creates the file, as short as SQLite allows. It must not exist: every mount uses new ones, because applications
    /// may still map the old ones.
    pub fn create(path: &Path) -> io::Result<Self> {
        Self::create_for(path, rustix::param::page_size())
    }

    /// `page_size` is the size of a memory page in bytes.
    fn create_for(path: &Path, page_size: usize) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create_new(true).open(path)?;
        let backing = file.try_clone()?;
        let mapped = Mutex::new(Mapped { file, through_mount: false, regions: Vec::new() });
        let regions_per_page = regions_per_page(page_size);
        let shm = Self { path: path.to_owned(), regions_per_page, backing, mapped };
        match shm.grow(1) {
            Ok(_) => Ok(shm),
            Err(error) => {
                // Usually the disk is full. The file is never looked for again.
                let _ = std::fs::remove_file(path);
                Err(error)
            }
        }
    }

    /// Opens the file that the previous daemon left. Applications are still using it.
    pub fn reopen(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        let backing = file.try_clone()?;
        let mapped = Mutex::new(Mapped { file, through_mount: false, regions: Vec::new() });
        let regions_per_page = regions_per_page(rustix::param::page_size());
        Ok(Self { path: path.to_owned(), regions_per_page, backing, mapped })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The real file, below the mount. This takes no lock, because a FUSE worker calls it while it serves a thread that
    /// may hold the lock on the mappings.
    pub fn backing_file(&self) -> &File {
        &self.backing
    }

    pub fn is_through_mount(&self) -> bool {
        self.mapped.lock().through_mount
    }

    /// Whether the file has to stay open: somebody has a [`ShmView`], or the regions are mapped through the mount, where
    /// they are never unmapped.
    pub fn is_used(&self) -> bool {
        let mapped = self.mapped.lock();
        let mut by_mapping = mapped.regions.chunk_by(|a, b| Arc::ptr_eq(&a.map, &b.map));
        // Each region holds one reference to its mapping. Any further reference is that of a view.
        let has_view = by_mapping.any(|regions| {
            regions.first().is_some_and(|region| Arc::strong_count(&region.map) > regions.len())
        });
        mapped.through_mount || has_view
    }

    /// Maps `file` from now on, which is the same file opened through the mount. Call this before
    /// anybody uses the wal-index, and not from a FUSE worker: the workers must answer in the
    /// meantime.
    pub fn remap_through_mount(&self, file: File) -> io::Result<()> {
        let len = (REGIONS_IN_ADVANCE * REGION_SIZE) as u64;
        extend(&self.backing, self.backing.metadata()?.len(), len)?;
        // Reading the size through the mount also tells it to the kernel.
        let in_file = regions_of(file.metadata()?.len());
        let mut mapped = Mapped { file, through_mount: true, regions: Vec::new() };
        mapped.map(in_file)?;
        *self.mapped.lock() = mapped;
        Ok(())
    }

    /// Returns a view of all regions in the file, and maps those that applications have added.
    pub fn view(&self) -> io::Result<ShmView> {
        let mut mapped = self.mapped.lock();
        mapped.map(regions_of(self.backing.metadata()?.len()))?;
        Ok(ShmView(mapped.regions.clone()))
    }

    /// Makes the file at least this many regions long, and reserves the disk space, so that no write to a mapping can
    /// fail afterwards. Never shortens the file. If these regions are mapped already, it makes no system call, and the
    /// view may lack later ones.
    pub fn grow(&self, regions: usize) -> io::Result<ShmView> {
        {
            let mapped = self.mapped.lock();
            if mapped.regions.len() >= regions.next_multiple_of(self.regions_per_page) {
                return Ok(ShmView(mapped.regions.clone()));
            }
            let want = (regions.next_multiple_of(self.regions_per_page) * REGION_SIZE) as u64;
            let have = self.backing.metadata()?.len();
            // If the regions are mapped through the mount, the file grows through it too, so that the kernel learns the new size.
            extend(&mapped.file, have, want)?;
        }
        self.view()
    }

    /// Copies this wal-index into `other`, and invalidates this one. Nobody may write or checkpoint meanwhile.
    pub fn move_to(&self, other: &Self) -> io::Result<()> {
        let old = self.view()?;
        let new = other.grow(old.regions())?;
        let copy_word = |index: usize| {
            let (region, word) = (index / WORDS, index % WORDS);
            new.store(region, word, old.load(region, word));
        };
        // Invalidating overwrites the header, so that is copied first.
        let header_words = wal_index::closed_header_bytes().len() / 4;
        (0..header_words).for_each(copy_word);
        // Invalidate before the read marks are copied. A reader checks the header again after it has set its mark, so one whose
        // mark misses the copy sees the invalid header and does not begin to read.
        old.invalidate();
        (header_words..old.regions() * WORDS).for_each(copy_word);
        Ok(())
    }
}

impl Mapped {
    /// Maps the missing regions of a file that has `in_file` of them.
    fn map(&mut self, in_file: usize) -> io::Result<()> {
        let have = self.regions.len();
        if have >= in_file {
            return Ok(());
        }
        let offset = (have * REGION_SIZE) as u64;
        let len = (in_file - have) * REGION_SIZE;
        // Read the regions into the page cache now, so that no later access causes a page fault. Through the mount, a
        // fault waits for a FUSE worker, and would deadlock if the faulting thread held a lock that the worker needs.
        self.file.read_exact_at(&mut vec![0; len], offset)?;
        let map = Arc::new(MmapOptions::new().offset(offset).len(len).map_raw(&self.file)?);
        let new = (0..in_file - have).map(|n| Region { map: map.clone(), offset: n * REGION_SIZE });
        self.regions.extend(new);
        Ok(())
    }
}

impl Drop for Mapped {
    /// Never unmaps what is mapped through the mount: the kernel would write it back first, and the
    /// daemon would wait for itself (see the crate `mount`).
    fn drop(&mut self) {
        if self.through_mount {
            std::mem::forget(std::mem::take(&mut self.regions));
        }
    }
}

/// Invalidates the wal-index of a previous daemon, which applications may still have mapped although their mount is
/// dead. Otherwise a connection that was reading at that time would see the old state for ever, and its writes would
/// fail with "database is busy".
pub fn invalidate(path: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    // The file is mapped, so its size must not change.
    let header = wal_index::closed_header_bytes();
    if file.metadata()?.len() >= header.len() as u64 {
        file.write_all_at(&header, 0)?;
    }
    Ok(())
}

/// Makes a file longer and reserves its disk space.
fn extend(file: &File, have: u64, want: u64) -> io::Result<()> {
    if have >= want {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::empty(), 0, want) {
        Ok(()) => Ok(()),
        // The mount and some file systems cannot reserve space. Write zeros after the end instead.
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {
            let zeros = vec![0; usize::try_from(want - have).unwrap_or(REGION_SIZE)];
            file.write_all_at(&zeros, have)
        }
        Err(e) => Err(e.into()),
    }
}

/// The number of whole regions in a file of `len` bytes.
fn regions_of(len: u64) -> usize {
    usize::try_from(len).unwrap_or(usize::MAX) / REGION_SIZE
}

impl ShmView {
    /// Like [`invalidate`], for a wal-index that is mapped.
    pub fn invalidate(&self) {
        for (word, bytes) in wal_index::closed_header_bytes().as_chunks().0.iter().enumerate() {
            self.store(0, word, u32::from_ne_bytes(*bytes));
        }
        self.barrier();
    }

    /// The address of a region, for SQLite's `xShmMap`. Valid as long as this view exists.
    pub fn region(&self, region: usize) -> Option<*mut u8> {
        self.0.get(region).map(Region::start)
    }

    /// Returns a 32-bit word of a region, or `None` if that is out of range.
    pub fn word(&self, region: usize, word: usize) -> Option<&AtomicU32> {
        if word >= WORDS {
            return None;
        }
        let region = self.0.get(region)?;
        // SAFETY: the region is REGION_SIZE bytes of a mapping that begins at a multiple of that in
        // the file, which is as good as page-aligned for words, and lives as long as `self`; `word`
        // lies within it. Other processes use aligned 32-bit accesses, too.
        Some(unsafe { AtomicU32::from_ptr(region.start().cast::<u32>().add(word)) })
    }

    /// Returns a slot of the wal-index's hash table in a region, or `None` if that is out of range.
    fn slot(&self, region: usize, slot: usize) -> Option<&AtomicU16> {
        if slot >= SLOTS {
            return None;
        }
        let region = self.0.get(region)?;
        // SAFETY: as above: the hash table is the region's second half, so the slot lies within
        // it, at an even byte.
        Some(unsafe { AtomicU16::from_ptr(region.start().add(slot_offset(slot)).cast::<u16>()) })
    }
}

impl IndexMemory for ShmView {
    fn regions(&self) -> usize {
        self.0.len()
    }

    fn load(&self, region: usize, word: usize) -> u32 {
        self.word(region, word).map_or(0, |word| word.load(Ordering::Acquire))
    }

    fn store(&self, region: usize, word: usize, value: u32) {
        if let Some(word) = self.word(region, word) {
            word.store(value, Ordering::Release);
        }
    }

    fn load_u16(&self, region: usize, slot: usize) -> u16 {
        self.slot(region, slot).map_or(0, |slot| slot.load(Ordering::Acquire))
    }

    fn store_u16(&self, region: usize, slot: usize, value: u16) {
        if let Some(slot) = self.slot(region, slot) {
            slot.store(value, Ordering::Release);
        }
    }

    fn barrier(&self) {
        fence(Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_one_mapping_stores_another_loads() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shm-1");
        let shm = Shm::create(&path).unwrap();
        let old = shm.view().unwrap();
        assert_eq!(old.regions(), 1);
        let view = shm.grow(3).unwrap();
        assert_eq!(view.regions(), 3);
        view.store(0, 5, 77);
        view.store_u16(2, SLOTS - 1, 9);
        view.store(3, 0, 1);
        view.store(2, WORDS, 1);
        let file = shm.backing_file().try_clone().unwrap();
        let mut bytes = [0; 4];
        file.read_exact_at(&mut bytes, 20).unwrap();
        assert_eq!(u32::from_ne_bytes(bytes), 77);
        assert_eq!(old.load(0, 5), 77);
        shm.remap_through_mount(file).unwrap();
        assert_eq!(shm.view().unwrap().load_u16(2, SLOTS - 1), 9);
        assert_eq!(view.load(3, 0), 0);
        assert_eq!(
            shm.backing_file().metadata().unwrap().len(),
            (REGIONS_IN_ADVANCE * REGION_SIZE) as u64
        );
        assert!(Shm::create(&path).is_err());
    }

    /// `unixShmMap` expects all regions that share a page of memory.
    #[test]
    fn a_shm_is_as_long_as_sqlite_maps_it() {
        for (page_size, step) in [(4096, 1), (16_384, 1), (32_768, 1), (65_536, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let shm = Shm::create_for(&dir.path().join("shm-1"), page_size).unwrap();
            for regions in 1..=5 {
                shm.grow(regions).unwrap();
                let len = shm.backing_file().metadata().unwrap().len() as usize;
                let wanted = (regions - 1 + step) / step * step * REGION_SIZE;
                assert_eq!(len, wanted, "{regions} regions, pages of {page_size} bytes");
            }
        }
    }

    #[test]
    fn a_view_counts_as_use() {
        let dir = tempfile::tempdir().unwrap();
        let shm = Shm::create(&dir.path().join("shm-1")).unwrap();
        assert!(!shm.is_used());
        shm.grow(3).unwrap();
        let view = shm.view().unwrap();
        assert!(shm.is_used());
        drop(view);
        assert!(!shm.is_used());
        let through_mount = shm.backing_file().try_clone().unwrap();
        shm.remap_through_mount(through_mount).unwrap();
        assert!(shm.is_used());
    }
}
