//! Starts child processes that die with their parent, and passes a node the descriptors of its FUSE mount.
//!
//! Both need work between fork and exec, where no safe Rust can run. So each child begins as the hidden subcommand
//! `dev-child` ([`run_child`]), which sets the parent-death signal, receives the descriptors on standard input, and
//! then executes the real command. Despite its name, it is not only for `litefs-py dev`. [`node_program`] and
//! [`own_subcommand`] build such commands in the parent.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use super::fd_store::{self, FdStore};
use crate::{Exit, Failure};
use litefs_py_base::procfs::own_program;
use litefs_py_node::MOUNT_DESCRIPTOR;
use litefs_py_supervision::{Program, StartError, child_command_inheriting};

/// The environment variable that names another program to run in place of a node, for tests of the supervisors.
const PROGRAM_VARIABLE: &str = "LITEFS_PY_DEV_NODE_PROGRAM";

/// These variables from systemd are meant for this process, and not for the nodes (`sd_notify(3)`). A node gets a
/// `NOTIFY_SOCKET` of its own, from [`node_program`].
const NOT_INHERITED: [&str; 4] =
    ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "JOURNAL_STREAM"];

/// The arguments of `dev-child`.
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

/// Builds the process of the node with this configuration file. It takes over the mount in `fd_store`, and stores its
/// own there.
pub fn node_program(config: &Path, fd_store: &FdStore) -> Result<Program, StartError> {
    let build = || {
        let program =
            std::env::var_os(PROGRAM_VARIABLE).map_or_else(own_program, |path| Ok(path.into()))?;
        let words = [&program, Path::new("node"), "--config".as_ref(), config];
        let mut command = command_with(&words, fd_store.hand_out()?)?;
        // The node then sends its descriptors to the store, as it would to systemd.
        command
            .env("NOTIFY_SOCKET", &fd_store.address)
            .env("FDSTORE", fd_store::DESCRIPTORS_MAX.to_string());
        Ok(Program::new("the node", command))
    };
    build().map_err(StartError::for_program("the node"))
}

/// Builds a subcommand of this program that dies with this process, and does not inherit its connection to systemd.
pub fn own_subcommand(arguments: &[&OsStr]) -> io::Result<Command> {
    command_with(&[&[own_program()?.as_os_str()], arguments].concat(), None)
}

/// Builds the `dev-child` command that executes `words`. `stored` is what [`FdStore::hand_out`] has returned: the socket
/// from which the child receives the descriptors, and their number.
fn command_with(
    words: &[impl AsRef<OsStr>],
    stored: Option<(OwnedFd, usize)>,
) -> io::Result<Command> {
    let (input, descriptors) = match stored {
        Some(stored) => stored,
        // A socket whose other end is closed reads as empty, like /dev/null, which a container may not have.
        None => (UnixStream::pair()?.1.into(), 0),
    };
    let mut command = child_command_inheriting(descriptors, words)?;
    // With its own process group, the child does not get Ctrl-C. This process then stops it in order.
    command.stdin(input).process_group(0);
    for variable in NOT_INHERITED {
        command.env_remove(variable);
    }
    Ok(command)
}

/// Runs `dev-child`: asks the kernel to kill this process when the parent's thread ends, and then executes the command.
/// It returns only on failure.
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
    let mut command = Command::new(program);
    command.args(rest);
    let stored = match inherit(args.descriptors, &mut command) {
        Ok(stored) => stored,
        Err(error) => return failed(&error),
    };
    let failure = failed(&command.exec());
    // The descriptors had to stay open until `exec`, which has only returned because it failed.
    drop(stored);
    failure
}

/// Receives the node's descriptors, and announces them in the environment (`sd_listen_fds(3)`).
fn inherit(count: usize, command: &mut Command) -> io::Result<Vec<OwnedFd>> {
    if count == 0 {
        return Ok(Vec::new());
    }
    let stored = fd_store::take_from_stdin()?;
    // They must have the first numbers after the standard ones, which holds because nothing else is open here.
    if !stored.iter().map(AsRawFd::as_raw_fd).eq((3..).take(count)) {
        return Err(io::Error::other("the descriptors of its mount have other numbers"));
    }
    command
        .env("LISTEN_PID", std::process::id().to_string())
        .env("LISTEN_FDS", count.to_string())
        .env("LISTEN_FDNAMES", vec![MOUNT_DESCRIPTOR; count].join(":"));
    Ok(stored)
}
