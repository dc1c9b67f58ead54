//! The background jobs of this process that keep failing.
//!
//! A job that retries its work has a [`JobStatus`], to which it gives the outcome of each attempt. The node reports the
//! jobs in [`failing`] as problems.

use std::fmt::Display;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A job keeps failing after this many failures in a row.
const FAILURES_MIN: u32 = 2;

static JOBS: Mutex<Vec<Weak<Job>>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Job {
    name: String,
    /// The number of failures since the last success, and the last error.
    failures: Mutex<(u32, String)>,
}

/// The outcome of a job's last attempts. When it is dropped, the job no longer counts as failing.
#[derive(Debug)]
pub struct JobStatus(Arc<Job>);

impl JobStatus {
    /// `name` says what the job does, such as "renewing the certificate".
    pub fn new(name: impl Into<String>) -> Self {
        let job = Arc::new(Job { name: name.into(), failures: Mutex::default() });
        let mut jobs = JOBS.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&job));
        Self(job)
    }

    /// Notes the error of an attempt, or `None` for a success. Returns whether this is the first failure in a row.
    pub fn note(&self, error: Option<impl Display>) -> bool {
        let mut failures = self.0.failures.lock();
        *failures = error.map_or_default(|it| (failures.0.saturating_add(1), it.to_string()));
        failures.0 == 1
    }
}

/// A sentence for each job that keeps failing.
pub fn failing() -> Vec<String> {
    let describe = |job: Arc<Job>| {
        let (count, error) = &*job.failures.lock();
        (*count >= FAILURES_MIN).then(|| format!("{} keeps failing: {error}", job.name))
    };
    JOBS.lock().iter().filter_map(Weak::upgrade).filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_failing_from_its_second_failure_until_a_success_or_its_end() {
        let job = JobStatus::new("sweeping");
        assert!(job.note(Some("no room")) && failing().is_empty());
        assert!(!job.note(Some("no access")));
        assert_eq!(failing(), ["sweeping keeps failing: no access"]);
        job.note(None::<&str>);
        assert!(job.note(Some("no room")) && failing().is_empty());
        job.note(Some("no room"));
        drop(job);
        assert!(failing().is_empty());
    }
}
