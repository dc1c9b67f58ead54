//! The file `status` of a process (`proc_pid_status(5)`).

use std::fs::{self, File};
use std::io::Read;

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

/// The process that a thread belongs to, and the parent of that process.
pub fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    // The kernel gives the file no size, so `fs::read` would read it in many small steps.
    let mut head = [0; HEAD_BYTES];
    let len = File::open(format!("/proc/{thread}/status")).ok()?.read(&mut head).ok()?;
    let head = String::from_utf8_lossy(&head[..len]);
    let id = |name| field(&head, name)?.parse().ok();
    id("Tgid:").zip(id("PPid:"))
}

/// The supplementary groups of a thread.
pub fn groups_of(thread: u32) -> Vec<u32> {
    let status = fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    field(&status, "Groups:").unwrap_or_default().split(' ').flat_map(str::parse).collect()
}

/// Whether the process has a pending signal that it does not block.
pub fn has_signal(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| is_signalled(&status))
}

/// Whether a thread that waits in a system call will never return to its program: a signal is about to end it, or it is
/// closing the files of a process that exits. The file `stat` would tell the latter too, but reading it waits for an
/// `execve` that is closing files (`do_task_stat`, fs/proc/array.c).
pub fn is_thread_ending(thread: u32) -> bool {
    // An exiting thread gives up its memory before its files (`do_exit`, kernel/exit.c).
    fs::read_to_string(format!("/proc/{thread}/status"))
        .is_ok_and(|status| has_fatal_signal(&status) || field(&status, "VmSize:").is_none())
}

/// Whether a signal is about to end a process of which one thread waits in a system call. That includes the SIGKILL that
/// the thread gets when another one exits (`zap_other_threads`, kernel/signal.c).
pub fn is_process_ending(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| {
        fs::read_to_string(thread.path().join("status")).is_ok_and(|it| has_fatal_signal(&it))
    })
}

/// Whether this process ignores SIGHUP.
pub fn ignores_hangup() -> bool {
    fs::read_to_string("/proc/self/status").is_ok_and(|status| is_hangup_ignored(&status))
}

/// `SigPnd` and `ShdPnd` are the signals "pending for thread and for process as a whole".
fn is_signalled(status: &str) -> bool {
    (signals(status, "SigPnd:") | signals(status, "ShdPnd:")) & !signals(status, "SigBlk:") != 0
}

/// The kernel turns most fatal signals into SIGKILL, but not one that dumps core or finds another one pending
/// (`complete_signal`, kernel/signal.c).
fn has_fatal_signal(status: &str) -> bool {
    let pending = signals(status, "SigPnd:") | signals(status, "ShdPnd:");
    let handled =
        signals(status, "SigBlk:") | signals(status, "SigIgn:") | signals(status, "SigCgt:");
    let harmless =
        HARMLESS_SIGNALS.iter().fold(0, |mask, signal| mask | (1 << (signal.as_raw() - 1)));
    pending & !handled & !harmless != 0
}

fn is_hangup_ignored(status: &str) -> bool {
    signals(status, "SigIgn:") & 1 == 1
}

/// A mask of signals, which the file has in hexadecimal. SIGHUP is the lowest bit.
fn signals(status: &str, name: &str) -> u64 {
    field(status, name).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or_default()
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_counts_unless_it_is_blocked() {
        let status = |thread, process, blocked| {
            format!("Name:\tsh\nSigPnd:\t{thread}\nShdPnd:\t{process}\nSigBlk:\t{blocked}\n")
        };
        assert!(!is_signalled(&status("0000000000000000", "0000000000000000", "ffffffffffffffff")));
        assert!(is_signalled(&status("0000000000000100", "0000000000000000", "0000000000000000")));
        assert!(is_signalled(&status("0000000000000000", "0000000000000002", "0000000000000001")));
        assert!(!is_signalled(&status("0000000000000000", "0000000000000002", "0000000000000002")));
        assert!(!has_signal(std::process::id()));
    }

    #[test]
    fn only_a_signal_that_ends_the_process_is_fatal() {
        let is_fatal = |signal: Signal, handling: &str| {
            let mask = 1_u64 << (signal.as_raw() - 1);
            has_fatal_signal(&format!("ShdPnd:\t{mask:016x}\n{handling}\t{mask:016x}\n"))
        };
        for signal in [Signal::KILL, Signal::TERM, Signal::QUIT] {
            assert!(is_fatal(signal, "Other:"), "{signal:?}");
        }
        for handling in ["SigBlk:", "SigIgn:", "SigCgt:"] {
            assert!(!is_fatal(Signal::TERM, handling), "{handling}");
        }
        assert!(!is_fatal(Signal::STOP, "Other:") && !is_fatal(Signal::CHILD, "Other:"));
        for id in [0, std::process::id()] {
            assert!(!is_thread_ending(id) && !is_process_ending(id));
        }
    }

    #[test]
    fn a_process_started_by_nohup_ignores_sighup() {
        assert!(is_hangup_ignored("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!is_hangup_ignored("SigIgn:\t0000000000001000\n"));
        assert!(!is_hangup_ignored(""));
    }
}
