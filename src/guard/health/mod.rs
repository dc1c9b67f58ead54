//! Health checks: whether the application on this machine, its *instance*, is ready for clients.
//!
//! The *guard*, the process that supervises the application, combines two sources:
//!
//! - A [`Condition`] is what systemd, Docker and the kernel say about the instance. This file defines it, and the code
//!   for each kind of application determines it. How strictly depends on the instance's [`Stage`], and on what
//!   `litefs-py app add` has *observed* when it took the application over, such as its ports.
//! - A [`Check`] runs the user's [`Probe`]: a TCP connection, an HTTP request or a shell command.

mod probe;
mod url;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::observation::{Port, list};

pub use probe::{Check, Probe, ProbeSources, first_accepting, proxy_header};
pub use url::{BadUrl, HealthUrl};

/// The settings of the health check, from the `--health` options.
#[derive(Debug, Clone)]
pub struct HealthSettings {
    pub probe: Probe,
    /// The pause between two checks.
    pub interval: Duration,
    /// How long one check may take.
    pub timeout: Duration,
    /// After this many failed checks in a row, the instance is stopped.
    pub failures_max: u32,
}

/// An instance is *steady*, and counts as proof that the application works on this machine, when it has been fully
/// working for this long without an interruption.
pub const STEADY_TIME: Duration = Duration::from_secs(5);

/// What systemd, Docker and the kernel say about an instance. Each text says why it is not up. The order of the
/// variants matters: it goes from the best to the worst, and [`Self::or_worse`] relies on that.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// It is fully working.
    Up,
    /// Its state cannot be determined, but it may well be working.
    Unknown(String),
    /// It serves clients, but not all of it works as it was observed to.
    Degraded(String),
    /// Somebody is restarting it, so it gets as much time as for a start. A stop that is still under way counts as this
    /// too, because it cannot be told from a restart.
    Restarting(String),
    /// During [`Stage::Trial`], a container has exited, and all others have finished starting. The number says
    /// how often Docker has restarted the container, and `None` means that it stays exited.
    Crashed(Option<u32>, String),
    /// It does not serve clients.
    Down(String),
    /// Somebody has stopped it or a part of it, as a backup does. Other parts may fail because of that.
    Stopped(String),
}

/// The circumstances in which the [`Condition`] of an instance is determined.
#[derive(Debug, Clone, Copy)]
pub struct ConditionQuery {
    pub stage: Stage,
    /// The user has given a URL or a command as the probe. That probe then decides whether the instance is down, and
    /// missing ports do not.
    pub has_custom_probe: bool,
    /// The Unix time at which the instance was started.
    pub started_ms: u64,
    /// The services of `--once` have been started here, and have to be checked too. Those run on a single machine, while
    /// the rest of the application runs on all.
    pub runs_active_only_services: bool,
}

/// Where an instance is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It has been started, and has not been ready yet.
    Starting,
    /// It is the first start of a new version, which is ready only when all of it works.
    Trial,
    /// It is ready, and is being watched until it is steady (see [`STEADY_TIME`]).
    Proving,
    /// It is ready, and gets the periodic checks.
    Running,
    /// It was ready, and somebody has stopped or restarted it. The guard waits for it to come back.
    Returning,
}

impl Stage {
    /// Whether the instance is not ready yet, or not ready again.
    pub fn awaits_readiness(self) -> bool {
        matches!(self, Self::Starting | Self::Trial | Self::Returning)
    }

    /// Whether a container's own health check has to have passed. In the other stages, it is enough that the check has
    /// not failed.
    pub fn awaits_container_checks(self) -> bool {
        matches!(self, Self::Trial | Self::Proving)
    }
}

impl Condition {
    /// Returns the worse of the two conditions.
    #[must_use]
    pub fn or_worse(self, other: Self) -> Self {
        self.max(other)
    }

    /// Judges the service `name` by whether it is `listening` on its `expected` ports. It is down only if it has no
    /// port at all, because one that lacks only some may have been given other settings on purpose.
    pub fn from_ports(
        name: &str,
        expected: &BTreeSet<Port>,
        listening: &BTreeSet<Port>,
        query: ConditionQuery,
    ) -> Self {
        let missing: Vec<_> = expected
            .iter()
            .filter(|port| !listening.iter().any(|open| open.replaces(port)))
            .collect();
        let why = format!("{name} does not listen on {}", list(&missing));
        if missing.is_empty() {
            Self::Up
        } else if listening.is_empty() && !query.has_custom_probe {
            Self::Down(why)
        } else {
            Self::Degraded(why)
        }
    }
}
