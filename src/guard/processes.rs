//! Finds, signals and kills the processes of an application, by reading `/proc`.
//!
//! The *guard* is the process that supervises an application on this machine. It starts the application through a child
//! process, the *watchdog*, and one such run is an *instance*. No process may outlive its instance, because the next
//! instance may start on another machine and write the same data. The processes are found in two ways:
//!
//! - as descendants of the calling guard or watchdog ([`kill_descendants`]), or
//! - by a marker in their environment ([`kill_marked`]), which also finds the orphans of an earlier guard.
//!
//! All functions here block the calling thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use procfs::process::Process;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, waitpid};

use litefs_py_base::Backoff;
use litefs_py_base::procfs::{Stat, pids};

/// Every process of an instance inherits this variable. By its value, a guard finds what an earlier guard has left.
pub const MARKER_VARIABLE: &str = "LITEFS_PY_INSTANCE_OF";

/// The first and the longest pause between two rounds of [`kill_all`].
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The id of each process's parent, by its own id.
fn parents() -> BTreeMap<i32, i32> {
    pids().filter_map(|pid| Some((pid.cast_signed(), Stat::read(pid)?.ppid))).collect()
}

/// Appends all descendants of the processes in `found` to that list, breadth first, and returns it.
fn with_descendants(parents: &BTreeMap<i32, i32>, mut found: Vec<i32>) -> Vec<i32> {
    let mut next = 0;
    while let Some(ancestor) = found.get(next).copied() {
        let children =
            parents.iter().filter(|(pid, parent)| **parent == ancestor && !found.contains(pid));
        found.extend(children.map(|(pid, _)| *pid).collect::<Vec<_>>());
        next += 1;
    }
    found
}

/// Kills what `find` returns, until it returns nothing. That can take long, because a process that waits for the FUSE
/// mount ends only when it gets its answer.
fn kill_all(find: impl Fn() -> Vec<i32>) {
    let mut backoff = Backoff::new(POLL_INTERVAL, POLL_INTERVAL_MAX);
    loop {
        let found = find();
        if found.is_empty() {
            return;
        }
        for pid in found.into_iter().filter_map(Pid::from_raw) {
            // The first call fails if the process has just ended, and the second if it is not a child of this one.
            let _ = kill_process(pid, Signal::KILL);
            let _ = waitpid(Some(pid), WaitOptions::NOHANG);
        }
        std::thread::sleep(backoff.next_delay());
    }
}

/// Kills all descendants of this process, and returns when they are gone. The caller is a subreaper, so a process
/// cannot escape by losing its parent (`PR_SET_CHILD_SUBREAPER(2const)`).
pub fn kill_descendants() {
    let own_pid = getpid().as_raw_nonzero().get();
    // The list begins with this process itself, which is left out.
    kill_all(|| with_descendants(&parents(), vec![own_pid]).split_off(1));
}

/// The descendants of this process, found by reading all of `/proc`.
fn descendants() -> Vec<u32> {
    let own_pid = getpid().as_raw_nonzero().get();
    with_descendants(&parents(), vec![own_pid])
        .into_iter()
        .skip(1)
        .map(i32::cast_unsigned)
        .collect()
}

/// The descendants of this process, for periodic checks. Unlike [`descendants`], it follows the `children` files and
/// does not read all of `/proc`, so the cost of many guards on a machine does not grow with the square of their number.
/// The kernel may leave a process out of that file while one of its siblings exits (`proc_tid_children(5)`), so the
/// result is not reliable enough for killing.
pub fn sample_descendants() -> Vec<u32> {
    // The kernel has this file only with `CONFIG_PROC_CHILDREN`.
    if !Path::new("/proc/thread-self/children").exists() {
        return descendants();
    }
    let mut found = BTreeSet::new();
    let mut unread = vec![std::process::id()];
    while let Some(pid) = unread.pop() {
        // A process or a thread that cannot be read has ended meanwhile, and is skipped.
        let threads = Process::new(pid.cast_signed()).and_then(|process| process.tasks());
        for thread in threads.into_iter().flatten().flatten() {
            for child in thread.children().unwrap_or_default() {
                if found.insert(child) {
                    unread.push(child);
                }
            }
        }
    }
    found.into_iter().collect()
}

/// For each of these processes, a list of itself and its descendants.
pub fn families(ancestors: &[u32]) -> Vec<Vec<u32>> {
    let parents = parents();
    let family = |pid: &u32| {
        with_descendants(&parents, vec![pid.cast_signed()])
            .into_iter()
            .map(i32::cast_unsigned)
            .collect()
    };
    ancestors.iter().map(family).collect()
}

/// Sends SIGTERM to all descendants of this process, as systemd does by default for a service (`systemd.kill(5)`).
pub fn terminate_descendants() {
    for pid in descendants().into_iter().filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
        // It fails if the process has just ended.
        let _ = kill_process(pid, Signal::TERM);
    }
}

/// The processes other than this one that have the value `marker` in an environment variable, with their descendants.
fn marked(variable: &str, marker: &str) -> Vec<i32> {
    let own_pid = getpid().as_raw_nonzero().get();
    let wanted = format!("{variable}={marker}");
    // A zombie has no environment any more.
    let is_marked = |pid: &i32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        *pid != own_pid && environment.split(|byte| *byte == 0).any(|one| one == wanted.as_bytes())
    };
    let parents = parents();
    let mut found = with_descendants(&parents, parents.keys().copied().filter(is_marked).collect());
    found.retain(|pid| *pid != own_pid);
    found
}

/// Kills the processes that have this value in [`MARKER_VARIABLE`], with their descendants, so that no orphan of an
/// earlier instance writes beside the next one.
pub fn kill_marked(marker: &str) {
    kill_all(|| marked(MARKER_VARIABLE, marker));
}

/// Signals the processes that have this value in a variable, with their descendants. Returns whether any got the signal.
pub fn signal_marked(variable: &str, marker: &str, signal: Signal) -> bool {
    let mut has_signalled = false;
    for pid in marked(variable, marker).into_iter().filter_map(Pid::from_raw) {
        has_signalled |= kill_process(pid, signal).is_ok();
    }
    has_signalled
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_sample_has_the_children_of_all_threads_and_their_children() {
        // Both processes end with their input.
        let mut shell = Command::new("sh");
        shell.args(["-c", "sh -c 'echo $$; read line'; true"]);
        let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next().unwrap().unwrap();
        let family = [child.id(), line.parse().unwrap()];
        let sample = std::thread::spawn(sample_descendants).join().unwrap();
        child.wait().unwrap();
        assert!(family.iter().all(|pid| sample.contains(pid)), "{family:?} {sample:?}");
        assert!(!sample.contains(&std::process::id()));
    }
}
