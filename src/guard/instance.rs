//! One run of the application on this machine, as the guard controls it through its [watchdog](super::watchdog).

use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

use super::definition::transfer;
use super::paths::is_mounted;
use super::payload::{Kind, Payload};
use super::processes::{MARKER_VARIABLE, kill_marked};
use super::settings::Settings;
use super::tool::{NOT_INHERITED, OWN_PROGRAM};
use super::watchdog::{SIGNAL_MAX, TERMINATE};
use litefs_py_base::applications::EXEC_SOCKET;

pub struct Instance {
    /// This stream is only read. Orders are written to its clone, which needs no runtime and never blocks.
    watchdog: UnixStream,
    orders: std::os::unix::net::UnixStream,
}

fn marker(settings: &Settings) -> String {
    format!("{}/{}/{}:{}", settings.cluster, settings.node, settings.name, settings.mount.display())
}

/// The variables of the instance and of its health command.
pub fn environment(settings: &Settings, epoch: u64) -> [(&'static str, OsString); 5] {
    [
        (MARKER_VARIABLE, marker(settings).into()),
        ("LITEFS_PY_APP", settings.name.clone().into()),
        ("LITEFS_PY_APP_DATA", settings.data().into()),
        ("LITEFS_PY_APP_NODE", settings.node.clone().into()),
        ("LITEFS_PY_APP_EPOCH", epoch.to_string().into()),
    ]
}

/// Ends what the last guard of an application has left outside its own processes. Blocks.
pub fn clean_up(application: &str) -> io::Result<()> {
    if let Some(payload) = Payload::installed(application)? {
        payload.kill();
    }
    Ok(())
}

/// Rule 56: ends whatever an earlier guard on this machine has left running, which would otherwise write under the next
/// grant. Blocks.
pub fn kill_leftovers(settings: &Settings) {
    kill_marked(&marker(settings));
    // On a shared machine, what is installed under this name belongs to another cluster.
    if !settings.shares_machine {
        // If the file cannot be read, the new payload is still killed after its installation.
        let _ = clean_up(&settings.name);
    }
}

/// Blocks.
pub fn make_directory(settings: &Settings, payload: &Payload) -> io::Result<()> {
    // Otherwise the instance would begin with an empty directory on the local disk.
    if !is_mounted(&settings.mount) {
        return Err(io::Error::other("the node's mount is gone"));
    }
    if settings.mode.policy().has_copied_data {
        transfer::finish(&settings.data())?;
    }
    payload.prepare(&settings.data())
}

impl Instance {
    /// `open_files`: the limit that the guard had before it raised its own.
    pub fn start(
        settings: &Settings,
        payload: &Payload,
        epoch: u64,
        deadline: Duration,
        open_files: Option<u64>,
    ) -> io::Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let instance = Self { orders: ours.try_clone()?, watchdog: UnixStream::from_std(ours)? };
        instance.run_until(deadline);
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("litefs-py").arg("run-watchdog");
        command.args(open_files.map(|limit| format!("--open-files={limit}")));
        if let Some(installed) = &settings.installation {
            command.arg("--exec-socket").arg(installed.directory.join(EXEC_SOCKET));
        }
        match &payload.kind {
            Kind::Command(words) if payload.is_plain() => command.arg("--").args(words),
            _ => command.arg(format!("--application={}", settings.name)),
        };
        for variable in NOT_INHERITED {
            command.env_remove(variable);
        }
        command.envs(environment(settings, epoch)).stdin(OwnedFd::from(theirs)).process_group(0);
        // `kill` reaps it.
        command.spawn().map(|_| instance)
    }

    /// The watchdog kills the instance at this time of [`since_boot`](super::clock::since_boot).
    pub fn run_until(&self, deadline: Duration) {
        self.order(u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX).max(SIGNAL_MAX + 1));
    }

    pub fn terminate(&self) {
        self.order(TERMINATE);
    }

    /// Sends a signal to the main process.
    pub fn signal(&self, signal: Signal) {
        self.order(signal.as_raw().unsigned_abs().into());
    }

    fn order(&self, order: u64) {
        // It fails if the watchdog has ended or is frozen. In both cases, the guard kills the instance by itself.
        let _ = io::Write::write(&mut &self.orders, &order.to_be_bytes());
    }

    /// Waits until the instance has exited. It may be called again after it was cancelled.
    pub async fn exited(&self) {
        while self.watchdog.readable().await.is_ok() {
            let peek =
                || Ok(rustix::net::recv(&self.orders, &mut [0; 1], rustix::net::RecvFlags::PEEK)?);
            match self.watchdog.try_io(tokio::io::Interest::READABLE, peek) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                _ => return,
            }
        }
    }

    /// How the instance exited.
    pub async fn outcome(mut self) -> String {
        let mut how = String::new();
        // The connection is reset if the watchdog had not read all orders.
        let _ = self.watchdog.read_to_string(&mut how).await;
        if how.is_empty() { "its watchdog was killed".to_owned() } else { how }
    }
}
