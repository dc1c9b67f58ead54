//! Measures a sync that is repeated, including one that never returns.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A sync that ended earlier says nothing about the disk's present state.
const AGE_MAX: Duration = Duration::from_secs(3);

/// Times the syncs of one thread.
#[derive(Debug, Default)]
pub struct SyncTimer(Mutex<Times>);

#[derive(Debug, Default)]
struct Times {
    running_since: Option<Instant>,
    ended: Option<Instant>,
    /// The durations of the last two syncs.
    last: [Duration; 2],
}

impl SyncTimer {
    pub fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.0.lock().running_since = Some(began);
        let result = sync();
        let mut times = self.0.lock();
        let last = [times.last[1], began.elapsed()];
        *times = Times { running_since: None, ended: Some(Instant::now()), last };
        result
    }

    /// For how long the present sync has been running.
    pub fn running(&self) -> Duration {
        self.0.lock().running_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The time since the last sync ended.
    pub fn idle(&self) -> Duration {
        self.0.lock().ended.map_or(Duration::MAX, |ended| ended.elapsed())
    }

    /// How long a sync takes at present. One slow sync counts only while it runs, so a stall is forgotten when it is over.
    pub fn latency(&self) -> Duration {
        let [before, last] = self.0.lock().last;
        let recent = if self.idle() < AGE_MAX { before.min(last) } else { Duration::ZERO };
        recent.max(self.running())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_sync_counts_while_it_runs_or_if_the_next_one_is_slow_too() {
        const SLOW: Duration = Duration::from_millis(20);
        let timer = SyncTimer::default();
        timer.measure(|| {
            std::thread::sleep(SLOW);
            assert!(timer.latency() >= SLOW);
        });
        assert_eq!(timer.latency(), Duration::ZERO);
        timer.measure(|| std::thread::sleep(SLOW));
        assert!(timer.latency() >= SLOW);
    }
}
