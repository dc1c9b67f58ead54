//! The guard: a small process between the daemon and LiteFS. It kills LiteFS when the daemon is
//! silent.
//!
//! LiteFS's requests for its lease have no time limit. While the daemon is paused they hang, and
//! LiteFS stays writable, although the other nodes give the lease to another node in the meantime.
//! The guard prevents that (one-primary).
//!
//! The daemon writes a byte to the guard's standard input every [`BEAT`]: [`ALIVE`], or an order.
//! If the input ends or is silent for too long, the guard kills LiteFS. If the guard itself is
//! killed, the kernel kills LiteFS.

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

/// The interval at which the daemon sends a byte.
pub const BEAT: Duration = Duration::from_millis(100);

/// The daemon is alive.
pub const ALIVE: u8 = b'.';
/// LiteFS must stop (SIGTERM).
pub const TERMINATE: u8 = b'T';
/// LiteFS must be killed.
pub const KILL: u8 = b'K';

/// The guard's exit code when the daemon was silent.
pub const SILENT: i32 = 124;

/// Runs a command until it ends, and returns its exit code; or 128 plus the signal's number.
///
/// Call this on the main thread: the kernel kills the command when the thread that started it ends.
///
/// # Errors
/// The command could not be started or watched.
pub fn run(command: &[OsString], pid_file: &Path, silence: Duration) -> io::Result<i32> {
    let mut child = child_command(command)?.stdin(Stdio::null()).spawn()?;
    let watched = watch(&mut child, pid_file, silence);
    if watched.is_err() {
        // It must not run without the guard.
        let _ = child.kill();
    }
    let status = child.wait()?;
    let _ = std::fs::remove_file(pid_file);
    if watched? {
        return Ok(SILENT);
    }
    Ok(exit_code(status))
}

/// Waits until the process ends. Returns whether the daemon was silent.
fn watch(child: &mut Child, pid_file: &Path, silence: Duration) -> io::Result<bool> {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
    let pid = pid.ok_or_else(|| io::Error::other("the process has no id"))?;
    std::fs::write(pid_file, format!("{}\n", identity(child.id()).unwrap_or_default()))?;
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    // Read the file descriptor directly. An order could stay unseen in the standard library's
    // buffer.
    let input = io::stdin();
    let input = input.as_fd();
    let mut heard = Instant::now();
    loop {
        let left = silence.saturating_sub(heard.elapsed());
        if left.is_zero() {
            child.kill()?;
            return Ok(true);
        }
        let mut waited =
            [PollFd::new(&process, PollFlags::IN), PollFd::from_borrowed_fd(input, PollFlags::IN)];
        let left = Timespec::try_from(left).map_err(io::Error::other)?;
        match poll(&mut waited, Some(&left)) {
            Err(rustix::io::Errno::INTR) => continue,
            polled => polled?,
        };
        let [ended, has_input] = waited.map(|one| !one.revents().is_empty());
        if ended {
            return Ok(false);
        }
        if has_input {
            let mut orders = [0; 64];
            let read = rustix::io::read(input, &mut orders)?;
            heard = Instant::now();
            let orders = orders.get(..read).unwrap_or_default();
            if orders.is_empty() || orders.contains(&KILL) {
                child.kill()?;
                return Ok(orders.is_empty());
            }
            if orders.contains(&TERMINATE) {
                kill_process(pid, Signal::TERM)?;
            }
        }
    }
}

/// Identifies a process by its id and its start time, because ids are reused.
pub fn identity(pid: u32) -> Option<String> {
    let stat = Stat::of(pid)?;
    let started = stat.start_ticks();
    // A zombie holds no resources.
    (!stat.is_zombie()).then(|| format!("{pid} {started}"))
}

/// Kills a LiteFS that an earlier daemon may have left behind, and waits until it has ended. Its
/// guard has written the process id to `pid_file`. Blocks.
///
/// # Errors
/// It does not end, because it waits for a disk or for its own mount.
pub fn end_leftover(pid_file: &Path, within: Duration) -> io::Result<()> {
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
        end_leftover(&file, timeout).unwrap();
        let mut other = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        std::fs::write(&file, format!("{} 1", other.id())).unwrap();
        end_leftover(&file, timeout).unwrap();
        assert_eq!(other.try_wait().unwrap(), None, "another process has this id now");
        std::fs::write(&file, identity(other.id()).unwrap()).unwrap();
        end_leftover(&file, timeout).unwrap();
        assert_eq!(exit_code(other.wait().unwrap()), 128 + 9);
    }
}
