//! Starts a node as a child process that dies with this one, signals it, and waits for it.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};

use super::fd_store::{self, FdStore};
use crate::{Exit, Failure, file_failure};
use litefs_py_node::{DEV_APPLICATIONS_VARIABLE, MOUNT_DESCRIPTOR};

/// Another program to run as the nodes: for tests of this supervisor.
const PROGRAM_VARIABLE: &str = "LITEFS_PY_DEV_NODE_PROGRAM";

/// These variables from systemd are meant for this process, and not for the nodes (`sd_notify(3)`).
pub const NOT_INHERITED: [&str; 4] =
    ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "JOURNAL_STREAM"];

/// How much of the end of a log is shown, in bytes and lines.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 20;

#[derive(Debug, clap::Args)]
pub struct ChildArgs {
    /// The process to die with.
    #[arg(long)]
    parent: i32,
    /// How many descriptors to receive from standard input.
    #[arg(long, default_value_t = 0)]
    descriptors: usize,
    /// The command to execute.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// A node or a witness that runs as a child of this process.
#[derive(Debug, Clone)]
pub struct NodeProgram {
    pub arguments: Vec<OsString>,
    /// The file for its output. With `None`, it inherits the output of this process.
    pub log: Option<PathBuf>,
    /// The directory in which `litefs-py dev` keeps the logs of the node's applications.
    pub applications: Option<PathBuf>,
}

impl NodeProgram {
    pub fn node(config: &Path, log: Option<PathBuf>) -> Self {
        Self {
            arguments: vec!["node".into(), "--config".into(), config.into()],
            log,
            applications: None,
        }
    }
}

/// Asks the kernel to kill this process when the parent's thread ends, and then executes the node. This is a separate
/// command, because no safe code can run between fork and exec. It returns only on failure.
pub fn run_child(args: &ChildArgs) -> Failure {
    let failed = |why: &dyn std::fmt::Display| {
        let program = args.command.first().cloned().unwrap_or_default();
        Failure::new(Exit::OsError, format!("cannot run {}: {why}", program.display()))
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return failed(&error);
    }
    // The parent may have died before the signal was set.
    if getppid().map(Pid::as_raw_nonzero).map(i32::from) != Some(args.parent) {
        return failed(&"the parent is gone");
    }
    let Some((program, rest)) = args.command.split_first() else { return failed(&"no command") };
    let mut command = std::process::Command::new(program);
    command.args(rest);
    let stored = match inherit(args.descriptors, &mut command) {
        Ok(stored) => stored,
        Err(error) => return failed(&error),
    };
    let failure = failed(&command.exec());
    drop(stored);
    failure
}

/// Receives the node's descriptors, and announces them in the environment (`sd_listen_fds(3)`).
fn inherit(count: usize, command: &mut std::process::Command) -> std::io::Result<Vec<OwnedFd>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let stored = fd_store::take_from_stdin()?;
    // They must have the first numbers after the standard ones, which holds because nothing else is open here.
    if !stored.iter().map(AsRawFd::as_raw_fd).eq((3..).take(count)) {
        return Err(std::io::Error::other("the descriptors of its mount have other numbers"));
    }
    command
        .env("LISTEN_PID", std::process::id().to_string())
        .env("LISTEN_FDS", count.to_string())
        .env("LISTEN_FDNAMES", vec![MOUNT_DESCRIPTOR; count].join(":"));
    Ok(stored)
}

/// How a process ended.
#[derive(Debug, Clone)]
pub struct End {
    /// The exit status in words.
    pub how: String,
    /// It is `None` if a signal ended the process.
    pub code: Option<i32>,
}

fn nothing() -> std::io::Result<UnixStream> {
    Ok(UnixStream::pair()?.1)
}

/// A running, or ended, process.
pub struct Process {
    pub pid: u32,
    signals: mpsc::UnboundedSender<Signal>,
    ended: watch::Receiver<Option<End>>,
    log_start: u64,
}

impl Process {
    /// Starts a node; what it prints goes to the end of its log.
    pub fn start(node: &NodeProgram, fd_store: &FdStore) -> Result<Self, Failure> {
        let log = node.log.as_ref().map(|path| {
            let log = File::options().create(true).append(true).open(path);
            log.map_err(|error| file_failure("open", path, &error))
        });
        let log = log.transpose()?;
        let log_start = log.as_ref().and_then(|log| log.metadata().ok()).map_or(0, |m| m.len());
        let me = litefs_py_base::procfs::own_program().map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot find the path of this program: {error}"))
        })?;
        let program = std::env::var_os(PROGRAM_VARIABLE).unwrap_or_else(|| me.clone().into());
        let failed = |error: &std::io::Error| file_failure("start", &me, error);
        let output = || match &log {
            Some(log) => log.try_clone().map(Stdio::from),
            None => Ok(Stdio::inherit()),
        };
        let out = output();
        let errors = output();
        let (stdin, descriptors) = match fd_store.hand_out().map_err(|error| failed(&error))? {
            Some((socket, count)) => (Stdio::from(socket), count),
            // This reads as empty like /dev/null, which a container may not have.
            None => (Stdio::from(OwnedFd::from(nothing().map_err(|error| failed(&error))?)), 0),
        };
        let mut command = Command::new(&me);
        command
            .args(["dev-child", "--parent"])
            .arg(std::process::id().to_string())
            .arg(format!("--descriptors={descriptors}"))
            .arg("--")
            .arg(program)
            .args(&node.arguments)
            .stdin(stdin)
            .stdout(out.map_err(|error| failed(&error))?)
            .stderr(errors.map_err(|error| failed(&error))?)
            // With its own process group, the node does not get Ctrl-C. This process then stops the nodes in order.
            .process_group(0)
            .kill_on_drop(true);
        for variable in NOT_INHERITED {
            command.env_remove(variable);
        }
        command
            .envs(node.applications.iter().map(|path| (DEV_APPLICATIONS_VARIABLE, path)))
            .env("NOTIFY_SOCKET", &fd_store.address)
            .env("FDSTORE", fd_store::DESCRIPTORS_MAX.to_string());
        let child = command.spawn().map_err(|error| failed(&error))?;
        let pid = child.id().unwrap_or_default();
        let (signals, wanted) = mpsc::unbounded_channel();
        let (over, ended) = watch::channel(None);
        tokio::spawn(watch_child(child, wanted, over));
        Ok(Self { pid, signals, ended, log_start })
    }

    /// How it ended, when it has.
    pub fn ended(&self) -> Option<End> {
        self.ended.borrow().clone()
    }

    pub fn signal(&self, signal: Signal) {
        // It fails when the process has ended, which is fine.
        let _ = self.signals.send(signal);
    }

    /// Waits until the process has exited.
    pub async fn wait(&mut self) {
        // The sender is dropped only after it has reported the end.
        let _ = self.ended.wait_for(Option::is_some).await;
    }

    /// The end of what it printed since it was started.
    pub fn tail(&self, log: &Path) -> String {
        let read = || {
            let mut file = File::open(log)?;
            let end = file.metadata()?.len();
            file.seek(SeekFrom::Start(self.log_start.max(end.saturating_sub(TAIL_BYTES))))?;
            let mut bytes = Vec::new();
            file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        let text = read().unwrap_or_else(|error: std::io::Error| format!("({error})"));
        let lines: Vec<&str> = text.lines().collect();
        let last = lines.len().saturating_sub(TAIL_LINES);
        lines
            .get(last..)
            .unwrap_or_default()
            .iter()
            .fold(String::new(), |all, line| all + "  | " + line + "\n")
    }
}

/// Owns the child, so that no signal is sent to a process id that has been reused.
async fn watch_child(
    mut child: Child,
    mut wanted: mpsc::UnboundedReceiver<Signal>,
    over: watch::Sender<Option<End>>,
) {
    let end = loop {
        tokio::select! {
            end = child.wait() => break end,
            Some(signal) = wanted.recv() => {
                let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
                if let Some(pid) = pid {
                    // It fails when the process is ending already, which is what is wanted.
                    let _ = kill_process(pid, signal);
                }
            }
        }
    };
    let end = match end {
        Ok(status) => End { how: status.to_string(), code: status.code() },
        Err(error) => End { how: error.to_string(), code: None },
    };
    let _ = over.send(Some(end));
}
