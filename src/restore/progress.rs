//! How a restore tells its user what it is doing.

use parking_lot::Mutex;

pub trait Observer: Sync {
    fn warn(&self, line: &str);

    /// The target has failed repeatedly, and the restore keeps trying.
    fn waits(&self, why: &str);

    fn progress(&self, step: &str, done_bytes: u64, all_bytes: u64);

    fn step_ended(&self);
}

/// Counts the bytes of one step, on any number of threads.
pub struct Progress {
    observer: &'static dyn Observer,
    step: &'static str,
    done_bytes: Mutex<u64>,
    all_bytes: u64,
}

impl Progress {
    pub fn new(observer: &'static dyn Observer, step: &'static str, all_bytes: u64) -> Self {
        Self { observer, step, done_bytes: Mutex::new(0), all_bytes }
    }

    pub fn add(&self, bytes: u64) {
        *self.done_bytes.lock() += bytes;
        self.show_ahead(0);
    }

    /// Shows the count together with some bytes that are added later.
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
