//! Switches the terminal to a full-screen view, and restores it afterwards.

use std::io::{Read, stdin};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc::{Receiver, channel};

use super::Failure;
use super::output::draw;

/// The alternate screen (1049) and the cursor (25), as xterm's "Control Sequences" has them.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

pub struct FullScreen {
    /// The original terminal modes, if standard input is a terminal.
    modes: Option<Termios>,
    quit: Receiver<()>,
}

impl FullScreen {
    pub fn enter() -> Result<Self, Failure> {
        let (pressed, quit) = channel(1);
        let screen = Self { modes: tcgetattr(stdin()).ok(), quit };
        if let Some(mut modes) = screen.modes.clone() {
            modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            // If that fails, `q` needs Enter.
            let _ = tcsetattr(stdin(), OptionalActions::Now, &modes);
            // This is not one of tokio's threads, because the runtime's shutdown would wait for the next key.
            std::thread::spawn(move || {
                if stdin().lock().bytes().map_while(Result::ok).any(|key| key == b'q') {
                    let _ = pressed.try_send(());
                }
            });
        }
        draw(ENTER).map(|_| screen)
    }

    /// Waits until `q` is pressed.
    pub async fn quit_key(&mut self) {
        if self.quit.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for FullScreen {
    /// Ignores errors, because the terminal may be gone.
    fn drop(&mut self) {
        let _ = draw(LEAVE);
        if let Some(modes) = &self.modes {
            let _ = tcsetattr(stdin(), OptionalActions::Now, modes);
        }
    }
}
