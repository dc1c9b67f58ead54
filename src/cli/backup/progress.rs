//! Shows the progress of a restore: on the last line of a terminal, or else as one line a minute.

use std::io::IsTerminal;
use std::time::Instant;

use parking_lot::Mutex;

use crate::output::{printable, show_progress, size, tell};
use crate::progress::LINE_PERIOD;
use litefs_py_restore::{Damage, Observer};

pub static STANDARD_ERROR: StandardError =
    StandardError { progressed: Mutex::new(None), waited: Mutex::new(None) };

/// When the last line of each kind was written.
pub struct StandardError {
    progressed: Mutex<Option<Instant>>,
    waited: Mutex<Option<Instant>>,
}

impl Observer for StandardError {
    fn warn(&self, line: &str) {
        show_progress("");
        tell(&printable(line));
    }

    fn waits(&self, why: &str) {
        let mut last = self.waited.lock();
        if last.is_none_or(|last| last.elapsed() >= LINE_PERIOD) {
            *last = Some(Instant::now());
            self.warn(&format!("warning: {why}; the restore keeps trying"));
        }
    }

    fn progress(&self, step: &str, done_bytes: u64, all_bytes: u64) {
        let line = format!("{step}: {} of {}", size(done_bytes), size(all_bytes));
        let mut last = self.progressed.lock();
        if std::io::stderr().is_terminal() {
            show_progress(&line);
        } else if last.get_or_insert_with(Instant::now).elapsed() >= LINE_PERIOD {
            *last = Some(Instant::now());
            tell(&line);
        }
    }

    fn step_ended(&self) {
        *self.progressed.lock() = None;
        show_progress("");
    }
}

/// One line for each path. A name may contain control characters, which a terminal would interpret.
pub fn damage_lines(damage: &Damage) -> Vec<String> {
    let lines =
        damage.iter().map(|(path, why)| format!("{} was not restored: {why}", path.display()));
    lines.map(|line| printable(&line)).collect()
}
