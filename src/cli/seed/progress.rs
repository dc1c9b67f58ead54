//! Says what a machine that nobody watches is waiting for, each time that changes.

use sd_notify::NotifyState;

use crate::output::tell;

/// The last status that was reported.
#[derive(Default)]
pub struct Progress(String);

impl Progress {
    pub fn report(&mut self, status: &str) {
        let status = status.replace('\n', "; ");
        if status != self.0 {
            tell(&status);
            // Without systemd, the line above is enough.
            let _ = sd_notify::notify(&[NotifyState::Status(&status)]);
            self.0 = status;
        }
    }
}
