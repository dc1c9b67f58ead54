//! `litefs-py node --restart`: restarts a node as systemd would, on machines without systemd.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;

use super::fd_store::FdStore;
use super::inheriting::node_program;
use crate::config_file::load_config;
use crate::output::tell;
use crate::runtime::listen_for;
use crate::{Exit, Failure, block_on, file_failure, logging};
use litefs_py_config::LogLevel;
use litefs_py_supervision::{Order, Service, reap_orphans};

/// The delay before a node that has ended by itself is restarted, as in its unit.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// Runs the node until it is told to stop, or ends for good.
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
        tell(&format!("litefs-py: waiting for the other node in {} to stop", directory.display()));
        file.lock().map_err(|error| file_failure("lock", directory, &error))?;
    }
    Ok(file)
}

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
