//! The helper's own process.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use rustix::mount::{UnmountFlags, unmount};

use super::calls::{self, Call, IO_URING_VARIABLE, MOUNT_VARIABLE, Order, TIMEOUT_VARIABLE};
use super::refusing::refuse_until;
use crate::device::{Device, wait_for_input};

/// A daemon that is stuck in its exit closes no descriptor and sends no signal, so the helper has to poll.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
const END_INTERVAL: Duration = Duration::from_millis(10);

/// The devices of a call. They are closed when it has ended.
type Running = Weak<Vec<Device>>;

/// Serves the daemon at standard input, and returns when it is gone and all calls have ended.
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
    let mut running: Vec<Running> = Vec::new();
    let mut watched: Option<(File, Vec<Device>)> = None;
    while !watched.as_ref().is_some_and(|(stat, _)| is_dying(stat)) {
        let events = wait_for_input(io::stdin(), watched.as_ref().map(|_| WATCH_INTERVAL));
        if events.is_empty() {
            continue;
        }
        match calls::receive(io::stdin())? {
            Some(Order::Call { call, answer, devices }) => {
                running.retain(|call| call.strong_count() > 0);
                running.push(start(call, answer, devices));
            }
            Some(Order::Watch { stat, devices }) => watched = Some((stat, devices)),
            None if is_daemon_gone() => break,
            None => {}
        }
    }

    let is_over = || is_daemon_gone() && running.iter().all(|call| call.strong_count() == 0);
    if let Some((_, devices)) = watched {
        return refuse_until(&devices, Path::new(&mount), is_over);
    }
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !is_over() {
        // If no daemon has come, a notification that waits is all that keeps the connection open.
        let holding = running.iter().filter_map(Weak::upgrade).find(|devices| !devices.is_empty());
        if let Some(devices) = holding.filter(|_| Instant::now() >= deadline) {
            // Nobody but a daemon can answer the requests of a ring. Only root has one, and may abort the connection.
            if std::env::var_os(IO_URING_VARIABLE).is_some()
                && !devices.iter().any(Device::has_ended)
            {
                unmount(Path::new(&mount), UnmountFlags::FORCE | UnmountFlags::DETACH)?;
            }
            refuse_until(&devices, Path::new(&mount), || Arc::strong_count(&devices) == 1)?;
        }
        thread::sleep(END_INTERVAL);
    }
    Ok(())
}

/// Each call has a thread, because one may wait for a request whose answer needs another.
fn start(call: Call, mut answer: File, devices: Vec<Device>) -> Running {
    let devices = Arc::new(devices);
    let running = Arc::downgrade(&devices);
    // Without a thread the pipe is closed, and the daemon makes the call itself.
    let _ = thread::Builder::new().spawn(move || {
        let error = call.make(&devices).err();
        let errno = error.map_or(0, |error| error.raw_os_error().unwrap_or(libc::EIO));
        // This fails if the daemon is dead.
        let _ = answer.write_all(&errno.to_ne_bytes());
    });
    running
}

fn is_daemon_gone() -> bool {
    wait_for_input(io::stdin(), Some(Duration::ZERO)).contains(PollFlags::HUP)
}

/// `proc_pid_stat(5)`: the ninth field has the flags of the main thread, which are in `include/linux/sched.h`.
fn is_dying(stat: &File) -> bool {
    const PF_EXITING: u32 = 0x4;
    const PF_SIGNALED: u32 = 0x400;
    let mut bytes = [0; 512];
    // A process that cannot be read any more has closed the socket.
    let _ = stat.read_at(&mut bytes, 0);
    let text = String::from_utf8_lossy(&bytes);
    let flags = text.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(6));
    let flags = flags.and_then(|flags| flags.parse::<u32>().ok());
    flags.is_some_and(|flags| flags & (PF_EXITING | PF_SIGNALED) != 0)
}
