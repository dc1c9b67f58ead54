//! Measures a sync that is repeated, including one that never returns.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A sync that ended earlier says nothing about the disk's present state.
const AGE_MAX: Duration = Duration::from_secs(3);

/// Times the syncs of one thread.
#[derive(Debug, Default)]
pub struct SyncTimer(Mutex<Times>);

#[derive(Debug, Default, Clone, Copy)]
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

    /// The time since the last sync ended.
    pub fn idle(&self) -> Duration {
        self.0.lock().ended.map_or(Duration::MAX, |ended| ended.elapsed())
    }

    /// How long a sync takes at present. One slow sync counts only while it runs, so a stall is forgotten when it is over.
    pub fn latency(&self) -> Duration {
        let Times { running_since, ended, last } = *self.0.lock();
        let now = Instant::now();
        let recent = ended.filter(|at| now - *at < AGE_MAX).map(|_| last[0].min(last[1]));
        recent.max(running_since.map(|since| now - since)).unwrap_or_default()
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
