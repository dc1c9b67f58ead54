//! The file operations that the Raft log needs, and their implementation on a real directory. Tests replace that with a
//! disk that loses data.
//!
//! The log is built for these faults: after a crash, bytes that were written but not synced may be
//! on the disk completely, partly or not at all, in any order. A file that was renamed may have its
//! old or its new name until its directory is synced. Synced data stays. After a failed sync the
//! content of the disk is unknown, so the sync is not repeated.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

use litefs_py_base::durable;

/// A directory of files.
pub trait Disk: Send + Sync + 'static {
    /// Returns the name and length of each file in the directory.
    fn list(&self) -> io::Result<Vec<(String, u64)>>;
    /// Creates a file of `len` zeros, allocated and synced. Later writes change only its data, so
    /// that a sync does not have to wait for the journal of the file system.
    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>>;
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes created, renamed and removed names durable.
    fn sync_directory(&self) -> io::Result<()>;
}

/// One file of a [`Disk`].
pub trait DiskFile: Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes the bytes durable (fdatasync).
    fn sync(&self) -> io::Result<()>;
}

/// The [`Disk`] of a running node, which is a directory of the file system.
pub struct Directory(PathBuf);

impl Directory {
    /// Opens the directory, and creates it durably if it is missing. Otherwise a crash could lose it with all files
    /// synced in it.
    pub fn new(path: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(path)?;
        // Asks btrfs, which would otherwise copy on write, to overwrite the files here in place.
        durable::disable_copy_on_write(path);
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()?;
        Ok(Self(path.to_owned()))
    }
}

impl Disk for Directory {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.0)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_file() {
                names.push((entry.file_name().to_string_lossy().into_owned(), metadata.len()));
            }
        }
        Ok(names)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(self.0.join(name))?;
        match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, len) {
            // NFS before 4.2, 9p and UBIFS cannot allocate; writing the zeros below does it too.
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            Err(error) => return Err(error.into()),
        }
        // The zeros are written too, because the first write to space that is only allocated changes metadata, and every
        // sync would have to wait for that.
        //
        // Each write is one page, because its size decides that of the folios in the page cache. A sync goes through all
        // blocks of a dirty folio (`mpage_process_page_bufs`, fs/ext4/inode.c), and all of it counts as written.
        let zeros = vec![0; 4 << 10];
        let mut offset = 0;
        while offset < len {
            let part = usize::try_from(len - offset).unwrap_or(usize::MAX).min(zeros.len());
            FileExt::write_all_at(&file, zeros.get(..part).unwrap_or_default(), offset)?;
            offset += part as u64;
        }
        file.sync_all()?;
        Ok(Arc::new(file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(OpenOptions::new().read(true).write(true).open(self.0.join(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.0.join(from), self.0.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.0.join(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.0)?.sync_all()
    }
}

impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, bytes, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}
