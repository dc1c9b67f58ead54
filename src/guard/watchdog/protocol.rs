//! The messages between a guard and its watchdog. An [`Order`] is a number of 8 bytes, big-endian, and a
//! [`WatchdogEvent`] is one line of JSON.

use std::io::Write;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::release_command::ReleaseCommand;

const TERMINATE: u64 = 0;

/// One above the highest signal number. The numbers below it are signals, and those above it are deadlines.
const ACTIVATE: u64 = 65;

/// A message from a guard to its watchdog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Stop the instance gracefully.
    Terminate,
    /// Send the signal with this number to the main process.
    Signal(u64),
    /// This machine has become the *active* one. If a Compose project runs on every machine, only the active one runs
    /// the services that the user has named with `--once`.
    Activate,
    /// Kill the instance at this time since boot, in place of the earlier deadline.
    Deadline(Duration),
}

impl Order {
    pub fn encode(self) -> [u8; 8] {
        let number = match self {
            Self::Terminate => TERMINATE,
            Self::Signal(number) => number,
            Self::Activate => ACTIVATE,
            // A smaller number, such as the deadline 0 of a lost grant, would be taken for another order.
            Self::Deadline(deadline) => {
                u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX).max(ACTIVATE + 1)
            }
        };
        number.to_be_bytes()
    }

    pub fn decode(bytes: [u8; 8]) -> Self {
        match u64::from_be_bytes(bytes) {
            TERMINATE => Self::Terminate,
            number @ 1..ACTIVATE => Self::Signal(number),
            ACTIVATE => Self::Activate,
            milliseconds => Self::Deadline(Duration::from_millis(milliseconds)),
        }
    }
}

/// What a watchdog runs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Task {
    /// The whole application. This is the normal case. If it runs on every machine, it is that of the active one.
    Active,
    /// A further instance of an application that runs on every machine. It leaves out the services of `--once`.
    #[serde(rename = "Further")]
    Secondary,
    /// Only the command that prepares a new release, such as a migration.
    Release(ReleaseCommand),
}

/// A message from a watchdog to its guard.
#[derive(Serialize, Deserialize)]
pub enum WatchdogEvent {
    /// The watchdog is prepared, and starts the instance now.
    Starting,
    /// The services that run only on the active machine have been started too.
    Activated,
    /// The release command has exited with 0.
    Succeeded,
    /// The sandbox of the instance has refused a write. The text names the path.
    Refused(String),
    /// Refused writes cannot be watched on this machine. The text is a warning for the user.
    #[serde(rename = "Unwatched")]
    RefusalsUnobservable(String),
    /// The instance has exited in this way. It is the last message.
    Ended(String),
}

impl WatchdogEvent {
    /// Sends the event to the guard. It never blocks, and a socket takes a short message whole or not at all.
    pub fn send(&self, mut guard: &std::os::unix::net::UnixStream) {
        if let Ok(json) = serde_json::to_string(self) {
            // The guard may be gone or frozen.
            let _ = guard.write_all((json + "\n").as_bytes());
        }
    }
}
