//! `litefs-py node --restart`: what systemd does for a node, where there is none.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use super::keeper::Keeper;
use super::process::{NodeProgram, Process};
use crate::cli::config_file::load_config;
use crate::cli::output::tell;
use crate::cli::{Exit, Failure, block_on, file_failure};

/// Before a node that ended by itself is started again (`RestartSec` in the unit).
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// What is to be done with the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wish {
    Stop,
    Restart,
}

/// Runs the node until it is told to stop, or ends for good.
///
/// # Errors
/// The node's own failure.
pub fn run(config: &Path) -> Result<(), Failure> {
    let folder = load_config(config)?.data_dir;
    std::fs::create_dir_all(&folder).map_err(|error| file_failure("make", &folder, &error))?;
    let keeper = Keeper::start(&folder).map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot listen in {}: {error}", folder.display()))
    })?;
    let program = NodeProgram { config: config.to_owned(), log: None };
    block_on(supervise(&program, &keeper))
}

async fn supervise(program: &NodeProgram, keeper: &Keeper) -> Result<(), Failure> {
    let listen = |kind| {
        signal(kind).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot listen for signals: {error}"))
        })
    };
    let (mut term, mut int) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
    let mut again = listen(SignalKind::user_defined2())?;
    loop {
        let mut node = Process::start(program, keeper)?;
        let wish = tokio::select! {
            () = node.wait() => None,
            _ = term.recv() => Some(Wish::Stop),
            _ = int.recv() => Some(Wish::Stop),
            _ = again.recv() => Some(Wish::Restart),
        };
        match wish {
            Some(Wish::Restart) if keeper.has_mount() => node.signal(Signal::USR2),
            Some(_) => node.signal(Signal::TERM),
            None => {}
        }
        node.wait().await;
        let Some(end) = node.ended() else { continue };
        if wish == Some(Wish::Stop) || end.code == Some(Exit::Config as i32) {
            return match end.code {
                Some(0) => Ok(()),
                code => std::process::exit(code.unwrap_or(Exit::Software as i32)),
            };
        }
        if wish.is_none() {
            tell(&format!("litefs-py: the node ended ({}); starting it again", end.how));
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }
}
