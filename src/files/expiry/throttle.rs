//! Slows writers down while they replace content faster than the disks get its space back.
//!
//! Replaced content stays on the disk until it expires, by default for two minutes, because other nodes may still
//! read it. A program that keeps rewriting a large file could fill the disk that way. So a periodic job compares the
//! expiring bytes with the free room ([`Tree::adjust_throttle`]), and each write first waits for its turn
//! ([`Tree::wait_for_throttle`]). [`Tree`] is the replicated database of all ordinary files.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::error::Result;
use crate::space::room_for_content;
use crate::tree::Tree;

/// The throttle assumes at least this much free room. So less replaced content than this never slows writers down, and
/// the rate has a lower bound.
const ROOM_BYTES_MIN: u64 = 16 << 20;

/// The write rate that is in force.
struct Limit {
    bytes_a_second: u64,
    /// The time at which the writes so far will have used up their share of the rate.
    busy_until: Instant,
}

/// The largest amount of replaced content that was measured lately.
struct Peak {
    bytes: u64,
    at: Instant,
}

/// Limits the rate of writes while replaced content fills a disk faster than it expires. All programs of a node share
/// one limit, and most of the time there is none.
#[derive(Default)]
pub struct WriteThrottle {
    limit: Mutex<Option<Limit>>,
    /// The limit follows the peak, because disk space comes back only some time after its rows have expired.
    peak: Mutex<Option<Peak>>,
}

/// Returns the rate at which the room lasts until the replaced content has expired, or `None` for no limit.
///
/// There is a limit only if more content is about to expire than there is room. A disk that is simply full slows
/// nobody down: the write fails.
fn bytes_a_second(expiring_bytes: u64, room_bytes: u64, expiry: Duration) -> Option<u64> {
    let room_bytes = room_bytes.max(ROOM_BYTES_MIN);
    (expiring_bytes > room_bytes).then(|| room_bytes / expiry.as_secs().max(1))
}

impl WriteThrottle {
    /// Sets the limit by how much is about to expire, and how much room there is.
    pub fn adjust(&self, expiring_bytes: u64, room_bytes: u64, expiry: Duration) {
        let mut peak = self.peak.lock();
        // Replace the peak if the new amount is at least as large, or if the peak is old: 10 s with the default expiry.
        peak.take_if(|peak| peak.bytes <= expiring_bytes || peak.at.elapsed() > expiry / 12);
        let peak_bytes =
            peak.get_or_insert(Peak { bytes: expiring_bytes, at: Instant::now() }).bytes;
        self.set(bytes_a_second(peak_bytes, room_bytes, expiry));
    }

    pub fn lift(&self) {
        self.set(None);
    }

    fn set(&self, rate: Option<u64>) {
        let mut limit = self.limit.lock();
        if let (None, Some(bytes_a_second)) = (&*limit, rate) {
            tracing::info!(
                bytes_a_second,
                "a disk is short of room until replaced content expires; writes to files are slowed down"
            );
        }
        let busy_until = limit.as_ref().map_or_else(Instant::now, |limit| limit.busy_until);
        *limit = rate.map(|bytes_a_second| Limit { bytes_a_second, busy_until });
    }

    pub fn is_limited(&self) -> bool {
        self.limit.lock().is_some()
    }

    /// Books a write of this size, and returns when it may proceed. `None` means that there is no limit.
    pub fn take_turn(&self, bytes: usize) -> Option<Instant> {
        self.limit.lock().as_mut().map(|limit| {
            let time = Duration::from_micros(bytes as u64 * 1_000_000 / limit.bytes_a_second);
            let turn = limit.busy_until.max(Instant::now());
            limit.busy_until = turn + time;
            turn
        })
    }
}

/// How often a throttled writer checks whether the limit was lifted.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Tree {
    /// Measures the replaced content and the free space, and sets the write throttle by them. An error lifts the limit.
    pub fn adjust_throttle(&self) -> Result<()> {
        if !self.exists() {
            return Ok(());
        }
        let (expiring_bytes, room_bytes) =
            self.expiring_and_room().inspect_err(|_| self.throttle.lift())?;
        self.throttle.adjust(expiring_bytes, room_bytes, self.expiry);
        Ok(())
    }

    /// Returns how many bytes expiry will free, and how many more bytes of content the fullest disk can take.
    fn expiring_and_room(&self) -> Result<(u64, u64)> {
        let (expiring_bytes, tree_bytes) = self.read_without_overlay(|tables| {
            let expiring = tables.unused_rows().replaced_bytes()? + tables.pages().spare_bytes()?;
            Ok((expiring, tables.pages().bytes()?))
        })?;
        let limit = self.size_limit.lock().clone();
        Ok((expiring_bytes, room_for_content(&self.directory, limit, tree_bytes)?))
    }

    /// Waits until the write throttle lets a write of this size proceed.
    pub async fn wait_for_throttle(&self, bytes: usize) {
        let turn = self.throttle.take_turn(bytes);
        while let Some(left) = turn.and_then(|turn| turn.checked_duration_since(Instant::now()))
            && self.throttle.is_limited()
            && !self.is_stopped()
        {
            self.sleep(left.min(THROTTLE_POLL_INTERVAL)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_that_will_expire_slows_writers_down() {
        let rate = |expiring_mib: u64, room_mib: u64| {
            bytes_a_second(expiring_mib << 20, room_mib << 20, Duration::from_secs(128))
        };
        assert_eq!([rate(0, 0), rate(16, 0), rate(256, 256)], [None; 3]);
        assert_eq!([rate(257, 256), rate(17, 0)], [Some(2 << 20), Some(128 << 10)]);
    }
}
