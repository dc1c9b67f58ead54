//! Shows the user that long work is still going on.
//!
//! [`Progress`] repeats the current step with its elapsed time on standard error: on the last line of a terminal, or
//! else as one line a minute. [`RestoreProgress`] adapts it to the callbacks of the crate `restore`. [`StatusLine`] is
//! for unattended commands that wait in a loop, and reports only when the reason changes.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sd_notify::NotifyState;

use super::output::{eprint_line, format_duration, printable, show_progress, size};
use litefs_py_restore::RestoreObserver;

/// How often the step is shown on a terminal, and how often anywhere else.
const TERMINAL_PERIOD: Duration = Duration::from_millis(500);
const LINE_PERIOD: Duration = Duration::from_mins(1);

/// Shows a step with the time that it has taken, until this is dropped. Short work shows nothing.
pub struct Progress {
    step: Arc<Mutex<String>>,
    /// The thread that shows the step, and the sender whose drop ends it. It is `None` if no thread could be started.
    ticker: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Progress {
    pub fn start(step: impl Into<String>) -> Self {
        if std::io::stderr().is_terminal() {
            Self::shown_by(show_progress, TERMINAL_PERIOD, step.into())
        } else {
            Self::shown_by(eprint_line, LINE_PERIOD, step.into())
        }
    }

    /// Starts the thread, which calls `show` once in each `period`.
    fn shown_by(show: impl Fn(&str) + Send + 'static, period: Duration, step: String) -> Self {
        let step = Arc::new(Mutex::new(step));
        let shown = Arc::clone(&step);
        let began = Instant::now();
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().spawn(move || {
            let mut has_shown = false;
            while receiver.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
                let line =
                    format!("{} ({})", shown.lock(), format_duration(began.elapsed().as_secs()));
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

    /// Replaces the text of the step. The elapsed time keeps running.
    pub fn set(&self, step: impl Into<String>) {
        *self.step.lock() = step.into();
    }

    /// Replaces the text with a step and its count of bytes.
    pub fn set_bytes(&self, step: &str, done_bytes: u64, all_bytes: u64) {
        self.set(format!("{step}: {} of {}", size(done_bytes), size(all_bytes)));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.ticker.take() {
            drop(sender);
            // Wait until the thread has erased its line, so that it does not erase what is printed next.
            let _ = thread.join();
        }
    }
}

/// Does `work`, and shows `step` meanwhile.
pub fn while_showing<T>(step: impl Into<String>, work: impl FnOnce() -> T) -> T {
    let _progress = Progress::start(step);
    work()
}

/// Shows the steps of this process's restores.
pub static RESTORE_PROGRESS: RestoreProgress =
    RestoreProgress { step: Mutex::new(None), last_warning: Mutex::new(None) };

/// Shows a restore's warnings, and a [`Progress`] for its current step.
pub struct RestoreProgress {
    step: Mutex<Option<Progress>>,
    /// When the user was last told that the restore retries a failed access to the backup.
    last_warning: Mutex<Option<Instant>>,
}

impl RestoreObserver for RestoreProgress {
    fn warn(&self, line: &str) {
        // The progress line is erased first, so that the warning is not appended to it.
        show_progress("");
        eprint_line(&printable(line));
    }

    fn retrying(&self, why: &str) {
        let mut last = self.last_warning.lock();
        if last.is_none_or(|last| last.elapsed() >= LINE_PERIOD) {
            *last = Some(Instant::now());
            self.warn(&format!("warning: {why}; the restore keeps trying"));
        }
    }

    fn progress(&self, step: &str, done_bytes: u64, all_bytes: u64) {
        self.step
            .lock()
            .get_or_insert_with(|| Progress::start(step))
            .set_bytes(step, done_bytes, all_bytes);
    }

    fn step_ended(&self) {
        *self.step.lock() = None;
    }
}

/// Reports what an unattended command is waiting for, on standard error and as the status of its systemd unit. It holds
/// the last report, so that the same one is not repeated.
#[derive(Default)]
pub struct StatusLine(String);

impl StatusLine {
    pub fn report(&mut self, status: &str) {
        let status = status.replace('\n', "; ");
        if status != self.0 {
            eprint_line(&status);
            // Without systemd, the line above is enough.
            let _ = sd_notify::notify(&[NotifyState::Status(&status)]);
            self.0 = status;
        }
    }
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
