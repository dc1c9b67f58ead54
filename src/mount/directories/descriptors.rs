//! Finds out from `/proc` on which directories of the mount a process or its ancestors hold a `flock`.
//!
//! The kernel does not pass a `flock` on a directory to FUSE (`fuse_dir_operations`, fs/fuse/dir.c), so only `/proc` shows
//! it. The module `directory_locks` has to know these locks before most requests, in order to take them in the cluster. A
//! process *works under* a lock if it or one of its ancestors holds it, as with `flock DIR command`.
//!
//! Reading all descriptors for each request would be slow, so the work has two levels:
//!
//! - [`Descriptors::scan`] reads all descriptors of one process, and remembers those that may be directories of the
//!   mount. It is needed at the first request of a process, and again after the process has opened a directory.
//! - [`Descriptors::known_locks`] runs for each request. It reads only the remembered descriptors of the process and its
//!   ancestors, which are usually none, and says which of these processes need a scan.
//!
//! `/proc` shows nothing of the processes outside the daemon's PID namespace, not even their locks (`locks_show`,
//! fs/locks.c). FUSE reports their thread id as 0. So each directory that one of them has open may be locked.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_base::procfs::{Descriptor, Flock, process_and_parent};
use litefs_py_fuse::FileHandle;

/// For how long the process of a thread is remembered. The time is short because a later thread can get the same id.
const THREAD_CACHE_TIME: Duration = Duration::from_secs(1);

/// A process gets its descriptor only after OPENDIR is answered, so a scan may come too early. If no scan finds the
/// descriptor within this time, the process is assumed not to have it any more.
const DESCRIPTOR_TIMEOUT: Duration = Duration::from_secs(1);

/// When this many threads are remembered, everything that can be read from `/proc` again is forgotten.
const THREADS_MAX: usize = 8192;

/// A chain of parents is not followed further than this.
const ANCESTORS_MAX: usize = 64;

/// The result of the last scan of a process's descriptors.
#[derive(Default)]
enum Scan {
    /// The process has not been scanned.
    #[default]
    Missing,
    /// The descriptors that may be directories of the mount.
    Known(Vec<Descriptor>),
    /// The daemon is not allowed to see the descriptors.
    Hidden,
}

/// A directory that a process has opened itself, as opposed to one that it has inherited.
struct OpenDirectory {
    inode: u64,
    /// When the directory was opened, for as long as its descriptor has still to be found. It becomes `None` once a scan
    /// has found the descriptor, or [`DESCRIPTOR_TIMEOUT`] has passed. Until then, the process needs another scan.
    awaited_since: Option<Instant>,
}

/// What is remembered of one process.
#[derive(Default)]
struct Process {
    parent: u32,
    /// The directories for which the mount has seen this process's OPENDIR, and no RELEASEDIR yet.
    opened: HashMap<FileHandle, OpenDirectory>,
    scan: Scan,
}

impl Process {
    /// Stops waiting for the descriptors that a scan has `found`, and for those that have had time enough to appear.
    fn stop_awaiting(&mut self, found: &[Descriptor], scan_began: Instant) {
        // A directory may be open several times. So count, by inode, the opens minus the descriptors that were found.
        let mut missing_by_inode: HashMap<u64, isize> = HashMap::new();
        for directory in self.opened.values() {
            *missing_by_inode.entry(directory.inode).or_default() += 1;
        }
        for descriptor in found {
            *missing_by_inode.entry(descriptor.inode).or_default() -= 1;
        }
        for directory in self.opened.values_mut() {
            let Some(opened_at) = directory.awaited_since else { continue };
            let is_missing = missing_by_inode.get(&directory.inode).is_some_and(|count| *count > 0);
            let is_found = !is_missing && opened_at <= scan_began;
            let has_timed_out = opened_at + DESCRIPTOR_TIMEOUT <= scan_began;
            if is_found || has_timed_out {
                directory.awaited_since = None;
            }
        }
    }
}

/// The process that a thread belongs to, and when that was read.
struct CachedThread {
    pid: u32,
    read_at: Instant,
}

/// The state behind [`Descriptors`].
#[derive(Default)]
struct Processes {
    /// The processes by their ids.
    all: HashMap<u32, Process>,
    threads: HashMap<u32, CachedThread>,
    /// The process that has opened each directory handle.
    openers: HashMap<FileHandle, u32>,
    /// The inodes of the directories that processes outside the daemon's PID namespace have open.
    outside_namespace: HashMap<FileHandle, u64>,
}

impl Processes {
    /// Returns the id and the state of a thread's process, and adds the process if it is new. Returns `None` if `/proc`
    /// does not show the thread.
    fn process_of(&mut self, thread: u32) -> Option<(u32, &mut Process)> {
        if let Some(cached) = self.threads.get(&thread)
            && cached.read_at.elapsed() < THREAD_CACHE_TIME
        {
            return self.all.get_mut(&cached.pid).map(|process| (cached.pid, process));
        }
        let (pid, parent) = process_and_parent(thread)?;
        if self.threads.len() >= THREADS_MAX {
            self.threads.clear();
            self.all.retain(|_, process| !process.opened.is_empty());
        }
        self.threads.insert(thread, CachedThread { pid, read_at: Instant::now() });
        let process = self.all.entry(pid).or_default();
        if process.parent != parent {
            // With another parent, this may be a later process that has got the same id.
            process.parent = parent;
            process.scan = Scan::Missing;
        }
        Some((pid, process))
    }
}

/// A lock on a directory that a process works under.
#[derive(Clone, Copy)]
pub struct ObservedLock {
    pub flock: Flock,
    /// The process that has the locked directory open.
    pub pid: u32,
    /// The number of that process's descriptor, or `None` if the daemon cannot see it.
    pub descriptor: Option<u32>,
}

/// What is known about the locks of a thread's process and its ancestors.
#[derive(Default)]
pub struct LockSurvey {
    /// The locks that were found, with those of the oldest ancestor first.
    pub locks: Vec<ObservedLock>,
    /// The processes that may hold further locks, and have to be [scanned](Descriptors::scan).
    pub unscanned: Vec<u32>,
    /// The processes whose descriptors the daemon may not read, each as its id and the inode of a directory that it has
    /// opened. The oldest ancestor comes first.
    pub hidden: Vec<(u32, u64)>,
}

/// Tracks which directories of the mount each process has open.
#[derive(Default)]
pub struct Descriptors(Mutex<Processes>);

impl Descriptors {
    /// Records that a thread has opened a directory, so that its process is scanned again.
    pub fn note_opened(&self, handle: FileHandle, inode: u64, thread: u32) {
        let mut processes = self.0.lock();
        if thread == 0 {
            processes.outside_namespace.insert(handle, inode);
        }
        let Some((pid, process)) = processes.process_of(thread) else { return };
        process.opened.insert(handle, OpenDirectory { inode, awaited_since: Some(Instant::now()) });
        processes.openers.insert(handle, pid);
    }

    pub fn note_closed(&self, handle: FileHandle) {
        let mut processes = self.0.lock();
        processes.outside_namespace.remove(&handle);
        let opener = processes.openers.remove(&handle);
        if let Some(process) = opener.and_then(|pid| processes.all.get_mut(&pid)) {
            process.opened.remove(&handle);
        }
    }

    /// The inodes of the directories that processes outside the daemon's PID namespace have open.
    pub fn opened_outside_namespace(&self) -> BTreeSet<u64> {
        self.0.lock().outside_namespace.values().copied().collect()
    }

    /// Returns the locks that a thread works under. It reads the present state of the descriptors that earlier scans
    /// have found, but scans no process.
    pub fn known_locks(&self, thread: u32) -> LockSurvey {
        let mut survey = LockSurvey::default();
        let remembered = self.walk_ancestors(thread, &mut survey);
        // The walk goes from child to parent, and the survey lists the oldest ancestor first.
        for (pid, earlier) in remembered.into_iter().rev() {
            match Descriptor::read(pid, earlier.number) {
                Ok(Descriptor { number, inode, flock, .. }) if inode == earlier.inode => {
                    if let Some(flock) = flock {
                        survey.locks.push(ObservedLock { flock, pid, descriptor: Some(number) });
                    }
                }
                // The descriptor was closed or reused. The process may have the directory under another number.
                _ => survey.unscanned.push(pid),
            }
        }
        survey.unscanned.sort_unstable();
        survey.unscanned.dedup();
        survey
    }

    /// Walks from a thread's process up through its ancestors. Returns the descriptors that their last scans have found,
    /// each with the id of its process, and fills in `survey.unscanned` and `survey.hidden`.
    fn walk_ancestors(&self, thread: u32, survey: &mut LockSurvey) -> Vec<(u32, Descriptor)> {
        let mut processes = self.0.lock();
        let mut remembered = Vec::new();
        // The id of a process is also that of its main thread, so `process_of` accepts both.
        let mut next_id = thread;
        for _ in 0..ANCESTORS_MAX {
            let Some((pid, process)) = processes.process_of(next_id) else { break };
            let awaits_descriptor =
                process.opened.values().any(|directory| directory.awaited_since.is_some());
            match &process.scan {
                Scan::Missing => survey.unscanned.push(pid),
                Scan::Known(descriptors) => {
                    if awaits_descriptor {
                        survey.unscanned.push(pid);
                    }
                    remembered.extend(descriptors.iter().map(|descriptor| (pid, *descriptor)));
                }
                Scan::Hidden => {
                    // They go to the front, so that ancestors come before their descendants.
                    let directories =
                        process.opened.values().map(|directory| (pid, directory.inode));
                    survey.hidden.splice(..0, directories);
                }
            }
            next_id = process.parent;
            // Process 1 is everybody's ancestor, and is left out.
            if next_id <= 1 {
                break;
            }
        }
        remembered
    }

    /// Reads all descriptors of a process, and remembers those for whose inode `may_be_directory` holds. It blocks.
    pub fn scan(&self, pid: u32, may_be_directory: impl Fn(u64) -> bool) {
        let scan_began = Instant::now();
        // An error means that the daemon is not allowed to see the descriptors.
        let mut descriptors = Descriptor::all_of(pid);
        if let Ok(descriptors) = &mut descriptors {
            descriptors.retain(|descriptor| may_be_directory(descriptor.inode));
        }
        let mut processes = self.0.lock();
        let Some(process) = processes.all.get_mut(&pid) else { return };
        process.stop_awaiting(descriptors.as_deref().unwrap_or_default(), scan_began);
        process.scan = descriptors.map_or(Scan::Hidden, Scan::Known);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_child_works_under_the_lock_that_its_parent_takes_after_the_listing() {
        // The lock has to be on a file system without a block device.
        let directory = tempfile::tempdir_in("/dev/shm").unwrap();
        let inode = directory.path().metadata().unwrap().ino();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let descriptors = Descriptors::default();
        let lockers = || -> Vec<u32> {
            for pid in descriptors.known_locks(child.id()).unscanned {
                descriptors.scan(pid, |other| other == inode);
            }
            let survey = descriptors.known_locks(child.id());
            assert_eq!(survey.unscanned, [0; 0]);
            survey.locks.iter().map(|seen| seen.pid).collect()
        };
        assert_eq!(lockers(), [0; 0]);
        let opened = File::open(directory.path()).unwrap();
        descriptors.note_opened(FileHandle(1), inode, std::process::id());
        assert_eq!(lockers(), [0; 0]);
        opened.lock().unwrap();
        assert_eq!(lockers(), [std::process::id()]);
        let moved = opened.try_clone().unwrap();
        drop(opened);
        assert_eq!(lockers(), [std::process::id()]);
        moved.unlock().unwrap();
        assert_eq!(lockers(), [0; 0]);
        child.wait().unwrap();
    }
}
