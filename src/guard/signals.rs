//! The signals that a guard gets: some stop it, and the others are meant for the application.

use std::fs::File;
use std::io;

use futures::future::select_all;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

const HANDLED: [Signal; 5] = [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1, Signal::USR2];

/// What the guard does on a signal.
pub enum SignalAction {
    /// It stops the application, and exits.
    Stop,
    /// It sends the signal to the application's main process.
    PassOn(Signal),
}

/// The handlers of the signals in [`HANDLED`]. From their creation on, none of these signals ends the process.
pub struct Signals {
    streams: Vec<unix::Signal>,
    /// The process had a controlling terminal when the handlers were installed.
    had_terminal: bool,
}

/// A process loses its controlling terminal when that hangs up (`tty(4)`, `vhangup(2)`).
fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

impl Signals {
    pub fn new() -> io::Result<Self> {
        let streams = HANDLED.iter().map(|one| unix::signal(SignalKind::from_raw(one.as_raw())));
        Ok(Self { streams: streams.collect::<io::Result<_>>()?, had_terminal: has_terminal() })
    }

    /// Waits for the next signal. SIGHUP means a stop only if the terminal has hung up.
    pub async fn receive(&mut self) -> SignalAction {
        let index = select_all(self.streams.iter_mut().map(|one| Box::pin(one.recv()))).await.1;
        match HANDLED[index] {
            Signal::TERM | Signal::INT => SignalAction::Stop,
            Signal::HUP if self.had_terminal && !has_terminal() => SignalAction::Stop,
            signal => SignalAction::PassOn(signal),
        }
    }
}
