//! Finds out from `/proc` whether a signal has reached a process that waits in a system call (`proc_pid_status(5)`).
//!
//! A request on the FUSE mount can wait for a quorum for a long time, and its caller cannot exit before it is answered.
//! The daemon therefore has to know whether the caller is being killed, or only has a signal that it will handle.
//!
//! The fields of [`Status`] are bit masks of signals: `sigpnd` are pending for the thread and `shdpnd` for the whole
//! process, `sigblk` are blocked, `sigign` are ignored, and `sigcgt` have a handler.

use std::fs;

use procfs::process::Status;
use rustix::process::Signal;

use super::status::{Stat, status_of};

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

/// Why a thread should stop waiting, from mild to severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Interruption {
    /// Its program has a handler for a pending SIGINT, which runs only when the call has returned.
    CtrlC,
    /// A signal is ending the process, so nobody will mistake the end of its call for a success.
    Death,
}

/// Whether the process has a pending signal that it does not block.
pub fn has_unblocked_signal(pid: u32) -> bool {
    status_of(pid).is_some_and(|status| unblocked_signals(&status) != 0)
}

/// A cheap test whether the threads of a process need a closer look: its main thread shows a pending signal, blocked or
/// not, or has exited and so says nothing about the others. False rules out a signal to the process as a whole.
pub fn may_have_signal(pid: u32) -> bool {
    status_of(pid).is_some_and(|status| is_exiting(&status) || status.sigpnd | status.shdpnd != 0)
}

/// Returns what interrupts a thread that waits in a system call, or that closes the files of a process that exits.
///
/// An exit without a signal is no interruption: the parent takes it for a success, so the last `close` must go on waiting
/// for its commit. The kernel drops every signal that comes after the exit has begun (`prepare_signal`, kernel/signal.c).
pub fn interruption_of(thread: u32) -> Option<Interruption> {
    let status = status_of(thread)?;
    if is_exiting(&status) {
        // A signal from outside stays pending for the process.
        let has_fatal_signal = is_fatal(&status, status.shdpnd & !status.sigblk);
        // Any other shows only in the exit code, which `stat` hides from a reader that may not trace the process. Reading
        // that file waits for an `execve` that is closing files (`do_task_stat`, fs/proc/array.c), so it is read only here.
        let has_signal_in_exit_code =
            || Stat::read(thread).is_some_and(|stat| stat.exits_by_signal());
        return (has_fatal_signal || has_signal_in_exit_code()).then_some(Interruption::Death);
    }
    let signals = unblocked_signals(&status);
    if is_fatal(&status, signals) {
        return Some(Interruption::Death);
    }
    let handles_sigint = signals & status.sigcgt & bit_of(Signal::INT) != 0;
    handles_sigint.then_some(Interruption::CtrlC)
}

/// Whether a signal is about to end a process of which one thread waits in a system call. That includes the SIGKILL that
/// the thread gets when another one exits (`zap_other_threads`, kernel/signal.c). It reads a file for each thread.
pub fn is_process_ending(pid: u32) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.any(|thread| {
        let thread = format!("{pid}/task/{}", thread.file_name().display());
        status_of(thread).is_some_and(|status| is_fatal(&status, unblocked_signals(&status)))
    })
}

/// Whether this process ignores SIGHUP.
pub fn ignores_hangup() -> bool {
    status_of("self").is_some_and(|status| status.sigign & bit_of(Signal::HUP) != 0)
}

/// Whether the thread is exiting, which shows in that it has no memory. It gives that up before its files (`do_exit`,
/// kernel/exit.c).
fn is_exiting(status: &Status) -> bool {
    status.vmsize.is_none()
}

/// The signals that are pending for the thread or for its process as a whole, and that it does not block.
fn unblocked_signals(status: &Status) -> u64 {
    (status.sigpnd | status.shdpnd) & !status.sigblk
}

/// Whether one of these signals ends the process. The kernel turns most fatal signals into SIGKILL, but not one that dumps
/// core or finds another one pending (`complete_signal`, kernel/signal.c).
fn is_fatal(status: &Status, signals: u64) -> bool {
    let harmless: u64 = HARMLESS_SIGNALS.into_iter().map(bit_of).sum();
    signals & !(status.sigign | status.sigcgt | harmless) != 0
}

fn bit_of(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn only_a_signal_that_ends_the_process_is_fatal() {
        let ends = |signal: Signal, handle: fn(&mut Status)| {
            let mut status = status_of("self").unwrap();
            (status.sigblk, status.sigign, status.sigcgt) = (0, 0, 0);
            status.shdpnd = bit_of(signal);
            handle(&mut status);
            is_fatal(&status, unblocked_signals(&status))
        };
        for signal in [Signal::KILL, Signal::TERM, Signal::QUIT] {
            assert!(ends(signal, |_| {}), "{signal:?}");
        }
        assert!(ends(Signal::TERM, |it| it.sigpnd = std::mem::take(&mut it.shdpnd)));
        assert!(!ends(Signal::TERM, |it| it.sigblk = it.shdpnd));
        assert!(!ends(Signal::TERM, |it| it.sigign = it.shdpnd));
        assert!(!ends(Signal::TERM, |it| it.sigcgt = it.shdpnd));
        assert!(!ends(Signal::STOP, |_| {}) && !ends(Signal::CHILD, |_| {}));
        for id in [0, std::process::id()] {
            assert!(
                interruption_of(id).is_none()
                    && !is_process_ending(id)
                    && !has_unblocked_signal(id)
            );
        }
    }

    /// The process has already taken the signal that dumps core, so only its exit code shows that one.
    #[test]
    fn only_an_exit_by_a_signal_is_an_interruption() {
        let death = Some(Interruption::Death);
        for (script, expected) in [
            ("exit 0", None),
            ("exit 9", None),
            ("kill -TERM $$", death),
            ("ulimit -c 0; kill -ABRT $$", death),
        ] {
            let mut child = Command::new("sh").args(["-c", script]).spawn().unwrap();
            let unreaped = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
            waitid(WaitId::Pid(Pid::from_child(&child)), unreaped).unwrap();
            assert!(may_have_signal(child.id()));
            assert_eq!(interruption_of(child.id()), expected, "{script}");
            child.wait().unwrap();
        }
    }
}
