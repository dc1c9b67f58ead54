//! Which directories of the mount each process has open, and which of them it has locked.
//!
//! The kernel keeps a `flock` on a directory to itself (`fuse_dir_operations`, fs/fuse/dir.c), so only `/proc` shows it.
//! The descriptors of a process are listed at its first request, and again when it has opened a directory. After that,
//! a request reads one small file for each directory that its process and the ancestors have open, and usually none.
//!
//! `/proc` shows nothing of the processes outside the daemon's PID namespace, not even their locks (`locks_show`,
//! fs/locks.c). So each directory that one of them has open may be locked.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_base::procfs::{Descriptor, Flock, process_and_parent};
use litefs_py_fuse::FileHandle;

/// For how long the id of a thread is trusted. A later thread can get the same one.
const THREAD_TIME: Duration = Duration::from_secs(1);

/// A process gets its descriptor only after OPENDIR is answered. One that is not found within this time went elsewhere.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1);

/// With more threads than this, all that can be read again is forgotten.
const THREADS_MAX: usize = 8192;

/// A chain of parents is not followed further than this.
const ANCESTORS_MAX: usize = 64;

#[derive(Default)]
enum Listing {
    #[default]
    Missing,
    /// The descriptors that may be directories of the mount.
    Known(Vec<Descriptor>),
    /// The daemon may not see them.
    Hidden,
}

/// A directory that a process has opened itself.
struct Opened {
    inode: u64,
    /// When it was opened, until a listing has its descriptor.
    unlisted_since: Option<Instant>,
}

#[derive(Default)]
struct Process {
    parent: u32,
    opened: HashMap<FileHandle, Opened>,
    listing: Listing,
}

#[derive(Default)]
struct Processes {
    all: HashMap<u32, Process>,
    /// The process of each thread, and when that was read.
    threads: HashMap<u32, (u32, Instant)>,
    openers: HashMap<FileHandle, u32>,
    /// The inodes of the directories that processes outside the daemon's PID namespace have open.
    unseen: HashMap<FileHandle, u64>,
}

impl Processes {
    fn process_of(&mut self, thread: u32) -> Option<(u32, &mut Process)> {
        let known = self.threads.get(&thread).filter(|(_, at)| at.elapsed() < THREAD_TIME);
        if let Some((pid, _)) = known {
            return self.all.get_mut(pid).map(|process| (*pid, process));
        }
        let (pid, parent) = process_and_parent(thread)?;
        if self.threads.len() >= THREADS_MAX {
            self.threads.clear();
            self.all.retain(|_, process| !process.opened.is_empty());
        }
        self.threads.insert(thread, (pid, Instant::now()));
        let process = self.all.entry(pid).or_default();
        if std::mem::replace(&mut process.parent, parent) != parent {
            // It may be a later process with the same id.
            process.listing = Listing::Missing;
        }
        Some((pid, process))
    }
}

/// A lock that a process works under.
#[derive(Clone, Copy)]
pub struct Seen {
    pub flock: Flock,
    /// The process that has the locked directory open.
    pub pid: u32,
    pub descriptor: Option<u32>,
}

/// What is known of a thread's process and its ancestors. The oldest one comes first.
#[derive(Default)]
pub struct Survey {
    pub locks: Vec<Seen>,
    /// The processes that may have further ones, and have to be [listed](Descriptors::list).
    pub unlisted: Vec<u32>,
    /// The processes whose descriptors are hidden, each with the inode of a directory that it has opened.
    pub hidden: Vec<(u32, u64)>,
}

#[derive(Default)]
pub struct Descriptors(Mutex<Processes>);

impl Descriptors {
    pub fn note_opened(&self, handle: FileHandle, inode: u64, thread: u32) {
        let mut processes = self.0.lock();
        if thread == 0 {
            processes.unseen.insert(handle, inode);
        }
        let Some((pid, process)) = processes.process_of(thread) else { return };
        process.opened.insert(handle, Opened { inode, unlisted_since: Some(Instant::now()) });
        processes.openers.insert(handle, pid);
    }

    pub fn note_closed(&self, handle: FileHandle) {
        let mut processes = self.0.lock();
        processes.unseen.remove(&handle);
        let opener = processes.openers.remove(&handle);
        if let Some(process) = opener.and_then(|pid| processes.all.get_mut(&pid)) {
            process.opened.remove(&handle);
        }
    }

    /// The inodes of the directories that processes outside the daemon's PID namespace have open.
    pub fn opened_unseen(&self) -> BTreeSet<u64> {
        self.0.lock().unseen.values().copied().collect()
    }

    pub fn survey(&self, thread: u32) -> Survey {
        let mut survey = Survey::default();
        for (pid, listed) in self.listed_for(thread, &mut survey).into_iter().rev() {
            match Descriptor::of(pid, listed.number) {
                Ok(Descriptor { number, inode, flock, .. }) if inode == listed.inode => {
                    let seen = |flock| Seen { flock, pid, descriptor: Some(number) };
                    survey.locks.extend(flock.map(seen));
                }
                // The process may have it under another number now.
                _ => survey.unlisted.push(pid),
            }
        }
        survey.unlisted.sort_unstable();
        survey.unlisted.dedup();
        survey
    }

    /// The listed descriptors of a thread's process and its ancestors. What they may lack goes into `survey`.
    fn listed_for(&self, thread: u32, survey: &mut Survey) -> Vec<(u32, Descriptor)> {
        let mut processes = self.0.lock();
        let mut listed = Vec::new();
        let mut next = thread;
        for _ in 0..ANCESTORS_MAX {
            let Some((pid, process)) = processes.process_of(next) else { break };
            let has_opened = process.opened.values().any(|it| it.unlisted_since.is_some());
            match &process.listing {
                Listing::Missing => survey.unlisted.push(pid),
                Listing::Known(descriptors) => {
                    survey.unlisted.extend(has_opened.then_some(pid));
                    listed.extend(descriptors.iter().map(|descriptor| (pid, *descriptor)));
                }
                Listing::Hidden => {
                    survey.hidden.splice(..0, process.opened.values().map(|it| (pid, it.inode)));
                }
            }
            next = process.parent;
            // The first process is everybody's ancestor.
            if next <= 1 {
                break;
            }
        }
        listed
    }

    /// Reads all descriptors of a process, and keeps those for whose inode `may_be_directory` holds. Blocks.
    pub fn list(&self, pid: u32, may_be_directory: impl Fn(u64) -> bool) {
        let began = Instant::now();
        let mut found = Descriptor::all_of(pid);
        if let Ok(found) = &mut found {
            found.retain(|descriptor| may_be_directory(descriptor.inode));
        }
        let mut processes = self.0.lock();
        let Some(process) = processes.all.get_mut(&pid) else { return };
        // A directory may be open several times.
        let mut missing: HashMap<u64, isize> = HashMap::new();
        for opened in process.opened.values() {
            *missing.entry(opened.inode).or_default() += 1;
        }
        for descriptor in found.iter().flatten() {
            *missing.entry(descriptor.inode).or_default() -= 1;
        }
        for opened in process.opened.values_mut() {
            let is_found = missing.get(&opened.inode).is_none_or(|count| *count <= 0);
            let time = if is_found { Duration::ZERO } else { INSTALL_TIMEOUT };
            opened.unlisted_since.take_if(|since| *since + time <= began);
        }
        process.listing = found.map_or(Listing::Hidden, Listing::Known);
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
            for pid in descriptors.survey(child.id()).unlisted {
                descriptors.list(pid, |other| other == inode);
            }
            let survey = descriptors.survey(child.id());
            assert_eq!(survey.unlisted, [0; 0]);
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
