//! Repeats background work with pauses and retries, and reports the work that keeps failing.
//!
//! Each periodic loop of a node or a command owns a [`Job`], so that all log and back off in the same way. The job can
//! run the loop as a future ([`Job::repeat`], [`Job::retry`]) or on a thread ([`Job::spawn_thread`]). A loop that also
//! waits for events runs by itself, and calls [`Job::record`]. All jobs of the process are registered, so that the node
//! can report [`failing_jobs`] as problems.

use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::sleep;

use litefs_py_base::Backoff;

/// A job counts as failing from this many failures in a row.
const FAILURES_MIN: u32 = 2;

/// A job on a thread rests for this many times as long as it has worked, so that it leaves the processor to others.
const REST_FACTOR: u32 = 10;
/// The limit of that rest after a failure.
const REST_AFTER_FAILURE_MAX: Duration = Duration::from_mins(1);

/// The jobs of this process. An entry is dead once its job has been dropped.
static JOBS: Mutex<Vec<Weak<Status>>> = Mutex::new(Vec::new());

/// The part of a job that [`failing_jobs`] reads.
#[derive(Debug)]
struct Status {
    name: String,
    failures: Mutex<Failures>,
}

/// The failures since the last success.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    last_error: String,
}

/// Work that is repeated in the background.
///
/// The job logs an error when it differs from the last one, and is among the [`failing_jobs`] from its second failure in a row
/// until it succeeds or is dropped.
#[derive(Debug)]
pub struct Job {
    status: Arc<Status>,
    /// The pause after a success.
    period: Duration,
    /// The longest rest of a job on a thread, after a success.
    period_max: Duration,
    retry_delays: Backoff,
}

impl Job {
    /// Creates and registers a job that pauses for `period` after each attempt. `name` says what it does, such as
    /// "renewing the certificate".
    pub fn new(name: impl Into<String>, period: Duration) -> Self {
        let status = Arc::new(Status { name: name.into(), failures: Mutex::default() });
        let mut jobs = JOBS.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&status));
        Self { status, period, period_max: period, retry_delays: Backoff::new(period, period) }
    }

    /// Sets the pause after a failure, which begins at `min` and doubles with each further failure up to `max`.
    #[must_use]
    pub fn with_retry_delays(self, min: Duration, max: Duration) -> Self {
        Self { retry_delays: Backoff::new(min, max), ..self }
    }

    /// Lets the pause of a job on a thread grow with the time that its work takes, up to `period_max`. That is also the
    /// pause after a failure, so it replaces the delays of an earlier `with_retry_delays`.
    #[must_use]
    pub fn with_period_max(self, period_max: Duration) -> Self {
        Self { period_max, ..self }.with_retry_delays(period_max, period_max)
    }

    /// Records the outcome of an attempt, and returns the pause before the next one. A caller uses this directly if an
    /// event can end its pause early.
    pub fn record<T, E: Display>(&mut self, outcome: &Result<T, E>) -> Duration {
        let Status { name, failures } = &*self.status;
        let mut failures = failures.lock();
        let Err(error) = outcome else {
            // A success resets the failures.
            if std::mem::take(&mut *failures).count >= FAILURES_MIN {
                tracing::info!("{name} works again");
            }
            self.retry_delays.reset();
            return self.period;
        };
        let error = error.to_string();
        if error != failures.last_error {
            tracing::warn!("{name} has failed, and is tried again: {error}");
        }
        *failures = Failures { count: failures.count.saturating_add(1), last_error: error };
        self.retry_delays.next_delay()
    }

    /// Does the work at once, and again after each pause.
    pub async fn repeat<E: Display, F: Future<Output = Result<(), E>>>(
        mut self,
        mut work: impl FnMut() -> F,
    ) -> Infallible {
        loop {
            let pause = self.record(&work().await);
            sleep(pause).await;
        }
    }

    /// Repeats the work until it succeeds.
    pub async fn retry<T, E: Display, F: Future<Output = Result<T, E>>>(
        &mut self,
        mut work: impl FnMut() -> F,
    ) -> T {
        loop {
            let outcome = work().await;
            let pause = self.record(&outcome);
            if let Ok(value) = outcome {
                return value;
            }
            drop(outcome);
            sleep(pause).await;
        }
    }

    /// Repeats blocking work on a thread of its own, until `work` returns `None`. A panic counts as a failure.
    pub fn spawn_thread<E: Display>(
        mut self,
        thread_name: &str,
        mut work: impl FnMut() -> Option<Result<(), E>> + Send + 'static,
    ) -> io::Result<()> {
        let repeat = move || {
            loop {
                let began = Instant::now();
                let outcome = match catch_unwind(AssertUnwindSafe(&mut work)) {
                    Ok(Some(outcome)) => outcome.map_err(|error| error.to_string()),
                    Ok(None) => return,
                    Err(_) => Err("it has panicked".to_owned()),
                };
                // Sleep for the longer of the job's usual pause and the rest that the work has earned.
                let rest_max =
                    if outcome.is_ok() { self.period_max } else { REST_AFTER_FAILURE_MAX };
                let rest = rest_max.min(began.elapsed() * REST_FACTOR);
                std::thread::sleep(self.record(&outcome).max(rest));
            }
        };
        std::thread::Builder::new().name(thread_name.into()).spawn(repeat).map(drop)
    }
}

/// Returns a sentence for each job of this process that keeps failing.
pub fn failing_jobs() -> Vec<String> {
    let describe = |job: Arc<Status>| {
        let Failures { count, last_error } = &*job.failures.lock();
        (*count >= FAILURES_MIN).then(|| format!("{} keeps failing: {last_error}", job.name))
    };
    JOBS.lock().iter().filter_map(Weak::upgrade).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failures_of(name: &str) -> Vec<String> {
        failing_jobs().into_iter().filter(|line| line.starts_with(name)).collect()
    }

    #[test]
    fn a_job_is_failing_from_its_second_failure_until_a_success_or_its_end() {
        let seconds = Duration::from_secs;
        let mut job = Job::new("sweeping", seconds(9)).with_retry_delays(seconds(1), seconds(4));
        let mut pause_after = |outcome: Result<(), &str>| job.record(&outcome).as_secs();
        assert_eq!((pause_after(Err("no room")), failures_of("sweeping").len()), (1, 0));
        assert_eq!(pause_after(Err("no access")), 2);
        assert_eq!(failures_of("sweeping"), ["sweeping keeps failing: no access"]);
        assert_eq!((pause_after(Ok(())), failures_of("sweeping").len()), (9, 0));
        assert_eq!([Err("no room"); 4].map(pause_after), [1, 2, 4, 4]);
        drop(job);
        assert!(failures_of("sweeping").is_empty());
    }

    #[test]
    fn a_job_on_a_thread_outlives_its_panics_and_reports_them() {
        let (sender, seen) = std::sync::mpsc::channel();
        let mut attempts = 0;
        let work = move || -> Option<Result<(), String>> {
            attempts += 1;
            assert!(attempts > 2, "on purpose");
            sender.send(failures_of("packing")).unwrap();
            None
        };
        Job::new("packing", Duration::ZERO).spawn_thread("packing", work).unwrap();
        assert_eq!(seen.iter().collect::<Vec<_>>(), [["packing keeps failing: it has panicked"]]);
    }
}
