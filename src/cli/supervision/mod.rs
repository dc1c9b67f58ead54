//! Runs a node as a child process where there is no systemd: for `litefs-py node --restart`, which is [`run`], and for
//! `litefs-py dev`.
//!
//! [`fd_store`] keeps the node's FUSE mount alive while the daemon is down, and [`inheriting`] gives it to the next
//! daemon. So applications only pause during a restart. The crate `supervision` starts, signals and restarts the
//! processes.

mod fd_store;
mod inheriting;

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use crate::config_file::load_config;
use crate::output::eprint_line;
use crate::runtime::listen_for;
use crate::{Exit, Failure, block_on, file_failure, logging};
use litefs_py_config::LogLevel;
use litefs_py_supervision::{Order, Service, reap_orphans};

pub use fd_store::FdStore;
pub use inheriting::{ChildArgs, node_program, own_subcommand, run_child};

/// The delay before a node that has ended by itself is restarted, which is the same as in its systemd unit.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Runs `litefs-py node --restart`: restarts the node whenever it ends, until it is told to stop or its configuration
/// is wrong.
///
/// # Errors
/// The node's own failure.
pub fn run(config: &Path) -> Result<(), Failure> {
    let directory = load_config(config)?.data_dir;
    std::fs::create_dir_all(&directory)
        .map_err(|error| file_failure("make", &directory, &error))?;
    let _alone = lock(&directory)?;
    let fd_store = FdStore::start(&directory).map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot listen in {}: {error}", directory.display()))
    })?;
    logging::init_plain(LogLevel::Info)?;
    block_on(supervise(config, &fd_store))
}

/// Locks the data directory, because a second supervisor would take the socket to which the daemon sends its mount. On a
/// file system that cannot lock a directory, only the daemons keep each other out.
fn lock(directory: &Path) -> Result<File, Failure> {
    let file = File::open(directory).map_err(|error| file_failure("open", directory, &error))?;
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        eprint_line(&format!(
            "litefs-py: waiting for the other node in {} to stop",
            directory.display()
        ));
        file.lock().map_err(|error| file_failure("lock", directory, &error))?;
    }
    Ok(file)
}

/// Runs the node, and passes signals on to it. SIGUSR1 is a stop that was not planned, and SIGUSR2 a restart.
async fn supervise(config: &Path, fd_store: &FdStore) -> Result<(), Failure> {
    let mut terminations = listen_for(SignalKind::terminate())?;
    let mut interrupts = listen_for(SignalKind::interrupt())?;
    let mut failures = listen_for(SignalKind::user_defined1())?;
    let mut restarts = listen_for(SignalKind::user_defined2())?;
    let (sender, orders) = mpsc::unbounded_channel();
    let pass_signals_on = async {
        loop {
            // The service has the receiver for as long as this runs.
            let _ = sender.send(tokio::select! {
                _ = terminations.recv() => Order::Stop(Signal::TERM),
                _ = interrupts.recv() => Order::Stop(Signal::TERM),
                _ = failures.recv() => Order::Stop(Signal::USR1),
                _ = restarts.recv() => Order::Restart(fd_store.restart_signal()),
            });
        }
    };
    let program = || node_program(config, fd_store);
    let service = Service {
        program,
        final_code: Some(Exit::Config as i32),
        restart_delay: RESTART_DELAY,
        orders,
    };
    let exit = tokio::select! {
        exit = service.run() => exit?,
        never = pass_signals_on => never,
        never = reap_orphans() => match never {},
    };
    match exit.map(litefs_py_supervision::ChildExit::code) {
        None | Some(0) => Ok(()),
        Some(code) => std::process::exit(code),
    }
}
