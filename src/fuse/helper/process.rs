//! The main loop of `litefs-py mount-helper`, a child process that keeps a killed daemon from hanging on its own FUSE
//! mount.
//!
//! SIGKILL does not end a thread that waits for a FUSE request, and that thread keeps the connection open. So the daemon
//! hands this helper each system call that may wait for the mount, such as stat, syncfs, or a notification that
//! invalidates the kernel's cache. The helper runs in two phases:
//!
//! 1. While the daemon lives, [`serve_commands`] makes each of these calls on a thread.
//! 2. When the daemon dies, one of two things follows:
//!    - Normally the next daemon resumes the mount, and answers the requests that the calls wait for. [`await_calls`]
//!      waits for that, and fails the requests itself if no daemon comes in time.
//!    - A daemon that maps files of its own mount may be stuck in a page fault, which cannot be delegated like a system
//!      call. Such a daemon asks to be *watched*, and the helper fails all requests as soon as it is dying.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::event::PollFlags;
use rustix::mount::{UnmountFlags, unmount};

use super::calls;
use super::calls::{
    HelperCall, HelperCommand, IO_URING_VARIABLE, MOUNT_VARIABLE, TIMEOUT_VARIABLE,
};
use super::refusal::refuse_until;
use crate::device::{Device, wait_for_input};

/// How often a watched daemon is checked. One that is stuck in its exit closes no descriptor and sends no signal.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How often the helper checks whether its calls have ended, once the daemon is gone.
const END_INTERVAL: Duration = Duration::from_millis(10);

/// A call that was started on a thread. That thread owns the call's descriptors of `/dev/fuse`, and drops them at its end.
struct RunningCall(Weak<Vec<Device>>);

impl RunningCall {
    fn has_ended(&self) -> bool {
        self.0.strong_count() == 0
    }

    /// The call's descriptors of `/dev/fuse`, if it is still running and has any. Only notifications need them.
    fn devices(&self) -> Option<Arc<Vec<Device>>> {
        self.0.upgrade().filter(|devices| !devices.is_empty())
    }
}

/// A daemon that has asked to be watched.
struct WatchedDaemon {
    /// Its `/proc/<pid>/stat`.
    stat: File,
    devices: Vec<Device>,
}

/// Serves the daemon's commands from standard input, and returns when the daemon is gone and all calls have ended.
///
/// # Errors
/// No daemon has started this process, or the requests of a dead daemon cannot be refused.
pub fn run() -> io::Result<()> {
    let not_by_a_node = || io::Error::other("only a node starts this command");
    let mount = std::env::var_os(MOUNT_VARIABLE).ok_or_else(not_by_a_node)?;
    let seconds = std::env::var(TIMEOUT_VARIABLE).map_err(|_| not_by_a_node())?;
    let seconds = seconds.parse().map_err(|_| not_by_a_node())?;
    // With a name of its own, it survives `killall litefs-py`.
    let _ = rustix::thread::set_name(c"mount-helper");

    let mut running = Vec::new();
    let watched = serve_commands(&mut running)?;
    let mount = Path::new(&mount);
    match watched {
        Some(daemon) => refuse_until(&daemon.devices, mount, || may_exit(&running)),
        None => await_calls(&running, mount, Duration::from_secs(seconds)),
    }
}

/// Starts the daemon's calls and adds them to `running`, until the daemon is dead or dying. Returns the daemon if it
/// has asked to be watched.
fn serve_commands(running: &mut Vec<RunningCall>) -> io::Result<Option<WatchedDaemon>> {
    let mut watched: Option<WatchedDaemon> = None;
    while !watched.as_ref().is_some_and(|daemon| is_dying(&daemon.stat)) {
        let timeout = if watched.is_some() { Some(WATCH_INTERVAL) } else { None };
        let events = wait_for_input(io::stdin(), timeout);
        if events.is_empty() {
            continue;
        }
        match calls::receive(io::stdin())? {
            Some(HelperCommand::Call { call, answer, devices }) => {
                running.retain(|call| !call.has_ended());
                running.push(start_call(call, answer, devices));
            }
            Some(HelperCommand::Watch { stat, devices }) => {
                watched = Some(WatchedDaemon { stat, devices });
            }
            None if is_daemon_gone() => break,
            // The packet was incomplete.
            None => {}
        }
    }
    Ok(watched)
}

/// Waits until the running calls have ended. The next daemon has `resume_timeout` to answer their requests.
///
/// If none comes, the kernel aborts the connection when its last descriptor is closed, which ends the calls. But a call
/// that has descriptors keeps the connection open itself and would wait for ever, so its requests are failed here.
fn await_calls(running: &[RunningCall], mount: &Path, resume_timeout: Duration) -> io::Result<()> {
    let deadline = Instant::now() + resume_timeout;
    while !may_exit(running) {
        let open_devices = running.iter().find_map(RunningCall::devices);
        if let Some(devices) = open_devices
            && Instant::now() >= deadline
        {
            // The helper cannot answer requests that came over `io_uring`. But only a daemon that runs as root uses
            // `io_uring`, and root may abort the connection with a forced unmount. A connection that has ended needs none.
            if std::env::var_os(IO_URING_VARIABLE).is_some()
                && !devices.iter().any(Device::has_ended)
            {
                unmount(mount, UnmountFlags::FORCE | UnmountFlags::DETACH)?;
            }
            // When the call's thread has ended, this function has the last reference to its descriptors.
            let has_call_ended = || Arc::strong_count(&devices) == 1;
            refuse_until(&devices, mount, has_call_ended)?;
        }
        thread::sleep(END_INTERVAL);
    }
    Ok(())
}

/// Whether the daemon is gone and all of its calls have ended.
fn may_exit(running: &[RunningCall]) -> bool {
    is_daemon_gone() && running.iter().all(RunningCall::has_ended)
}

/// Starts a call on a thread of its own, because one call may wait for a request whose answer needs another.
fn start_call(call: HelperCall, mut answer: File, devices: Vec<Device>) -> RunningCall {
    let devices = Arc::new(devices);
    let running = RunningCall(Arc::downgrade(&devices));
    // If no thread can be started, the pipe `answer` is closed, and the daemon then makes the call itself.
    let _ = thread::Builder::new().spawn(move || {
        let error = call.make(&devices).err();
        let errno = error.map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
        // This fails if the daemon is dead.
        let _ = answer.write_all(&errno.to_ne_bytes());
    });
    running
}

/// Whether the daemon's end of the socket is closed.
fn is_daemon_gone() -> bool {
    wait_for_input(io::stdin(), Some(Duration::ZERO)).contains(PollFlags::HUP)
}

/// Whether the process with this `stat` file is exiting or was killed. The ninth field has the flags of its main thread
/// (`proc_pid_stat(5)`), which are defined in `include/linux/sched.h`.
fn is_dying(stat: &File) -> bool {
    const PF_EXITING: u32 = 0x4;
    const PF_SIGNALED: u32 = 0x400;
    let mut bytes = [0; 512];
    // If this fails, the process is gone. The result is then false, but the caller finds the socket closed.
    let _ = stat.read_at(&mut bytes, 0);
    let text = String::from_utf8_lossy(&bytes);
    // The second field is the name, in parentheses. The flags are the seventh field after it.
    let flags = text.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(6));
    let flags = flags.and_then(|flags| flags.parse::<u32>().ok());
    flags.is_some_and(|flags| flags & (PF_EXITING | PF_SIGNALED) != 0)
}
