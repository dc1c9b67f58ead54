//! Starts a command as its user and under its confinement.

use std::io;
use std::path::PathBuf;
use std::process::Command;
use std::thread;

use tokio::sync::oneshot;

use super::confine_thread;
use crate::accounts::User;

/// How a guard tells its watchdog to start an instance.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Launch {
    #[arg(long)]
    pub user: Option<String>,
    /// Without any, the instance is not confined.
    #[arg(long)]
    pub writable: Vec<PathBuf>,
}

impl Launch {
    /// Returns the process id. Landlock applies to one thread and its children, so this gives up a thread.
    pub async fn start(&self, command: Command) -> io::Result<u32> {
        let (started, outcome) = oneshot::channel();
        let launch = self.clone();
        thread::Builder::new().spawn(move || {
            let _ = started.send(launch.spawn(command));
            // The command is killed when the thread that has started it ends (`PR_SET_PDEATHSIG(2const)`).
            loop {
                thread::park();
            }
        })?;
        outcome.await.map_err(io::Error::other)?
    }

    /// Confines the calling thread for good.
    fn spawn(&self, mut command: Command) -> io::Result<u32> {
        if let Some(name) = &self.user {
            User::named(name)?.run(&mut command);
        }
        if !self.writable.is_empty() {
            confine_thread(&self.writable)?;
        }
        Ok(command.spawn()?.id())
    }
}
