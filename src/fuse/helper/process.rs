//! The main loop of `litefs-py mount-helper`, a child process that keeps a killed daemon from hanging on its own FUSE
//! mount.
//!
//! SIGKILL does not end a thread that waits for a FUSE request, and that thread keeps the connection open. So while the
//! daemon lives, the helper makes those of its system calls that may wait for the mount, each on a thread. When the
//! daemon dies, there are two cases:
//!
//! - Normally the next daemon resumes the mount, and answers the requests that these calls wait for. If none has come
//!   by a deadline, the helper fails the requests itself, so that it can exit and the mount can end.
//! - A daemon that maps files of its own mount can wait for it in a page fault, which no helper can take over. It asks
//!   to be *watched*, and the helper fails all requests as soon as that daemon is dying.
//!
//! [`refuse_until`] fails requests with ENOTCONN, as the kernel does after an abort of the connection.

use std::fs::File;
use std::io::{IoSlice, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::event::PollFlags;
use rustix::mount::{UnmountFlags, unmount};

use super::calls;
use super::calls::{Call, HelperCommand, IO_URING_VARIABLE, MOUNT_VARIABLE, TIMEOUT_VARIABLE};
use crate::body::header;
use crate::device::{Device, wait_for_input};
use crate::request::{RESENT, unique_of};

/// How often a watched daemon is checked. One that is stuck in its exit closes no descriptor and sends no signal.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How often the helper checks whether its calls have ended, once the daemon is gone.
const END_INTERVAL: Duration = Duration::from_millis(10);

/// A call in progress, as a weak reference to its descriptors of `/dev/fuse`. It expires when the call has ended.
type RunningCall = Weak<Vec<Device>>;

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

    // Serve commands for as long as the daemon lives. `watched` is set once the daemon has asked to be watched, and has
    // its `/proc/<pid>/stat` and its descriptors of `/dev/fuse`.
    let mut running: Vec<RunningCall> = Vec::new();
    let mut watched: Option<(File, Vec<Device>)> = None;
    while !watched.as_ref().is_some_and(|(stat, _)| is_dying(stat)) {
        let timeout = if watched.is_some() { Some(WATCH_INTERVAL) } else { None };
        let events = wait_for_input(io::stdin(), timeout);
        if events.is_empty() {
            continue;
        }
        match calls::receive(io::stdin())? {
            Some(HelperCommand::Call { call, answer, devices }) => {
                running.retain(|call| call.strong_count() > 0);
                running.push(start_call(call, answer, devices));
            }
            Some(HelperCommand::Watch { stat, devices }) => watched = Some((stat, devices)),
            None if is_daemon_gone() => break,
            // The packet was incomplete.
            None => {}
        }
    }

    // The daemon is dead or dying. A watched one may be unable to exit until its requests have failed.
    let is_over = || is_daemon_gone() && running.iter().all(|call| call.strong_count() == 0);
    if let Some((_, devices)) = watched {
        return refuse_until(&devices, Path::new(&mount), is_over);
    }
    // Otherwise the next daemon has until the deadline to answer the requests that the running calls wait for.
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !is_over() {
        // Only a call that sends notifications has descriptors of `/dev/fuse`. If no daemon has come, these are all
        // that keeps the connection open, so the call would wait for ever.
        let open_devices =
            running.iter().filter_map(Weak::upgrade).find(|devices| !devices.is_empty());
        if let Some(devices) = open_devices
            && Instant::now() >= deadline
        {
            // The helper cannot answer requests that came over `io_uring`. But only a daemon that runs as root uses
            // `io_uring`, and root may abort the connection with a forced unmount.
            if std::env::var_os(IO_URING_VARIABLE).is_some()
                && !devices.iter().any(Device::has_ended)
            {
                unmount(Path::new(&mount), UnmountFlags::FORCE | UnmountFlags::DETACH)?;
            }
            // When the call's thread has ended, this function has the last reference to its descriptors.
            let has_call_ended = || Arc::strong_count(&devices) == 1;
            refuse_until(&devices, Path::new(&mount), has_call_ended)?;
        }
        thread::sleep(END_INTERVAL);
    }
    Ok(())
}

/// Starts a call on a thread of its own, because one call may wait for a request whose answer needs another.
fn start_call(call: Call, mut answer: File, devices: Vec<Device>) -> RunningCall {
    let devices = Arc::new(devices);
    let running = Arc::downgrade(&devices);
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

/// The size of the buffer for reading requests, which is more than the largest one.
const BUFFER_BYTES: usize = 2 << 20;
/// How long [`refuse_until`] waits for a new request, before it checks again whether it is done.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two rounds of answers to guessed numbers.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// The kernel numbers its requests in these steps (`FUSE_REQ_ID_STEP`).
const UNIQUE_STEP: u64 = 2;

/// How many earlier request numbers the first round answers. Each round goes twice as far back, up to the maximum.
const DEPTH_MIN: u64 = 64;
const DEPTH_MAX: u64 = 1 << 20;

/// Fails all requests until `is_over`, or until the mount has ended.
///
/// New requests are read and refused. The difficulty is those that the dead daemon had read, because they cannot be
/// read again before Linux 6.9. So their numbers (`unique`) are guessed. They lie a little below the number of the
/// first new request, and the kernel harmlessly rejects an answer to a number that it does not wait for
/// (`fuse_dev_do_write`). All numbers around that first one are therefore answered, in rounds that go further and
/// further back.
pub(super) fn refuse_until(
    devices: &[Device],
    mount: &Path,
    is_over: impl Fn() -> bool,
) -> io::Result<()> {
    let Some(first) = devices.first().filter(|first| !is_over() && !first.has_ended()) else {
        return Ok(());
    };
    let own_device = first.clone_connection()?;
    own_device.set_nonblocking()?;
    // Cause a new request, in case no program makes one, because the guesses start from its number.
    let mount = mount.to_owned();
    let statfs_thread = thread::Builder::new().spawn(move || rustix::fs::statfs(mount).is_ok())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut first_unique = None;
    let mut depth = DEPTH_MIN;
    let mut next_round = Instant::now();
    while !(own_device.has_ended() || (is_over() && statfs_thread.is_finished())) {
        // Refuse the next new request.
        wait_for_input(&own_device, Some(POLL_INTERVAL));
        if let Some(unique) =
            own_device.read(&mut buffer).ok().and_then(|len| unique_of(buffer.get(..len)?))
        {
            refuse(&own_device, unique);
            // Keep only the first number, because programs that retry would move later ones far from the daemon's. An
            // interrupt (which has an odd number) and a resent request (which has the bit `RESENT`) do not count.
            if first_unique.is_none() && unique.is_multiple_of(UNIQUE_STEP) && unique < RESENT {
                first_unique = Some(unique);
            }
        }

        // Answer one round of guessed numbers, if that is due.
        let Some(first_new) = first_unique else { continue };
        if Instant::now() < next_round {
            continue;
        }
        // Begin somewhat above the first new number, because a worker may have read a few more requests before it died.
        let highest = first_new + DEPTH_MIN * UNIQUE_STEP;
        let numbers =
            (0..DEPTH_MIN + depth).map_while(|steps| highest.checked_sub(steps * UNIQUE_STEP));
        // An answer to 0 would be a notification.
        for unique in numbers.filter(|unique| *unique > 0) {
            // The kernel accepts an answer only on the descriptor from which the request was read.
            for device in devices {
                refuse(device, unique);
                refuse(device, unique | RESENT);
            }
        }
        depth = (depth * 2).min(DEPTH_MAX);
        next_round = Instant::now() + ROUND_INTERVAL;
    }
    Ok(())
}

/// Answers the request with this number with ENOTCONN, if the kernel waits for it on this descriptor.
fn refuse(device: &Device, unique: u64) {
    let _ = device.write(&[IoSlice::new(&header(unique, -libc::ENOTCONN, 0).0)]);
}
