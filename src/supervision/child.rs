//! Starts child processes that die with this one, signals them, and waits for them.
//!
//! [`child_command`] builds a command that the kernel kills when its parent ends. A [`Program`] gives it a name, and
//! starting that yields a [`Child`], a handle through which any number of tasks can signal the process and wait for it.
//!
//! The first process of a container also inherits the orphans of its descendants. [`reap_orphans`] and [`kill_orphans`]
//! deal with those, and leave the processes alone that belong to a `Child`.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::fmt;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{
    Pid, Signal, WaitOptions, child_subreaper, kill_process, kill_process_group, waitpid,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use litefs_py_base::procfs::{Stat, own_program, pids};

/// How long a child may take to stop before it is killed.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The processes for which a [`Child`] waits. [`reap_orphans`] leaves them alone.
static CHILDREN: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// The error of a program that could not be started.
#[derive(Debug, thiserror::Error)]
#[error("cannot start {name}: {source}")]
pub struct StartError {
    pub name: String,
    pub source: io::Error,
}

impl StartError {
    /// Returns a function that turns an I/O error into the error of the program with this name.
    pub fn for_program(name: &str) -> impl Fn(io::Error) -> Self {
        move |source| Self { name: name.to_owned(), source }
    }
}

/// Returns a command that runs `words`, and that the kernel kills when the thread that has started it ends. It goes
/// through this executable's hidden subcommand `dev-child`, which sets the parent-death signal, because no safe code
/// can run between fork and exec.
pub fn child_command(words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> io::Result<Command> {
    child_command_inheriting(0, words)
}

/// Like [`child_command`]. `dev-child` first receives this many file descriptors over its standard input, and passes them
/// to the program as systemd's socket activation does (`sd_listen_fds(3)`).
pub fn child_command_inheriting(
    descriptors: usize,
    words: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> io::Result<Command> {
    let mut command = Command::new(own_program()?);
    command.args(["dev-child", "--parent", &std::process::id().to_string()]);
    command.arg(format!("--descriptors={descriptors}")).arg("--").args(words);
    Ok(command)
}

/// Returns the exit code of a process, or 128 plus the number of the signal that has ended it, as in a shell.
pub fn exit_code(status: ExitStatus) -> i32 {
    status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

/// Which processes get the signals for a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recipients {
    Process,
    ProcessGroup,
}

/// A program that can be started as a [`Child`].
pub struct Program {
    name: String,
    pub command: Command,
    recipients: Recipients,
}

impl Program {
    /// `name` stands for the program in messages, such as "the node". `command` usually comes from [`child_command`].
    pub fn new(name: impl Into<String>, command: Command) -> Self {
        Self { name: name.into(), command, recipients: Recipients::Process }
    }

    /// Gives the child a process group of its own. Its signals then go to that whole group.
    #[must_use]
    pub fn with_own_group(mut self) -> Self {
        self.command.process_group(0);
        Self { recipients: Recipients::ProcessGroup, ..self }
    }

    /// Starts the process, and a task that waits for it. The calling thread has to outlive the child.
    pub fn start(self) -> Result<Child, StartError> {
        let Self { name, command, recipients } = self;
        // The lock is held across the spawn, so that `reap_orphans` cannot reap the child before it is registered.
        let mut children = CHILDREN.lock();
        let process = match tokio::process::Command::from(command).kill_on_drop(true).spawn() {
            Ok(process) => process,
            Err(source) => return Err(StartError { name, source }),
        };
        let pid = process.id().unwrap_or_default();
        children.insert(pid);
        let (signals, signal_receiver) = mpsc::unbounded_channel();
        let (exit_sender, exit) = watch::channel(None);
        tokio::spawn(async move {
            let exit = forward_signals(process, recipients, signal_receiver).await;
            CHILDREN.lock().remove(&pid);
            exit_sender.send_replace(Some(exit));
        });
        Ok(Child { name, pid, signals, exit })
    }
}

/// How a child has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChildExit(ExitStatus);

impl ChildExit {
    /// See [`exit_code`].
    pub fn code(self) -> i32 {
        exit_code(self.0)
    }
}

impl fmt::Display for ChildExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A child process that is running, or has ended.
pub struct Child {
    name: String,
    pid: u32,
    /// Passes signals to the task that owns the process.
    signals: mpsc::UnboundedSender<Signal>,
    /// Receives the exit status from that task.
    exit: watch::Receiver<Option<ChildExit>>,
}

impl Child {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns how the child has ended, or `None` while it runs.
    pub fn exit(&self) -> Option<ChildExit> {
        *self.exit.borrow()
    }

    /// Sends a signal, unless the child has ended.
    pub fn signal(&self, signal: Signal) {
        let _ = self.signals.send(signal);
    }

    /// Waits until the child has ended.
    pub async fn wait(&self) -> ChildExit {
        match self.exit.clone().wait_for(Option::is_some).await.ok().and_then(|exit| *exit) {
            Some(exit) => exit,
            // The runtime is shutting down, and drops this future too.
            None => std::future::pending().await,
        }
    }

    /// Sends a signal, and kills the child if it has not ended within `timeout`.
    pub async fn stop(&self, signal: Signal, timeout: Duration) {
        self.signal(signal);
        if tokio::time::timeout(timeout, self.wait()).await.is_err() {
            tracing::warn!("{} has not stopped within {timeout:?}; killing it", self.name);
            self.signal(Signal::KILL);
            // The wait is limited, because a killed process may still hang in the kernel on a FUSE mount, which only
            // the caller can end.
            let _ = tokio::time::timeout(Duration::from_secs(1), self.wait()).await;
        }
    }
}

/// Waits for the process, and meanwhile sends it the `signals`. Only this function signals it, so that no signal
/// goes to a process id that has been reused.
async fn forward_signals(
    mut process: tokio::process::Child,
    recipients: Recipients,
    mut signals: mpsc::UnboundedReceiver<Signal>,
) -> ChildExit {
    loop {
        tokio::select! {
            // Waiting fails only if something else has reaped the process. That counts as the exit code 1, which a raw
            // wait status has in its second byte.
            status = process.wait() => return ChildExit(status.unwrap_or(ExitStatus::from_raw(1 << 8))),
            Some(signal) = signals.recv() => {
                if let Some(pid) = process.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
                    // Signalling fails only if the process is ending already.
                    let _ = match recipients {
                        Recipients::Process => kill_process(pid, signal),
                        Recipients::ProcessGroup => kill_process_group(pid, signal),
                    };
                }
            }
        }
    }
}

/// Reaps the orphans that this process inherits as the first one of a container (`pid_namespaces(7)`), or as a subreaper
/// (`PR_SET_CHILD_SUBREAPER(2const)`). A process that calls this has to start all its own children as a [`Child`].
pub async fn reap_orphans() -> Infallible {
    let inherits_orphans =
        std::process::id() == 1 || child_subreaper().is_ok_and(|subreaper| subreaper.is_some());
    if inherits_orphans && let Ok(mut exits) = signal(SignalKind::child()) {
        while exits.recv().await.is_some() {
            // At each SIGCHLD, try to reap every process that no `Child` waits for. `waitpid(-1)` would take those too.
            let children = CHILDREN.lock();
            let others = pids().filter(|pid| !children.contains(pid));
            for pid in others.filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
                // This fails for a process that has another parent.
                let _ = waitpid(Some(pid), WaitOptions::NOHANG);
            }
        }
    }
    std::future::pending().await
}

/// Kills the orphans that this process has inherited, and their descendants. It spares those that run this same
/// executable, such as the helper that stops LiteFS after the death of a node.
pub async fn kill_orphans() {
    // The device and the inode of a process's executable.
    let executable_of = |process: &str| {
        let file = std::fs::metadata(format!("/proc/{process}/exe")).ok()?;
        Some((file.dev(), file.ino()))
    };
    let is_orphan = |pid: &u32| {
        Stat::read(pid).is_some_and(|stat| stat.parent() == std::process::id() && !stat.is_zombie())
            && !CHILDREN.lock().contains(pid)
            && executable_of(&pid.to_string()) != executable_of("self")
    };
    // The children of a killed orphan become orphans of this process, and are killed in the next round.
    loop {
        let orphans: Vec<_> = pids().filter(is_orphan).collect();
        if orphans.is_empty() {
            return;
        }
        for pid in orphans.into_iter().filter_map(|pid| Pid::from_raw(pid.cast_signed())) {
            // Signalling fails only if the process is ending already.
            let _ = kill_process(pid, Signal::KILL);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub fn shell(script: &str) -> Program {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Program::new(script, command)
    }

    #[tokio::test]
    async fn a_child_that_outlasts_its_stop_is_killed() {
        let child = shell("exec sleep 1000").start().unwrap();
        child.stop(Signal::CONT, Duration::ZERO).await;
        assert_eq!(child.wait().await.code(), 128 + 9);
    }
}
