//! Reads the node's state for the API, which must answer while the disk hangs. The reading takes locks whose holders
//! may be waiting for the disk, so it runs on a thread that can be left behind.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;

use litefs_py_base::engine::Unavailable;
use litefs_py_store::off_worker;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs reads on other threads, and abandons them if the disk hangs.
pub struct StateReader {
    runtime: Handle,
    /// This can be upgraded while an abandoned thread still waits. No further thread is started while the fault lasts.
    abandoned: Mutex<Weak<()>>,
}

impl StateReader {
    pub fn new(runtime: Handle) -> Self {
        Self { runtime, abandoned: Mutex::default() }
    }

    /// Runs `read` on another thread, and blocks until it ends, or until `fault` returns a reason why it may never end.
    pub fn read<T: Send + 'static>(
        &self,
        fault: impl Fn() -> Option<String>,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Unavailable> {
        let unknown = |why| Unavailable(format!("the node cannot inspect its data, because {why}"));
        if self.abandoned.lock().strong_count() > 0
            && let Some(fault) = fault()
        {
            return Err(unknown(fault));
        }
        let (sender, value) = channel();
        let thread = Arc::new(());
        let waiting = Arc::downgrade(&thread);
        self.runtime.spawn_blocking(move || {
            let _abandoned = sender.send(read());
            drop(thread);
        });
        let wait = || loop {
            match value.recv_timeout(POLL_INTERVAL) {
                Ok(value) => return Ok(value),
                Err(RecvTimeoutError::Disconnected) => return Err("it is stopping".to_owned()),
                Err(RecvTimeoutError::Timeout) => {
                    if let Some(fault) = fault() {
                        *self.abandoned.lock() = waiting;
                        return Err(fault);
                    }
                }
            }
        };
        off_worker(wait).map_err(unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reading_is_given_up_only_for_a_fault_and_leaves_one_thread_behind() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let reader = StateReader::new(runtime.handle().clone());
        assert_eq!(reader.read(|| None, || std::thread::sleep(POLL_INTERVAL * 2)), Ok(()));
        let hangs = || Some("its disk hangs".to_owned());
        let (_release, held) = channel::<()>();
        let why = reader.read(hangs, move || held.recv()).unwrap_err();
        assert!(why.0.ends_with("because its disk hangs"));
        assert_eq!(reader.read(hangs, || ()), Err(why));
        assert_eq!(reader.read(|| None, || ()), Ok(()));
    }
}
