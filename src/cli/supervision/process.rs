//! A node's process: started so that it dies with this one, signalled, awaited.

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

use super::keeper::{self, Keeper};
use crate::cli::{Exit, Failure, file_failure};
use crate::node::MOUNT_DESCRIPTOR;

/// Another program to run as the nodes: for tests of this supervisor.
const PROGRAM_VARIABLE: &str = "LITEFS_PY_DEV_NODE_PROGRAM";

/// What systemd says to this process is not meant for the nodes (`sd_notify(3)`).
const NOT_INHERITED: [&str; 4] =
    ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "JOURNAL_STREAM"];

/// Of a log's end, in bytes and lines.
const TAIL_BYTES: u64 = 8 << 10;
const TAIL_LINES: usize = 20;

#[derive(Debug, clap::Args)]
pub struct ChildArgs {
    /// The process to die with.
    #[arg(long)]
    parent: i32,
    /// How many descriptors standard input has for it.
    #[arg(long, default_value_t = 0)]
    descriptors: usize,
    /// What to become.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// A node that runs as a child of this process.
#[derive(Debug, Clone)]
pub struct NodeProgram {
    pub config: PathBuf,
    /// Where its output goes; `None`: to where that of this process goes.
    pub log: Option<PathBuf>,
}

/// Asks the kernel to be killed when the parent's thread ends, then becomes the node. By a process
/// of its own, since between fork and exec no safe code can run. Returns only when it failed.
pub fn run_child(args: &ChildArgs) -> Failure {
    let failed = |why: &dyn std::fmt::Display| {
        let program = args.command.first().cloned().unwrap_or_default();
        Failure::new(Exit::OsError, format!("cannot run {}: {why}", program.display()))
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return failed(&error);
    }
    // It may have died before the kernel was asked.
    if getppid().map(Pid::as_raw_nonzero).map(i32::from) != Some(args.parent) {
        return failed(&"the parent is gone");
    }
    let Some((program, rest)) = args.command.split_first() else { return failed(&"no command") };
    let mut command = std::process::Command::new(program);
    command.args(rest);
    let kept = match inherit(args.descriptors, &mut command) {
        Ok(kept) => kept,
        Err(error) => return failed(&error),
    };
    let failure = failed(&command.exec());
    drop(kept);
    failure
}

/// Takes the node's descriptors, and says so to the program (`sd_listen_fds(3)`).
fn inherit(count: usize, command: &mut std::process::Command) -> std::io::Result<Vec<OwnedFd>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let kept = keeper::take_from_stdin()?;
    // The first numbers after the standard ones, as nothing else is open here.
    if !kept.iter().map(AsRawFd::as_raw_fd).eq((3..).take(count)) {
        return Err(std::io::Error::other("the descriptors of its mount have other numbers"));
    }
    command
        .env("LISTEN_PID", std::process::id().to_string())
        .env("LISTEN_FDS", count.to_string())
        .env("LISTEN_FDNAMES", vec![MOUNT_DESCRIPTOR; count].join(":"));
    Ok(kept)
}

/// How a process ended.
#[derive(Debug, Clone)]
pub struct End {
    /// As the system says it.
    pub how: String,
    /// `None`: by a signal.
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
    pub fn start(node: &NodeProgram, keeper: &Keeper) -> Result<Self, Failure> {
        let log = node.log.as_ref().map(|path| {
            let log = File::options().create(true).append(true).open(path);
            log.map_err(|error| file_failure("open", path, &error))
        });
        let log = log.transpose()?;
        let log_start = log.as_ref().and_then(|log| log.metadata().ok()).map_or(0, |m| m.len());
        let me = std::env::current_exe()
            .map_err(|error| Failure::new(Exit::OsError, format!("cannot find myself: {error}")))?;
        let program = std::env::var_os(PROGRAM_VARIABLE).unwrap_or_else(|| me.clone().into());
        let failed = |error: &std::io::Error| file_failure("start", &me, error);
        let output = || match &log {
            Some(log) => log.try_clone().map(Stdio::from),
            None => Ok(Stdio::inherit()),
        };
        let (out, errors) = (output(), output());
        let (stdin, descriptors) = match keeper.hand_out().map_err(|error| failed(&error))? {
            Some((socket, count)) => (Stdio::from(socket), count),
            // Ends at once, as /dev/null does, which a container may lack.
            None => (Stdio::from(OwnedFd::from(nothing().map_err(|error| failed(&error))?)), 0),
        };
        let mut command = Command::new(&me);
        command
            .args(["dev-child", "--parent"])
            .arg(std::process::id().to_string())
            .arg(format!("--descriptors={descriptors}"))
            .arg("--")
            .arg(program)
            .args(["node", "--config"])
            .arg(&node.config)
            .stdin(stdin)
            .stdout(out.map_err(|error| failed(&error))?)
            .stderr(errors.map_err(|error| failed(&error))?)
            // Its own group: Ctrl-C reaches this process alone, which then stops them in order.
            .process_group(0)
            .kill_on_drop(true);
        for variable in NOT_INHERITED {
            command.env_remove(variable);
        }
        command
            .env("NOTIFY_SOCKET", &keeper.address)
            .env("FDSTORE", keeper::DESCRIPTORS_MAX.to_string());
        let child = command.spawn().map_err(|error| failed(&error))?;
        let pid = child.id().unwrap_or_default();
        let (signals, wanted) = mpsc::unbounded_channel();
        let (over, ended) = watch::channel(None);
        tokio::spawn(keep(child, wanted, over));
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

    /// Until it has ended.
    pub async fn wait(&mut self) {
        // The keeper goes only after it has said so.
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

/// Owns the child, so that no signal is sent to a number that another process has by now.
async fn keep(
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
