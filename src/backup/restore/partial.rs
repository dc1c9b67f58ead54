//! A database file while it is restored, with the checksum of each page that it has.

use std::fs::{File, TryLockError};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::thread::{self, JoinHandle};

use rustix::fs::{Advice, fadvise};

use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{lock_page, page_checksum};

/// Pages that follow each other are written together, up to this size.
const RUN_BYTES_MAX: usize = 1 << 20;

pub struct Partial {
    file: File,
    page_size: u32,
    sums: Vec<Checksum>,
    /// Pages that are not written yet, and the offset of the first one.
    run: Vec<u8>,
    run_offset: u64,
    /// Writes the last full run while the next one is decoded, and gives its buffer back.
    writer: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl Partial {
    /// Opens or creates the file, and locks it against other restores.
    pub fn open(path: &Path, page_size: u32) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false).custom_flags(libc::O_NOFOLLOW);
        let file = options.mode(0o600).open(path)?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            return Err(io::Error::other("another restore is writing it"));
        }
        Ok(Self { file, page_size, sums: Vec::new(), run: Vec::new(), run_offset: 0, writer: None })
    }

    pub fn bytes(&self) -> u64 {
        self.sums.len() as u64 * u64::from(self.page_size)
    }

    /// Reads the pages that an earlier restore has left.
    pub fn scan(&mut self) -> io::Result<()> {
        let mut page = vec![0; self.page_size as usize];
        for pgno in 1..=self.file.metadata()?.len() / u64::from(self.page_size) {
            self.file.read_exact_at(&mut page, self.bytes())?;
            self.sums.push(page_checksum(pgno as u32, &page));
        }
        Ok(())
    }

    pub fn write(&mut self, pgno: u32, page: &[u8]) -> io::Result<()> {
        let offset = u64::from(pgno - 1) * u64::from(self.page_size);
        if offset != self.run_offset + self.run.len() as u64 || self.run.len() >= RUN_BYTES_MAX {
            self.write_run()?;
            self.run_offset = offset;
        }
        self.run.extend_from_slice(page);
        self.sums.resize(self.sums.len().max(pgno as usize), Checksum(0));
        self.sums[pgno as usize - 1] = page_checksum(pgno, page);
        Ok(())
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.write_run().and_then(|()| self.join_writer()).map(drop)
    }

    fn write_run(&mut self) -> io::Result<()> {
        let spare = self.join_writer()?;
        if self.run.len() < RUN_BYTES_MAX {
            return self.file.write_all_at(&self.run, self.run_offset).map(|()| self.run.clear());
        }
        let file = self.file.try_clone()?;
        let mut run = std::mem::replace(&mut self.run, spare);
        let offset = self.run_offset;
        self.writer = Some(thread::Builder::new().spawn(move || {
            file.write_all_at(&run, offset)?;
            // Linux begins to write these pages now (`generic_fadvise`, mm/fadvise.c), so the last sync has little
            // left.
            let _ = fadvise(&file, offset, NonZeroU64::new(run.len() as u64), Advice::DontNeed);
            run.clear();
            Ok(run)
        })?);
        Ok(())
    }

    fn join_writer(&mut self) -> io::Result<Vec<u8>> {
        let joined = self.writer.take().map(JoinHandle::join).transpose();
        joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)).unwrap_or(Ok(Vec::new()))
    }

    pub fn resize(&mut self, pages: u32) -> io::Result<()> {
        self.flush()?;
        self.sums.resize(pages as usize, Checksum(0));
        self.file.set_len(self.bytes())
    }

    /// The checksum of the database.
    pub fn checksum(&self) -> Checksum {
        let sums = (1..).zip(&self.sums).filter(|(pgno, _)| *pgno != lock_page(self.page_size));
        sums.fold(Checksum(0), |total, (_, sum)| total.toggle(*sum))
    }
}
