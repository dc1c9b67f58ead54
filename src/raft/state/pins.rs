//! Log entries that must not be purged, because a node is receiving a snapshot and will need them
//! next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

/// The entries after a snapshot stay this long after it has arrived.
const RELEASE_DELAY: Duration = Duration::from_secs(10);

/// The parts of the log that snapshot transfers hold on to. A node that is receiving a snapshot needs the entries after it next,
/// so compaction spares them.
#[derive(Default)]
pub struct Pins(Mutex<Pinned>);

#[derive(Default)]
struct Pinned {
    last_number: u64,
    /// For each pin, by its number, the index after which entries stay.
    after: BTreeMap<u64, u64>,
}

/// Keeps entries in the log until it is dropped.
pub struct Pin {
    pins: Arc<Pins>,
    number: u64,
}

impl Pins {
    /// Keeps the entries after `index`.
    pub fn pin(self: &Arc<Self>, index: u64) -> Pin {
        let mut pinned = self.0.lock();
        pinned.last_number += 1;
        let number = pinned.last_number;
        pinned.after.insert(number, index);
        Pin { pins: Arc::clone(self), number }
    }

    /// The last index that no pin keeps.
    pub fn purgeable(&self) -> u64 {
        self.0.lock().after.values().copied().min().unwrap_or(u64::MAX)
    }
}

impl Pin {
    /// Drops the pin after [`RELEASE_DELAY`].
    pub fn release_later(self) {
        tokio::spawn(async move {
            tokio::time::sleep(RELEASE_DELAY).await;
            drop(self);
        });
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.pins.0.lock().after.remove(&self.number);
    }
}
