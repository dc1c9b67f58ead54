//! The file `status` of a process (`proc_pid_status(5)`).

use std::fmt::Display;
use std::fs::{self, File};
use std::io::Read;

use procfs::FromBufRead;
use procfs::process::Status;
use rustix::process::Signal;

/// The first seven lines of a status file fit into this. The longest one has a name of at most 64 escaped bytes.
const HEAD_BYTES: usize = 512;

/// The signals that do not end a process by default (signal(7)).
const HARMLESS_SIGNALS: [Signal; 8] = [
    Signal::CHILD,
    Signal::CONT,
    Signal::STOP,
    Signal::TSTP,
    Signal::TTIN,
    Signal::TTOU,
    Signal::URG,
    Signal::WINCH,
];

/// The status of a process or a thread. `process` is its directory in `/proc`.
pub fn status_of(process: impl Display) -> Option<Status> {
    let bytes = fs::read(format!("/proc/{process}/status")).ok()?;
    // The parser refuses what is not UTF-8, and the kernel may have cut the program's name within a character.
    Status::from_buf_read(String::from_utf8_lossy(&bytes).as_bytes()).ok()
}

/// The process that a thread belongs to, and the parent of that process. Many calls on the mount need this, so it reads and
/// parses only the first lines.
pub fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    // The kernel gives the file no size, so `fs::read` would read it in many small steps.
    let mut head = [0; HEAD_BYTES];
    let len = File::open(format!("/proc/{thread}/status")).ok()?.read(&mut head).ok()?;
    let head = String::from_utf8_lossy(&head[..len]);
    let id = |name| head.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok();
    id("Tgid:").zip(id("PPid:"))
}

/// The supplementary groups of a thread.
pub fn groups_of(thread: u32) -> Vec<u32> {
    status_of(thread).map(|status| status.groups).unwrap_or_default()
}

/// Whether the process has a pending signal that it does not block.
pub fn has_signal(pid: u32) -> bool {
    status_of(pid).is_some_and(|status| unblocked_signals(&status) != 0)
}

/// Whether a thread that waits in a system call will never return to its program: a signal is about to end it, or it is
/// closing the files of a process that exits. The file `stat` would tell the latter too, but reading it waits for an
/// `execve` that is closing files (`do_task_stat`, fs/proc/array.c).
pub fn is_thread_ending(thread: u32) -> bool {
    // An exiting thread gives up its memory before its files (`do_exit`, kernel/exit.c).
    status_of(thread).is_some_and(|status| has_fatal_signal(&status) || status.vmsize.is_none())
}

/// Whether a signal is about to end a process of which one thread waits in a system call. That includes the SIGKILL that
/// the thread gets when another one exits (`zap_other_threads`, kernel/signal.c).
pub fn is_process_ending(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| {
        let thread = format!("{pid}/task/{}", thread.file_name().display());
        status_of(thread).is_some_and(|status| has_fatal_signal(&status))
    })
}

/// Whether this process ignores SIGHUP.
pub fn ignores_hangup() -> bool {
    status_of("self").is_some_and(|status| status.sigign & bit_of(Signal::HUP) != 0)
}

/// The signals that are pending for the thread or for its process as a whole, and that it does not block.
fn unblocked_signals(status: &Status) -> u64 {
    (status.sigpnd | status.shdpnd) & !status.sigblk
}

/// The kernel turns most fatal signals into SIGKILL, but not one that dumps core or finds another one pending
/// (`complete_signal`, kernel/signal.c).
fn has_fatal_signal(status: &Status) -> bool {
    let harmless: u64 = HARMLESS_SIGNALS.into_iter().map(bit_of).sum();
    unblocked_signals(status) & !(status.sigign | status.sigcgt | harmless) != 0
}

fn bit_of(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_signal_that_ends_the_process_is_fatal() {
        let is_fatal = |signal: Signal, handle: fn(&mut Status)| {
            let mut status = status_of("self").unwrap();
            (status.sigblk, status.sigign, status.sigcgt) = (0, 0, 0);
            status.shdpnd = bit_of(signal);
            handle(&mut status);
            has_fatal_signal(&status)
        };
        for signal in [Signal::KILL, Signal::TERM, Signal::QUIT] {
            assert!(is_fatal(signal, |_| {}), "{signal:?}");
        }
        assert!(is_fatal(Signal::TERM, |it| it.sigpnd = std::mem::take(&mut it.shdpnd)));
        assert!(!is_fatal(Signal::TERM, |it| it.sigblk = it.shdpnd));
        assert!(!is_fatal(Signal::TERM, |it| it.sigign = it.shdpnd));
        assert!(!is_fatal(Signal::TERM, |it| it.sigcgt = it.shdpnd));
        assert!(!is_fatal(Signal::STOP, |_| {}) && !is_fatal(Signal::CHILD, |_| {}));
        for id in [0, std::process::id()] {
            assert!(!is_thread_ending(id) && !is_process_ending(id) && !has_signal(id));
        }
    }

    #[test]
    fn a_thread_may_have_any_name() {
        rustix::thread::set_name(c"a: \xff) b").unwrap();
        let thread = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        assert_eq!(status_of(thread).unwrap().tgid.cast_unsigned(), std::process::id());
        assert_eq!(process_and_parent(thread).unwrap().0, std::process::id());
        assert!(!super::super::Stat::of(thread).unwrap().is_exiting());
    }

    /// A process that has given up its memory has fewer lines.
    #[test]
    fn a_process_that_has_exited_is_ending() {
        use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let unreaped = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&child)), unreaped).unwrap();
        assert!(is_thread_ending(child.id()));
        child.wait().unwrap();
    }
}
