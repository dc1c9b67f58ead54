//! Shows that long work goes on: on the last line of a terminal, or else as one line a minute.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::output::{show_progress, size, tell, time};

const TERMINAL_PERIOD: Duration = Duration::from_millis(500);
pub const LINE_PERIOD: Duration = Duration::from_mins(1);

/// Shows a step with the time that it has taken, until this is dropped. Short work shows nothing.
pub struct Progress {
    step: Arc<Mutex<String>>,
    /// The thread ends when the sender is dropped.
    ticker: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    pub fn start(step: impl Into<String>) -> Self {
        if std::io::stderr().is_terminal() {
            Self::shown_by(show_progress, TERMINAL_PERIOD, step.into())
        } else {
            Self::shown_by(tell, LINE_PERIOD, step.into())
        }
    }

    fn shown_by(show: impl Fn(&str) + Send + 'static, period: Duration, step: String) -> Self {
        let step = Arc::new(Mutex::new(step));
        let shown = Arc::clone(&step);
        let began = Instant::now();
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().spawn(move || {
            let mut has_shown = false;
            while receiver.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
                let line = format!("{} ({})", shown.lock(), time(began.elapsed().as_secs()));
                show(&line);
                has_shown = true;
            }
            if has_shown {
                show_progress("");
            }
        });
        // Without a thread, the work goes on silently.
        Self { step, ticker: thread.ok().map(|thread| (sender, thread)) }
    }

    pub fn set(&self, step: impl Into<String>) {
        *self.step.lock() = step.into();
    }

    pub fn set_bytes(&self, step: &str, done_bytes: u64, all_bytes: u64) {
        self.set(format!("{step}: {} of {}", size(done_bytes), size(all_bytes)));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.ticker.take() {
            drop(sender);
            // What is printed next must come after the removal of the line.
            let _ = thread.join();
        }
    }
}

/// Does `work`, and shows `step` meanwhile.
pub fn while_showing<T>(step: impl Into<String>, work: impl FnOnce() -> T) -> T {
    let _progress = Progress::start(step);
    work()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress(period: Duration) -> (Progress, mpsc::Receiver<String>) {
        let (sender, lines) = mpsc::channel();
        let show = move |line: &str| sender.send(line.to_owned()).unwrap();
        (Progress::shown_by(show, period, "reading".into()), lines)
    }

    #[test]
    fn long_work_shows_its_present_step_until_it_ends() {
        let (progress, lines) = progress(Duration::from_millis(1));
        assert!(lines.recv().unwrap().starts_with("reading ("));
        progress.set_bytes("sending", 1024, 2048);
        assert!(lines.iter().any(|line| line.starts_with("sending: 1.0 KiB of 2.0 KiB (")));
        drop(progress);
        lines.try_iter().for_each(drop);
        assert_eq!(lines.try_recv(), Err(mpsc::TryRecvError::Disconnected));
    }

    #[test]
    fn short_work_shows_nothing() {
        let (progress, lines) = progress(Duration::from_hours(1));
        drop(progress);
        assert_eq!(lines.iter().count(), 0);
    }
}
