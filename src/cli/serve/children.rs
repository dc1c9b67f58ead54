//! The child processes of `litefs-py serve`, and the signals that it gets.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, wait};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use super::setup::SECRET_VARIABLE;
use crate::output::tell;
use crate::{Exit, Failure};
use litefs_py_base::procfs::own_program;
use litefs_py_guard::User;

/// How long a child may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Why `serve` ends.
pub enum End {
    /// By SIGTERM or Ctrl-C.
    Stopped,
    Exited {
        what: &'static str,
        code: i32,
    },
    Failed(Failure),
}

impl From<Failure> for End {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// It leads a process group of its own.
#[derive(Clone, Copy)]
struct Child {
    what: &'static str,
    pid: Pid,
    /// Its exit code, or 128 plus the number of the signal that has ended it.
    code: Option<i32>,
}

/// The node, and at most one other program: a step of the migration, or the application.
///
/// A container's first process inherits all orphans, so this reaps every child. No other code may wait for one.
pub struct Children {
    /// In the order of their start.
    started: Vec<Child>,
    exits: unix::Signal,
    terminations: unix::Signal,
    interrupts: unix::Signal,
}

impl Children {
    pub fn new() -> Result<Self, Failure> {
        let listen = |kind| {
            unix::signal(kind).map_err(|error| {
                Failure::new(Exit::OsError, format!("cannot listen for signals: {error}"))
            })
        };
        Ok(Self {
            started: Vec::new(),
            exits: listen(SignalKind::child())?,
            terminations: listen(SignalKind::terminate())?,
            interrupts: listen(SignalKind::interrupt())?,
        })
    }

    pub fn start_node(&mut self, config: &Path) -> Result<(), Failure> {
        let program = own_program().map_err(|error| not_started("the node", &error))?;
        let words =
            [&program, Path::new("node"), "--restart".as_ref(), "--config".as_ref(), config];
        self.start("the node", &words, &User::current())
    }

    pub fn start(
        &mut self,
        what: &'static str,
        words: &[impl AsRef<OsStr>],
        user: &User,
    ) -> Result<(), Failure> {
        let failed = |error| not_started(what, &error);
        let mut command = Command::new(own_program().map_err(failed)?);
        command.args(["dev-child", "--parent", &std::process::id().to_string(), "--"]).args(words);
        command.env_remove(SECRET_VARIABLE).stdin(Stdio::null()).process_group(0);
        user.run(&mut command);
        let pid = Pid::from_child(&command.spawn().map_err(failed)?);
        self.started.push(Child { what, pid, code: None });
        Ok(())
    }

    /// Waits for the program that was started last, and returns its exit code.
    pub async fn wait(&mut self) -> Result<i32, End> {
        let end = self.next_end().await;
        let program = self.started.pop_if(|last| last.code.is_some());
        program.and_then(|it| it.code).ok_or(end)
    }

    /// Runs a program to its end, and returns its exit code. After an error, it has been stopped.
    pub async fn run(
        &mut self,
        what: &'static str,
        words: &[&str],
        user: &User,
    ) -> Result<i32, End> {
        self.start(what, words, user)?;
        let code = self.wait().await;
        if code.is_err() {
            self.stop_last(Signal::TERM).await;
        }
        code
    }

    /// Does the work, unless a signal comes or the node ends first.
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, End> {
        tokio::select! {
            done = work => Ok(done),
            end = self.next_end() => Err(end),
        }
    }

    /// Stops the application before the node, whose mount it uses. SIGUSR1 tells the node that its stop is not planned.
    pub async fn stop(&mut self, end: &End) {
        while self.started.len() > 1 {
            self.stop_last(Signal::TERM).await;
        }
        self.stop_last(if matches!(end, End::Stopped) { Signal::TERM } else { Signal::USR1 }).await;
    }

    async fn next_end(&mut self) -> End {
        loop {
            self.reap();
            let exited = |child: &Child| Some(End::Exited { what: child.what, code: child.code? });
            if let Some(end) = self.started.iter().find_map(exited) {
                return end;
            }
            tokio::select! {
                _ = self.exits.recv() => {}
                _ = self.terminations.recv() => return End::Stopped,
                _ = self.interrupts.recv() => return End::Stopped,
            }
        }
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if let Some(child) = self.started.iter_mut().find(|child| child.pid == pid) {
                child.code =
                    status.exit_status().or(status.terminating_signal().map(|it| 128 + it));
            }
        }
    }

    async fn stop_last(&mut self, signal: Signal) {
        let Some(&Child { what, pid, code }) = self.started.last() else { return };
        // A signal fails if the whole group has just ended.
        if code.is_none() {
            let _ = kill_process_group(pid, signal);
            if timeout(STOP_TIMEOUT, self.until_last_has_ended()).await.is_err() {
                tell(&format!("{what} has not stopped within {STOP_TIMEOUT:?}; killing it"));
                let _ = kill_process_group(pid, Signal::KILL);
            }
        }
        self.started.pop();
    }

    async fn until_last_has_ended(&mut self) {
        self.reap();
        while self.started.last().is_some_and(|last| last.code.is_none()) {
            self.exits.recv().await;
            self.reap();
        }
    }
}

fn not_started(what: &str, error: &std::io::Error) -> Failure {
    Failure::new(Exit::OsError, format!("cannot start {what}: {error}"))
}
