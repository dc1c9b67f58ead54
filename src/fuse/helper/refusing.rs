//! Answers the requests of a dead daemon's mount with ENOTCONN, as the kernel does after an abort.

use std::io::{self, IoSlice};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::body::header;
use crate::device::{Device, wait_for_input};
use crate::request::{RESENT, unique_of};

/// This is more than the largest request.
const BUFFER_BYTES: usize = 2 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const ROUND_INTERVAL: Duration = Duration::from_millis(50);

/// The kernel numbers its requests in these steps (`FUSE_REQ_ID_STEP`).
const STEP: u64 = 2;

/// How many earlier requests are answered in the first round. Each round goes twice as far back, up to the maximum.
const DEPTH_MIN: u64 = 64;
const DEPTH_MAX: u64 = 1 << 20;

/// Refuses all requests until `is_over`, or until the mount has ended.
///
/// The requests that the daemon has read cannot be read again before Linux 6.9. But their numbers are just below that
/// of the next request, and the kernel rejects the answer to a number that it does not wait for
/// (`fuse_dev_do_write`). So all of these numbers are answered.
pub(super) fn refuse_until(
    devices: &[Device],
    mount: &Path,
    is_over: impl Fn() -> bool,
) -> io::Result<()> {
    let Some(first) = devices.first().filter(|first| !is_over() && !first.has_ended()) else {
        return Ok(());
    };
    let own = first.clone_connection()?;
    own.set_nonblocking()?;
    // This causes a request, in case no program makes one.
    let mount = mount.to_owned();
    let asking = thread::Builder::new().spawn(move || rustix::fs::statfs(mount).is_ok())?;
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut anchor = None;
    let mut depth = DEPTH_MIN;
    let mut next_round = Instant::now();
    while !(own.has_ended() || is_over() && asking.is_finished()) {
        wait_for_input(&own, Some(POLL_INTERVAL));
        if let Some(unique) =
            own.read(&mut buffer).ok().and_then(|len| unique_of(buffer.get(..len)?))
        {
            refuse(&own, unique);
            // Programs that retry would push the daemon's requests out of reach, so the first number counts. An
            // interrupt has the odd number after that of its request.
            anchor = anchor.or((unique.is_multiple_of(STEP) && unique < RESENT).then_some(unique));
        }
        let Some(anchor) = anchor.filter(|_| Instant::now() >= next_round) else { continue };
        // A worker may have read a few more requests before it died.
        let last = anchor + DEPTH_MIN * STEP;
        let numbers = (0..DEPTH_MIN + depth).map_while(|back| last.checked_sub(back * STEP));
        // An answer to 0 would be a notification.
        for unique in numbers.filter(|unique| *unique > 0) {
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

fn refuse(device: &Device, unique: u64) {
    let _ = device.write(&[IoSlice::new(&header(unique, -libc::ENOTCONN, 0).0)]);
}
