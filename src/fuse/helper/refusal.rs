//! Fails the FUSE requests of a dead daemon with ENOTCONN, as the kernel does after an abort of the connection.
//!
//! New requests are read and refused. The difficulty is those that the dead daemon had read, because they cannot be
//! read again before Linux 6.9. So their numbers (`unique`) are guessed. They lie a little below the number of the
//! first new request, and the kernel harmlessly rejects an answer to a number that it does not wait for
//! (`fuse_dev_do_write`). All numbers around that first one are therefore answered, in rounds that go further and
//! further back.

use std::io::{self, IoSlice};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::body::header;
use crate::device::{Device, wait_for_input};
use crate::request::{RESENT, unique_of};

/// The size of the buffer for reading requests, which is more than the largest one.
const BUFFER_BYTES: usize = 2 << 20;
/// How long [`refuse_until`] waits for a new request, before it checks again whether it is done.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two rounds of answers to guessed numbers.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// The kernel numbers its requests in these steps (`FUSE_REQ_ID_STEP`).
const UNIQUE_STEP: u64 = 2;

/// How many numbers above the first new one are answered, because a worker may have read more requests before it died.
const STEPS_AHEAD: u64 = 64;
/// How many earlier request numbers the first round answers. Each round goes twice as far back, up to the maximum.
const DEPTH_MIN: u64 = 64;
const DEPTH_MAX: u64 = 1 << 20;

/// Fails all requests until `is_over`, or until the mount has ended.
pub(super) fn refuse_until(
    devices: &[Device],
    mount: &Path,
    is_over: impl Fn() -> bool,
) -> io::Result<()> {
    let Some(device) = devices.first().filter(|device| !is_over() && !device.has_ended()) else {
        return Ok(());
    };
    let own_device = device.clone_connection()?;
    own_device.set_nonblocking()?;
    // Cause a new request, in case no program makes one, because the guesses start from its number.
    let mount = mount.to_owned();
    let statfs_thread = thread::Builder::new().spawn(move || rustix::fs::statfs(mount).is_ok())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut first_unique = None;
    let mut depth = DEPTH_MIN;
    let mut next_round = Instant::now();
    while !(own_device.has_ended() || (is_over() && statfs_thread.is_finished())) {
        wait_for_input(&own_device, Some(POLL_INTERVAL));
        if let Some(unique) =
            own_device.read(&mut buffer).ok().and_then(|len| unique_of(buffer.get(..len)?))
        {
            refuse(&own_device, unique);
            // Only the first number is near those that the dead daemon had read, because programs may retry. An
            // interrupt (which has an odd number) and a resent request (which has the bit `RESENT`) do not count.
            if first_unique.is_none() && unique.is_multiple_of(UNIQUE_STEP) && unique < RESENT {
                first_unique = Some(unique);
            }
        }

        if let Some(first_unique) = first_unique
            && Instant::now() >= next_round
        {
            refuse_guessed_numbers(devices, first_unique, depth);
            depth = (depth * 2).min(DEPTH_MAX);
            next_round = Instant::now() + ROUND_INTERVAL;
        }
    }
    Ok(())
}

/// Answers the numbers from [`STEPS_AHEAD`] above `first_unique` down to `depth` steps below it.
fn refuse_guessed_numbers(devices: &[Device], first_unique: u64, depth: u64) {
    let highest = first_unique + STEPS_AHEAD * UNIQUE_STEP;
    let numbers =
        (0..STEPS_AHEAD + depth).map_while(|steps| highest.checked_sub(steps * UNIQUE_STEP));
    // An answer to 0 would be a notification.
    for unique in numbers.filter(|unique| *unique > 0) {
        // The kernel accepts an answer only on the descriptor from which the request was read.
        for device in devices {
            refuse(device, unique);
            refuse(device, unique | RESENT);
        }
    }
}

/// Answers the request with this number with ENOTCONN, if the kernel waits for it on this descriptor.
fn refuse(device: &Device, unique: u64) {
    let _ = device.write(&[IoSlice::new(&header(unique, -libc::ENOTCONN, 0).0)]);
}
