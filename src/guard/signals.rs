//! The signals that a guard gets: some stop it, and the others are meant for the application.

use std::fs::File;
use std::io;

use futures::future::select_all;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

const HANDLED: [Signal; 5] = [Signal::TERM, Signal::INT, Signal::HUP, Signal::USR1, Signal::USR2];

pub enum Meaning {
    Stop,
    PassOn(Signal),
}

/// From its creation on, none of these signals ends the process.
pub struct Signals {
    streams: Vec<unix::Signal>,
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

    pub async fn receive(&mut self) -> Meaning {
        let index = select_all(self.streams.iter_mut().map(|one| Box::pin(one.recv()))).await.1;
        match HANDLED[index] {
            Signal::TERM | Signal::INT => Meaning::Stop,
            Signal::HUP if self.had_terminal && !has_terminal() => Meaning::Stop,
            signal => Meaning::PassOn(signal),
        }
    }
}
