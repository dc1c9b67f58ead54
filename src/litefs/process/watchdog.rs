//! The watchdog: a small process between the daemon and LiteFS, which kills LiteFS when the daemon stops responding.
//!
//! LiteFS is the primary while it renews its lease with the daemon, and those requests have no timeout. While the daemon
//! is paused they hang, and LiteFS stays writable, although the other nodes choose a new primary in the meantime. The
//! watchdog prevents that, so that there are never two primaries.
//!
//! The daemon starts it as `litefs-py litefs-guard`, which calls [`run_watchdog`]. (Messages call it LiteFS's guard. It is
//! unrelated to the guards of applications.) The daemon then writes to its standard input: [`ALIVE`] every
//! [`HEARTBEAT_INTERVAL`], and [`TERMINATE`] or [`KILL`] to stop LiteFS. If the input ends or is silent for too long,
//! the watchdog kills LiteFS. If the watchdog itself is killed, the kernel kills LiteFS.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use litefs_py_base::procfs::Stat;
use litefs_py_supervision::{child_command, exit_code};

/// The interval at which the daemon sends a heartbeat.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);

/// The byte that is the daemon's heartbeat.
pub const ALIVE: u8 = b'.';
/// The byte that asks the watchdog to send SIGTERM to LiteFS.
pub const TERMINATE: u8 = b'T';
/// The byte that asks the watchdog to send SIGKILL to LiteFS.
pub const KILL: u8 = b'K';

/// The watchdog's exit code when it has killed LiteFS because the daemon was silent or gone. `timeout(1)` uses the same.
pub const EXIT_DAEMON_SILENT: i32 = 124;

/// Runs `command`, and kills it if standard input ends or has no byte for the time `silence`. Returns the command's exit
/// code, 128 plus the number of the signal that ended it, or [`EXIT_DAEMON_SILENT`]. While the command runs, `pid_file` has its
/// [`identity`].
///
/// Call this on the main thread: the kernel kills the command when the thread that started it ends.
///
/// # Errors
/// The command could not be started or watched.
pub fn run_watchdog(command: &[OsString], pid_file: &Path, silence: Duration) -> io::Result<i32> {
    let mut child = child_command(command)?.stdin(Stdio::null()).spawn()?;
    let watched = watch(&mut child, pid_file, silence);
    if watched.is_err() {
        // LiteFS must not run unwatched.
        let _ = child.kill();
    }
    let status = child.wait()?;
    let _ = std::fs::remove_file(pid_file);
    let has_lost_daemon = watched?;
    if has_lost_daemon {
        return Ok(EXIT_DAEMON_SILENT);
    }
    Ok(exit_code(status))
}

/// Waits until the child exits, or kills it. Returns true if it was killed because the daemon was silent or gone.
fn watch(child: &mut Child, pid_file: &Path, silence: Duration) -> io::Result<bool> {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| io::Error::other("the process has no id"))?;
    std::fs::write(pid_file, format!("{}\n", identity(child.id()).unwrap_or_default()))?;
    // This descriptor becomes readable when the child exits.
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    // Read the file descriptor directly. A byte in the standard library's buffer would not wake `poll`.
    let input = io::stdin();
    let input = input.as_fd();
    let mut last_input = Instant::now();
    loop {
        let left = silence.saturating_sub(last_input.elapsed());
        if left.is_zero() {
            child.kill()?;
            return Ok(true);
        }
        let mut poll_fds =
            [PollFd::new(&process, PollFlags::IN), PollFd::from_borrowed_fd(input, PollFlags::IN)];
        let left = Timespec::try_from(left).map_err(io::Error::other)?;
        match poll(&mut poll_fds, Some(&left)) {
            Err(rustix::io::Errno::INTR) => continue,
            polled => polled?,
        };
        let [ended, has_input] = poll_fds.map(|one| !one.revents().is_empty());
        if ended {
            return Ok(false);
        }
        if has_input {
            let mut commands = [0; 64];
            let read = rustix::io::read(input, &mut commands)?;
            last_input = Instant::now();
            let commands = commands.get(..read).unwrap_or_default();
            let is_daemon_gone = commands.is_empty();
            if is_daemon_gone || commands.contains(&KILL) {
                child.kill()?;
                return Ok(is_daemon_gone);
            }
            if commands.contains(&TERMINATE) {
                kill_process(pid, Signal::TERM)?;
            }
        }
    }
}

/// Identifies a process by its id and its start time, because ids are reused. Returns `None` if it has exited.
pub fn identity(pid: u32) -> Option<String> {
    let stat = Stat::read(pid)?;
    let started = stat.start_ticks();
    // A zombie holds no resources.
    (!stat.is_zombie()).then(|| format!("{pid} {started}"))
}

/// Kills a LiteFS that an earlier daemon may have left behind, and blocks until it has exited. `pid_file` is the one that
/// its watchdog wrote.
///
/// # Errors
/// It does not end, because it waits for a disk or for its own mount.
pub fn kill_leftover(pid_file: &Path, within: Duration) -> io::Result<()> {
    let Ok(known) = std::fs::read_to_string(pid_file) else { return Ok(()) };
    let known = known.trim();
    let pid = known.split(' ').next().and_then(|pid| pid.parse::<u32>().ok());
    let Some(pid) = pid else { return Ok(()) };
    let begun = Instant::now();
    while identity(pid).as_deref() == Some(known) {
        if begun.elapsed() > within {
            let why = format!("the LiteFS that ran here before (process {pid}) does not end");
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
        if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
            // This fails if the process has just ended.
            let _ = kill_process(pid, Signal::KILL);
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leftover_is_killed_but_not_a_process_that_reuses_its_id() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("pid");
        let timeout = Duration::from_secs(5);
        kill_leftover(&file, timeout).unwrap();
        let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        std::fs::write(&file, format!("{} 1", other.id())).unwrap();
        kill_leftover(&file, timeout).unwrap();
        assert_eq!(other.try_wait().unwrap(), None, "another process has this id now");
        std::fs::write(&file, identity(other.id()).unwrap()).unwrap();
        kill_leftover(&file, timeout).unwrap();
        assert_eq!(exit_code(other.wait().unwrap()), 128 + 9);
    }
}
