//! Rule 165: keeps a clone away from all that its original has, although it runs with the same settings.
//!
//! Its definition names its [`Origin`]. A project's own file isolates it. A command or a service gets a network that has
//! only itself, and a [`view`] of the files in which the original's paths lead to the clone's data. The watchdog sets that
//! up for a command, and generated [`units`] for a service. All three see the machine's other files only in a [`sealed`]
//! copy, so they reach no Unix socket. Clients get in over a [`bridge`].

mod bridge;
mod origin;
mod sealed;
pub mod units;
mod view;

use std::convert::Infallible;
use std::fs;
use std::io;
use std::net::SocketAddr;

use futures::future::join_all;
use rustix::process::{getegid, geteuid};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde::{Deserialize, Serialize};

use crate::address::raise_loopback;
use crate::running::Running;
use crate::settings::{Settings, Workload};
use bridge::Bridge;
pub use origin::{InnerPort, Origin, Outbound};
pub(crate) use sealed::SealedTree;
use view::View;

/// What a guard tells its watchdog to do for a clone. The default does nothing.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Isolation {
    /// Each port of the machine, with the clone's port that it leads to.
    bridges: Vec<(SocketAddr, InnerPort)>,
    /// What a command gets.
    namespaces: Option<(View, Outbound)>,
}

/// The bridges of a watchdog that has entered the isolation.
pub struct Bridges(Vec<Bridge>);

/// Creates what the view of a clone needs on this machine. Blocks.
pub fn prepare(settings: &Settings) -> io::Result<()> {
    // A project sees only what it binds, which may be on the mount.
    let hidden = matches!(settings.workload, Workload::Units { .. }).then_some(&*settings.mount);
    SealedTree::of(settings).iter().try_for_each(|tree| tree.mount(hidden, &[]))?;
    let Some((origin, view)) = settings.mode.origin().zip(View::of(settings)) else {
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
    if outbound == Outbound::Blocked { raise_loopback() } else { Ok(()) }
}

impl Isolation {
    pub(crate) fn of(settings: &Settings) -> Option<Self> {
        let origin = settings.mode.origin()?;
        let is_command = matches!(settings.workload, Workload::Command(_));
        Some(Self {
            bridges: settings.to.iter().copied().zip(origin.ports.iter().cloned()).collect(),
            namespaces: View::of(settings).filter(|_| is_command).map(|it| (it, origin.outbound)),
        })
    }

    /// The process must not have a second thread yet.
    pub(crate) fn enter(&self) -> io::Result<Bridges> {
        // A socket stays in the network in which it was made.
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
    pub(crate) async fn serve(self, running: impl Fn() -> Running) -> Infallible {
        // A bridge that fails leaves its port closed, which the health check reports.
        join_all(self.0.into_iter().map(|bridge| bridge.serve(&running))).await;
        std::future::pending().await
    }
}
