//! The machine's cores, and on which of them this process can run.

use std::{fs, io, thread};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// Each core that the machine could ever have needs a thread.
const CORES_MAX: usize = 256;

/// Reads a list of cores such as `0-3,6` (`Documentation/admin-guide/cputopology.rst`).
fn parse(list: &str) -> Option<Vec<usize>> {
    let mut cores = Vec::new();
    for part in list.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        cores.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cores)
}

fn read(which: &str) -> io::Result<Vec<usize>> {
    let list = fs::read_to_string(format!("/sys/devices/system/cpu/{which}"))?;
    let cores = parse(&list);
    let cores = cores.ok_or_else(|| io::Error::other(format!("the {which} cores are {list:?}")))?;
    if cores.iter().any(|core| *core >= CORES_MAX) {
        return Err(io::Error::other(format!("the machine has more than {CORES_MAX} cores")));
    }
    Ok(cores)
}

/// The kernel wants a queue for each of these (`fuse_uring_create`). With hotplug, most of them may be offline.
pub(super) fn possible() -> io::Result<Vec<usize>> {
    read("possible")
}

pub(super) fn online() -> io::Result<Vec<usize>> {
    read("online")
}

/// Keeps the calling thread on one core. It fails for a core that is offline, or outside the process's cpuset.
pub(crate) fn stay_on(core: usize) -> io::Result<()> {
    let mut only = CpuSet::new();
    only.set(core);
    Ok(sched_setaffinity(None, &only)?)
}

/// Fails if the process's affinity asks it to keep off a core.
pub(super) fn require_all_allowed() -> io::Result<()> {
    let allowed = sched_getaffinity(None)?;
    if online()?.into_iter().all(|core| allowed.is_set(core)) {
        Ok(())
    } else {
        Err(io::Error::other("the node may not run on all cores"))
    }
}

/// Fails if a cpuset or a seccomp filter keeps the process off a core. A thread of its own tries them, because new
/// threads inherit the caller's affinity.
pub(super) fn require_all_reachable() -> io::Result<()> {
    let visit = |core| {
        stay_on(core).map_err(|error| {
            io::Error::new(error.kind(), format!("the node cannot run on core {core}: {error}"))
        })
    };
    let visitor =
        thread::Builder::new().spawn(move || online()?.into_iter().try_for_each(visit))?;
    visitor.join().map_err(|_| io::Error::other("the thread that tries the cores panicked"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_cores_has_ranges_and_single_numbers() {
        assert_eq!(parse("0-2,5,7-8\n"), Some(vec![0, 1, 2, 5, 7, 8]));
        assert_eq!(parse("0\n"), Some(vec![0]));
        assert_eq!(parse("\n"), None);
    }
}
