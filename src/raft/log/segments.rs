//! Manages the files of the Raft log, so that no commit waits for a file to be created or removed.
//!
//! The log is a series of numbered files, the *segments*. A segment is filled with zeros before it is used, which takes
//! long. So a background thread, the [`Janitor`], keeps a *spare* file ready. When all entries of a segment are purged,
//! the log's writer *retires* it, and the janitor deletes it or renames it into another spare. The writer uses the
//! janitor through [`JanitorHandle`].

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use parking_lot::Mutex;

use super::disk::{Disk, DiskFile};
use litefs_py_base::panics;

/// A file that is part of the log.
pub struct Segment {
    pub file: Arc<dyn DiskFile>,
    /// The highest index of an entry in the file, or `None` if the file has no entry.
    pub last_index: Option<u64>,
    /// The size of the file in bytes, including its unused space.
    pub len: u64,
}

/// A prepared file that can become a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spare {
    pub name: String,
    pub len: u64,
}

impl Spare {
    /// Whether this is the name of a spare that is ready for use.
    pub fn is_name(name: &str) -> bool {
        name.starts_with("spare-") && !name.ends_with(UNFINISHED)
    }
}

/// The end of the name of a file that is still being prepared.
pub const UNFINISHED: &str = ".new";
/// The most spares that are kept. Beyond this number, a retired segment is deleted. One purge with the default settings
/// retires this many segments, and reusing them saves filling as many new files with zeros.
const SPARES_MAX: usize = 4;

/// The file name of the segment with this number.
pub fn file_name(number: u64) -> String {
    format!("{number:020}.log")
}

/// The number of the segment with this file name, or `None` for any other file.
pub fn parse_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    (digits.len() == 20).then(|| digits.parse().ok())?
}

/// A segment whose entries are all purged.
pub struct Retired {
    pub number: u64,
    pub segment: Segment,
}

/// A task for the janitor.
enum Job {
    /// Prepare a spare, unless there is one.
    MakeSpare,
    /// Delete these segments, or turn them into spares.
    Retire(Vec<Retired>),
}

/// Prepares spare files and removes old segments, on a thread of its own, so that no commit waits
/// for it.
pub struct Janitor {
    disk: Arc<dyn Disk>,
    /// The regular size of a segment. A segment is larger only if a single record needs more room.
    segment_bytes: u64,
    spares: Mutex<Vec<Spare>>,
    /// The highest `N` that was used in a file name `spare-N`.
    last_spare: Mutex<u64>,
    /// The segments that still have to be removed, the oldest first. If removing one fails, the later ones wait here
    /// too, because the numbers of the remaining segments must have no gap.
    retired: Mutex<VecDeque<Retired>>,
}

/// The writer's handle of the [`Janitor`].
pub struct JanitorHandle {
    janitor: Arc<Janitor>,
    /// The queue of the janitor's thread, or `None` if there is no thread and the caller does the jobs itself.
    jobs: Option<Sender<Job>>,
}

impl JanitorHandle {
    /// Starts a janitor with the spares that were found on disk. It gets a thread only if `background` is set.
    ///
    /// # Errors
    /// The thread could not be started.
    pub fn start(
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        mut spares: Vec<Spare>,
        background: bool,
    ) -> io::Result<Self> {
        spares.retain(|spare| spare.len == segment_bytes);
        let numbers = spares.iter().filter_map(|s| s.name.strip_prefix("spare-")?.parse().ok());
        let last_spare = Mutex::new(numbers.max().unwrap_or(0));
        let spares = Mutex::new(spares);
        let retired = Mutex::default();
        let janitor = Arc::new(Janitor { disk, segment_bytes, spares, last_spare, retired });
        let jobs = if background {
            let (sender, receiver) = channel();
            let worker = Arc::clone(&janitor);
            std::thread::Builder::new()
                .name("raft-log-files".into())
                .spawn(panics::watch(move || worker.run(&receiver)))?;
            Some(sender)
        } else {
            None
        };
        let handle = Self { janitor, jobs };
        handle.submit(Job::MakeSpare)?;
        Ok(handle)
    }

    /// Returns a file of at least `len` bytes in which to begin a segment. If no spare is ready or large enough, this
    /// makes one.
    pub fn take_spare(&self, len: u64) -> io::Result<(Spare, Arc<dyn DiskFile>)> {
        if len <= self.janitor.segment_bytes {
            let spare = self.janitor.spares.lock().pop();
            self.submit(Job::MakeSpare)?;
            if let Some(spare) = spare {
                let file = self.janitor.disk.open(&spare.name)?;
                return Ok((spare, file));
            }
        }
        let spare = self.janitor.create_spare(len.max(self.janitor.segment_bytes))?;
        let file = self.janitor.disk.open(&spare.name)?;
        Ok((spare, file))
    }

    /// Passes segments to the janitor for removal. They must be ordered from the oldest to the newest.
    pub fn retire(&self, retired: Vec<Retired>) -> io::Result<()> {
        if retired.is_empty() { Ok(()) } else { self.submit(Job::Retire(retired)) }
    }

    /// Queues a job. Without a thread, this retires segments at once, and prepares no spares.
    fn submit(&self, job: Job) -> io::Result<()> {
        match &self.jobs {
            // If the thread has ended, the log still works: spares are made when they are needed,
            // and old files stay until the next start.
            Some(jobs) => {
                let _ = jobs.send(job);
                Ok(())
            }
            None => match job {
                Job::MakeSpare => Ok(()),
                Job::Retire(retired) => self.janitor.retire(retired),
            },
        }
    }
}

impl Janitor {
    fn run(&self, jobs: &Receiver<Job>) {
        for job in jobs {
            let outcome = match job {
                Job::MakeSpare if self.spares.lock().is_empty() => self
                    .create_spare(self.segment_bytes)
                    .map(|spare| self.spares.lock().push(spare)),
                Job::MakeSpare => Ok(()),
                Job::Retire(retired) => self.retire(retired),
            };
            // No acknowledged entry depends on this, and the next job of this kind tries again.
            if let Err(error) = outcome {
                tracing::warn!(%error, "could not prepare or remove files of the Raft log");
            }
        }
    }

    /// Creates a spare of `len` zeros, which gets its final name only when it is complete.
    fn create_spare(&self, len: u64) -> io::Result<Spare> {
        let name = self.next_spare_name();
        let unfinished = format!("{name}{UNFINISHED}");
        self.disk.create(&unfinished, len)?;
        self.disk.rename(&unfinished, &name)?;
        Ok(Spare { name, len })
    }

    fn next_spare_name(&self) -> String {
        let mut last = self.last_spare.lock();
        *last += 1;
        format!("spare-{last}")
    }

    /// Deletes these segments or renames them into spares. Segments that an earlier error has left in the queue go
    /// first.
    fn retire(&self, retired: Vec<Retired>) -> io::Result<()> {
        let mut queue = self.retired.lock();
        queue.extend(retired);
        while let Some(Retired { number, segment }) = queue.front() {
            let name = file_name(*number);
            let len = segment.len;
            // A reader of the log may still have a handle of the file. Then the file is deleted and not reused, so that
            // the reader does not see it overwritten.
            let has_no_reader = Arc::strong_count(&segment.file) == 1;
            let needs_spares = self.spares.lock().len() < SPARES_MAX;
            let reuse = has_no_reader && needs_spares && len == self.segment_bytes;
            let spare = Spare { name: self.next_spare_name(), len };
            let removed =
                if reuse { self.disk.rename(&name, &spare.name) } else { self.disk.remove(&name) };
            let is_spare = match removed {
                Ok(()) => reuse,
                // An earlier attempt has removed the file, and then failed to sync the directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => false,
                Err(error) => return Err(error),
            };
            // The directory is synced after each file, for two reasons. A crash must not undo the removal of one
            // segment and keep that of the next, because recovery takes a gap between segments for damage. And a reused
            // file gets a new header, which a crash must not leave under the file's old name.
            self.disk.sync_directory()?;
            queue.pop_front();
            if is_spare {
                self.spares.lock().push(spare);
            }
        }
        Ok(())
    }
}
