//! Tracks work on one database that can take minutes, such as importing a large file or applying a large transaction.
//!
//! The worker begins a [`Job`] and reports its progress to it, which `litefs-py status` shows. When the node stops, a
//! report fails and so cancels the work.
//!
//! Cancelling loses nothing. A file that is being imported stays as it is until its database is committed. A committed
//! transaction stays in the Raft log, and the next start applies it as it would after a crash.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{WorkProgress, WorkStage};

/// All jobs of a node.
#[derive(Default)]
pub struct LongWork {
    jobs: Mutex<Vec<Weak<Job>>>,
    stop: Arc<StopRequest>,
}

/// What the jobs share about a stop of the node.
#[derive(Default)]
struct StopRequest {
    /// How long a job may take in all, counted from its beginning. It is unset until the node stops.
    timeout: OnceLock<Duration>,
    /// The databases whose jobs have been cancelled by that timeout.
    databases: Mutex<BTreeSet<DatabaseName>>,
}

/// One piece of long work on a database. The job is over when this value is dropped.
pub struct Job {
    database: DatabaseName,
    began: Instant,
    progress: Mutex<Option<Progress>>,
    stop: Arc<StopRequest>,
}

/// The last report of a job: `done` of `bytes` are finished in the stage that started at `began`.
#[derive(Clone, Copy)]
struct Progress {
    stage: WorkStage,
    began: Instant,
    done: u64,
    bytes: u64,
}

impl LongWork {
    /// Begins a job, which is listed from its first report on.
    pub fn begin(&self, database: &DatabaseName) -> Arc<Job> {
        let job = Arc::new(Job {
            database: database.clone(),
            began: Instant::now(),
            progress: Mutex::default(),
            stop: Arc::clone(&self.stop),
        });
        let mut jobs = self.jobs.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&job));
        job
    }

    /// The progress of all running jobs.
    pub fn progress(&self) -> Vec<WorkProgress> {
        let progress_of = |job: Arc<Job>| {
            let Progress { stage, began, done, bytes } = (*job.progress.lock())?;
            let running_ms = began.elapsed().as_millis() as u64;
            Some(WorkProgress { database: job.database.clone(), stage, bytes, done, running_ms })
        };
        self.jobs.lock().iter().filter_map(Weak::upgrade).filter_map(progress_of).collect()
    }

    /// Cancels long jobs, because the node stops. From now on, a job's report fails once the job has run for `timeout`.
    /// Jobs on the *tree*, the internal database of directories and files, go on, because the stop still has to write
    /// files.
    pub fn cancel_after(&self, timeout: Duration) {
        let _ = self.stop.timeout.set(timeout);
    }

    /// Whether [`Self::cancel_after`] has made a job of this database fail. Nothing more is applied to that database then.
    pub(crate) fn was_cancelled(&self, database: &DatabaseName) -> bool {
        self.stop.databases.lock().contains(database)
    }
}

impl Job {
    /// Records that `done` of `bytes` are finished in this stage.
    ///
    /// # Errors
    /// The node is stopping, so the job has to end.
    pub fn report(&self, stage: WorkStage, done: u64, bytes: u64) -> io::Result<()> {
        let mut progress = self.progress.lock();
        let began = match *progress {
            Some(last) if last.stage == stage => last.began,
            _ => Instant::now(),
        };
        *progress = Some(Progress { stage, began, done: done.min(bytes), bytes });
        let is_over =
            self.stop.timeout.get().is_some_and(|timeout| self.began.elapsed() >= *timeout);
        if !is_over || self.database.is_tree() {
            return Ok(());
        }
        if self.stop.databases.lock().insert(self.database.clone()) {
            tracing::info!(database = %self.database, ?stage, done, bytes, "the stop ends the work on a database");
        }
        Err(io::Error::other("the node is stopping"))
    }

    /// Wraps a reader of `bytes` bytes, so that each read reports the progress, and fails if the job is cancelled.
    pub(crate) fn reading(
        self: Arc<Self>,
        stage: WorkStage,
        reader: impl Read,
        bytes: u64,
    ) -> impl Read {
        ProgressReader { job: self, stage, reader, done: 0, bytes }
    }
}

struct ProgressReader<R> {
    job: Arc<Job>,
    stage: WorkStage,
    reader: R,
    done: u64,
    bytes: u64,
}

impl<R: Read> Read for ProgressReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.job.report(self.stage, self.done, self.bytes)?;
        self.reader.read(buffer).inspect(|read| self.done += *read as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn a_job_is_listed_with_its_progress_until_it_is_dropped() {
        let work = LongWork::default();
        let mut reader = work.begin(&name("a.db")).reading(WorkStage::Unpacking, &[0; 8][..], 8);
        assert_eq!(work.progress(), []);
        for _ in 0..2 {
            reader.read_exact(&mut [0; 2]).unwrap();
        }
        let told = work.progress()[0].to_string();
        assert!(
            told.starts_with("a.db gets a large transaction: unpacking")
                && told.ends_with("(25 %)"),
            "{told}"
        );
        drop(reader);
        assert_eq!(work.progress(), []);
    }

    #[test]
    fn a_stop_ends_only_a_job_that_has_had_its_time() {
        for (timeout, is_ended) in [(Duration::MAX, false), (Duration::ZERO, true)] {
            let work = LongWork::default();
            let job = work.begin(&name("a.db"));
            work.cancel_after(timeout);
            assert_eq!(job.report(WorkStage::Packing, 1, 2).is_err(), is_ended);
            assert_eq!(work.was_cancelled(&name("a.db")), is_ended);
        }
    }
}
