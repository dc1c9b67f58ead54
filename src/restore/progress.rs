//! Reports the progress of a restore to the user.

use parking_lot::Mutex;

/// Shows the user what a restore is doing.
pub trait RestoreObserver: Sync {
    fn warn(&self, line: &str);

    /// Reports that requests to the backup have failed repeatedly, and that the restore keeps trying.
    fn retrying(&self, why: &str);

    fn progress(&self, step: &str, done_bytes: u64, all_bytes: u64);

    fn step_ended(&self);
}

/// Counts the bytes of one step, on any number of threads.
pub struct Progress {
    observer: &'static dyn RestoreObserver,
    step: &'static str,
    done_bytes: Mutex<u64>,
    all_bytes: u64,
}

impl Progress {
    pub fn new(observer: &'static dyn RestoreObserver, step: &'static str, all_bytes: u64) -> Self {
        Self { observer, step, done_bytes: Mutex::new(0), all_bytes }
    }

    pub fn add(&self, bytes: u64) {
        *self.done_bytes.lock() += bytes;
        self.show();
    }

    /// Shows the step with its present count.
    pub fn show(&self) {
        self.show_ahead(0);
    }

    /// Shows the count plus `bytes`, without changing the count. This is for progress within one large file, whose size
    /// is passed to [`Self::add`] at its end.
    pub fn show_ahead(&self, bytes: u64) {
        let done_bytes = self.done_bytes.lock();
        self.observer.progress(self.step, self.all_bytes.min(*done_bytes + bytes), self.all_bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.observer.step_ended();
    }
}
