//! The rate to which writers are limited while replaced content fills a disk faster than it expires.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Less than this is not worth waiting for, and writers are never slower than they would be with this much room.
const BYTES_MIN: u64 = 16 << 20;

struct Limit {
    bytes_a_second: u64,
    /// When the writes so far have had their time.
    busy_until: Instant,
}

/// All programs of a node share one limit, and most of the time there is none.
#[derive(Default)]
pub struct Pace {
    limit: Mutex<Option<Limit>>,
    /// The most that has waited lately, and when. Its room comes back some time after its rows have expired.
    peak: Mutex<Option<(u64, Instant)>>,
}

/// If more waits for its expiry than there is room, the room has to last until then. A disk that is simply full slows
/// nobody down: the write fails.
fn bytes_a_second(waiting_bytes: u64, room_bytes: u64, expiry: Duration) -> Option<u64> {
    let room_bytes = room_bytes.max(BYTES_MIN);
    (waiting_bytes > room_bytes).then(|| room_bytes / expiry.as_secs().max(1))
}

impl Pace {
    /// Sets the limit by how much waits for its expiry, and how much room there is.
    pub fn adjust(&self, waiting_bytes: u64, room_bytes: u64, expiry: Duration) {
        let mut peak = self.peak.lock();
        peak.take_if(|(bytes, at)| *bytes <= waiting_bytes || at.elapsed() > expiry / 12);
        let (peak_bytes, _) = *peak.get_or_insert((waiting_bytes, Instant::now()));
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

    /// When a write of this size has its turn, if there is a limit.
    pub fn take_turn(&self, bytes: usize) -> Option<Instant> {
        self.limit.lock().as_mut().map(|limit| {
            let time = Duration::from_micros(bytes as u64 * 1_000_000 / limit.bytes_a_second);
            let turn = limit.busy_until.max(Instant::now());
            limit.busy_until = turn + time;
            turn
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_content_that_will_expire_slows_writers_down() {
        let rate = |waiting_mib: u64, room_mib: u64| {
            bytes_a_second(waiting_mib << 20, room_mib << 20, Duration::from_secs(128))
        };
        assert_eq!([rate(0, 0), rate(16, 0), rate(256, 256)], [None; 3]);
        assert_eq!([rate(257, 256), rate(17, 0)], [Some(2 << 20), Some(128 << 10)]);
    }
}
