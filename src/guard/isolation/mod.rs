//! Keeps a *clone* away from all that its original has. A clone (`litefs-py app clone`) is a copy of an application for
//! tests, which runs beside the original with the same settings.
//!
//! A clone's stored description has a [`CloneSpec`]. Up to four means isolate it:
//!
//! - A [`sealed`] tree shows the machine's files read-only, and no Unix socket works in it.
//! - A [`view`] on top of that has bind mounts, which lead the original's paths to the clone's data.
//! - Its network has only itself.
//! - A [`bridge`] lets clients in: a port of the machine that is relayed to a port inside that network.
//!
//! The *guard* (the supervising process) calls [`prepare`], and passes an [`Isolation`] to its *watchdog* (the process
//! that starts the clone, and relays the bridges).
//!
//! | Kind | The sealed tree is mounted by | The view and the network come from |
//! |---|---|---|
//! | Compose project | [`prepare`] | a rewritten Compose file, in place of a view |
//! | systemd service | [`prepare`] | generated [`units`] |
//! | Command | [`Isolation::enter`] | [`Isolation::enter`], which enters new namespaces |
//!
//! # Rules
//!
//! - **A clone shares nothing with its original.** A clone has no address, port, name, network or writable path of its
//!   original, and by default no connection outwards, not even by a Unix socket. Without this, a rehearsal changes
//!   production's files, or mails its customers.

mod bridge;
mod sealed;
pub mod units;
mod view;

use std::convert::Infallible;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use futures::future::join_all;
use rustix::process::{getegid, geteuid};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde::{Deserialize, Serialize};

use super::address::raise_loopback;
use super::running::RunningInstance;
use super::settings::{Settings, Workload};
use super::systemd::Unit;
use bridge::Bridge;
use view::View;

pub(crate) use sealed::SealedTree;

/// The part of an application's stored description that makes it a clone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CloneSpec {
    /// The name of the original.
    pub name: String,
    /// The original's directory, relative to the mount.
    pub directory: PathBuf,
    /// The original's services, in the order of the clone's own.
    pub units: Vec<Unit>,
    /// The ports inside the clone. The machine's ports that lead to them are in the clone's settings, in the same order.
    pub ports: Vec<InnerPort>,
    pub outbound: Outbound,
}

/// Whether a clone can open connections to anything but itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outbound {
    Blocked,
    Allowed,
}

/// A TCP port in the clone's own network, written as `PORT` or `SERVICE:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct InnerPort {
    /// The service of a Compose project. Other applications have none.
    pub service: Option<String>,
    pub number: u16,
}

impl FromStr for InnerPort {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (service, number) = text.rsplit_once(':').unwrap_or(("", text));
        let number = number.parse().ok().filter(|number| *number != 0);
        Ok(Self {
            service: (!service.is_empty()).then(|| service.to_owned()),
            number: number.ok_or("write it as 8080, or as web:8080 for a project")?,
        })
    }
}

impl std::fmt::Display for InnerPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.service.iter().try_for_each(|service| write!(f, "{service}:"))?;
        write!(f, "{}", self.number)
    }
}

/// What a guard tells its watchdog to do for a clone. The default has no bridges and no namespaces.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Isolation {
    /// Each port of the machine, with the clone's port that it leads to.
    bridges: Vec<(SocketAddr, InnerPort)>,
    /// The view of the files that a cloned command gets, and whether it gets a network of its own. It is `None` for
    /// other kinds.
    namespaces: Option<(View, Outbound)>,
}

/// The ports that lead into a clone. They are bound before the watchdog enters the isolation.
pub struct Bridges(Vec<Bridge>);

/// Creates the mounts and directories that a clone needs before its start. It does nothing for other applications.
/// This call blocks.
pub fn prepare(settings: &Settings) -> io::Result<()> {
    // This is `None` for a command, which mounts its sealed tree later, in its own namespace.
    if let Some(sealed_tree) = SealedTree::from_settings(settings) {
        // The tree for a service leaves the replicated mount out. That for a project keeps it, because containers see
        // only the paths that they bind, and one of those may be on the mount.
        let hidden_mount =
            matches!(settings.workload, Workload::Units { .. }).then_some(&*settings.mount);
        // A service or a project writes only to its bind mounts, so the whole tree is read-only.
        sealed_tree.mount(hidden_mount, &[])?;
    }
    // Only a service or a command has a view.
    let (Some(origin), Some(view)) = (settings.mode.clone_spec(), View::from_settings(settings))
    else {
        return Ok(());
    };
    view.prepare()?;
    origin.units.iter().try_for_each(|unit| units::make_directories(unit, &view))
}

/// Gives this process namespaces of its own. Without root, that needs a user namespace, in which it keeps its ids
/// (`user_namespaces(7)`).
#[expect(unsafe_code, reason = "rustix has only an unsafe form of unshare(2)")]
fn unshare(outbound: Outbound) -> io::Result<()> {
    let (uid, gid) = (geteuid(), getegid());
    let mut flags = UnshareFlags::NEWNS | UnshareFlags::NEWIPC;
    flags.set(UnshareFlags::NEWNET, outbound == Outbound::Blocked);
    flags.set(UnshareFlags::NEWUSER, !uid.is_root());
    // SAFETY: the flags do not include `FILES`, so all threads keep their descriptors.
    unsafe { unshare_unsafe(flags) }?;
    if !uid.is_root() {
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{0} {0} 1", uid.as_raw()))?;
        fs::write("/proc/self/gid_map", format!("{0} {0} 1", gid.as_raw()))?;
    }
    // In a new network namespace, the loopback interface is down.
    if outbound == Outbound::Blocked { raise_loopback() } else { Ok(()) }
}

impl Isolation {
    /// Returns `None` unless the application is a clone.
    pub(crate) fn from_settings(settings: &Settings) -> Option<Self> {
        let origin = settings.mode.clone_spec()?;
        let is_command = matches!(settings.workload, Workload::Command(_));
        Some(Self {
            bridges: settings
                .app_addresses
                .iter()
                .copied()
                .zip(origin.ports.iter().cloned())
                .collect(),
            namespaces: match View::from_settings(settings) {
                Some(view) if is_command => Some((view, origin.outbound)),
                _ => None,
            },
        })
    }

    /// Binds the bridges' ports, and then moves this process into the namespaces of a cloned command. The process must
    /// not have a second thread yet.
    pub(crate) fn enter(&self) -> io::Result<Bridges> {
        // The ports are bound first, because a socket stays in the network namespace in which it was made.
        let bind = |(address, port): &(SocketAddr, InnerPort)| Bridge::bind(*address, port.clone());
        let bridges = self.bridges.iter().map(bind).collect::<io::Result<_>>()?;
        if let Some((view, outbound)) = &self.namespaces {
            unshare(*outbound)?;
            view.enter(*outbound)?;
        }
        Ok(Bridges(bridges))
    }
}

impl Bridges {
    /// Relays the connections of all bridges for ever. `running` describes the clone's processes at each moment.
    pub(crate) async fn serve(self, running: impl Fn() -> RunningInstance) -> Infallible {
        // A bridge that fails leaves its port closed, which the health check reports.
        join_all(self.0.into_iter().map(|bridge| bridge.serve(&running))).await;
        std::future::pending().await
    }
}
