//! Runs blocking jobs on several threads.

use parking_lot::Mutex;

/// Runs the jobs on up to `threads` threads, and returns the results in the order of the jobs. After an error, no
/// further job begins.
pub fn in_parallel<J: Sync, T: Send, E: Send>(
    threads: usize,
    jobs: &[J],
    run: impl Fn(&J) -> Result<T, E> + Sync,
) -> Result<Vec<T>, E> {
    let waiting = Mutex::new(0..jobs.len());
    let results = Mutex::new(Vec::new());
    let work = || {
        for index in std::iter::from_fn(|| waiting.lock().next()) {
            let result = run(&jobs[index]);
            if result.is_err() {
                waiting.lock().start = jobs.len();
            }
            results.lock().push((index, result));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads.min(jobs.len()) {
            // If a thread cannot start, the others do its share.
            let _ = std::thread::Builder::new().spawn_scoped(scope, work);
        }
        work();
    });
    let mut results = results.into_inner();
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const THREADS: usize = 8;

    #[test]
    fn jobs_run_at_once_and_their_results_keep_the_order() {
        let jobs: Vec<_> = (0..3 * THREADS).collect();
        let all = std::sync::Barrier::new(THREADS);
        let run = |job: &usize| {
            all.wait();
            Ok::<_, ()>(*job)
        };
        assert_eq!(in_parallel(THREADS, &jobs, run).unwrap(), jobs);
    }

    #[test]
    fn no_job_begins_after_an_error() {
        let begun = Mutex::new(0);
        let fail = |_: &u8| {
            *begun.lock() += 1;
            Err::<(), _>("failed")
        };
        assert_eq!(in_parallel(THREADS, &[0; 100], fail), Err("failed"));
        assert!(*begun.lock() <= THREADS);
    }
}
