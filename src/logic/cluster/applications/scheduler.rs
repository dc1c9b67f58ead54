//! The leader's decisions about where applications run: who may start one, when that right expires, and when it moves.
//!
//! Each machine has a *guard* for each application, a process that supervises the *instance* (the application's
//! processes) there. A guard may run its instance only while the Raft log gives its node a *grant*. The index of that
//! log entry is the grant's *epoch*. The guard with the grant is the *holder*, and the others are *standbys*. A grant
//! lasts for the application's *lease* time, which each report of the holder renews.
//!
//! The [`Scheduler`] decides on grants from the guards' reports, which come twice a second, and from the time. It never
//! changes the replicated state: it returns changes, which the caller proposes in this leader's term alone. Each leader
//! has a new scheduler, and the renewals of grants exist only in its memory. The caller supplies the time.
//!
//! This file has that memory, and the questions about a guard that it answers. The decisions are in the submodules:
//!
//! | Module | Decides |
//! |---|---|
//! | [`reports`] | What follows from a report. It passes most of them on to one of the next two. |
//! | [`holder`] | Whether the holder's grant is renewed or ends |
//! | [`standby`] | Whether a standby is listed in the log, and gets the grant |
//! | [`tick`] | What follows from the passing of time, such as an expiry |
//! | [`placement`] | Which node is best for an application, and when it moves there |
//! | [`ties`] | How applications that must share a machine stay together |
//! | [`every_machine`], [`turns`] | What differs for an application that has an instance on each machine |
//! | [`super::trials`] | When an *operation* (an update, rollback or restore) times out |
//!
//! # Rules
//!
//! - **A grant moves only after its lease,** unless the holder gives it up. Another node gets the grant only when the
//!   lease and [`LEASE_MARGIN`] have passed since the last renewal. A new leader counts from its election. Otherwise the
//!   old leader could renew a grant, and the new one give it away at once.
//! - **Failed starts are retried for ever.** They back off and move to another machine. After two failures per machine,
//!   the application is reported as failed. Without this, an application stays down after the cause has gone, or
//!   circles through the cluster while nobody is told.
//! - **A drained machine is the last resort.** A machine that an operator has drained gets an application when no other
//!   machine without a fault can take it, and gives it back as soon as one can. Without this, an upgrade fails, the
//!   other machine dies, and the application is down beside a healthy machine.

mod every_machine;
mod holder;
mod placement;
mod reports;
mod standby;
mod tick;
mod ties;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use self::reports::{Decision, FenceConfirmation, Report};
use self::ties::Ties;
use super::trials::Trials;
use super::{Application, ApplicationChange, Grant, Step, Worker};
use litefs_py_base::NodeId;

/// A grant expires this long after its holder has stopped trusting it, so that two instances never run at once. The
/// margin covers clocks that run at different speeds, and the time that it takes to kill the instance.
pub const LEASE_MARGIN: Duration = Duration::from_millis(500);

/// A guard that has been silent for longer than this is not considered for a grant.
const REPORT_AGE_MAX: Duration = Duration::from_millis(1500);

/// An application leaves a machine that has had a fault for this long, for one that has had none for as long. So
/// neither a short fault nor one that all machines share moves it.
const FAULT_DELAY: Duration = Duration::from_secs(4);

/// The base of the exponential [`backoff`].
const BACKOFF_UNIT: Duration = Duration::from_millis(250);

/// Whether a guard could run its application: it is the holder, or a standby that is idle on a node that is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Availability {
    Available,
    Unavailable,
}

/// The state of a node's disk. It counts as sound or faulty once it has been so for [`FAULT_DELAY`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum DiskHealth {
    Sound,
    Faulty,
    RecentlyChanged,
}

/// What the scheduler remembers of one guard's last report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct LastReport {
    received_at: Duration,
    /// Since when the guard has been available, or `None` while it is not. The time begins anew when `has_fault` changes.
    /// The submodules measure their delays from it, such as the backoff after a failure.
    available_since: Option<Duration>,
    /// Whether the node's disk or its floating IP address is in trouble now, which makes the machine a last resort.
    has_fault: bool,
    /// The disk's lasting state, as its own node has timed it. That decides whether an application leaves the machine.
    disk: DiskHealth,
}

/// An application's grant, or the lack of one, as the scheduler last saw it, and since when it has been unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct GrantPeriod {
    /// The number of grants so far. It reveals a grant that has come and gone between two observations.
    grant_count: u64,
    grant: Option<Grant>,
    since: Duration,
}

/// One leader's view of the guards, from which it decides on grants.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Scheduler {
    /// No silence before this time counts, because an earlier leader may have renewed any grant until then.
    timers_start: Duration,
    /// The last report of each guard, by the name of its application and its node.
    last_reports: BTreeMap<(String, NodeId), LastReport>,
    /// For each application, by its name, since when its grant has been unchanged.
    grant_periods: BTreeMap<String, GrantPeriod>,
    /// The epochs whose expiry has been proposed. They are never renewed again.
    expired: BTreeSet<u64>,
    /// For each application whose holder has reported one, the path outside the mount at which it keeps data.
    data_outside_mount: BTreeMap<String, String>,
    /// For each application that runs on every machine, since when the machine that is replacing its instance has been
    /// without one.
    vacant_since: BTreeMap<String, Duration>,
    /// Which applications must share a machine.
    ties: Ties,
    /// The timeouts of the operations, including the leases of their *workers*, the processes that carry them out.
    operation_timers: Trials,
}

/// Wraps a step in a change that the log accepts only if the application is still as it is now.
fn step_change(name: &str, application: &Application, step: Step) -> ApplicationChange {
    ApplicationChange::Step { name: name.to_owned(), base: application.index, step }
}

/// Returns the pause before a machine on which the application has failed may try again. The first failure causes
/// none, and each further one doubles the pause, up to 8 s.
fn backoff(failure_count: u32) -> Duration {
    match failure_count {
        0 | 1 => Duration::ZERO,
        count => BACKOFF_UNIT * 2_u32.pow((count - 1).min(5)),
    }
}

impl Scheduler {
    pub fn new(now: Duration) -> Self {
        Self {
            timers_start: now,
            last_reports: BTreeMap::new(),
            grant_periods: BTreeMap::new(),
            expired: BTreeSet::new(),
            data_outside_mount: BTreeMap::new(),
            vacant_since: BTreeMap::new(),
            ties: Ties::default(),
            operation_timers: Trials::default(),
        }
    }

    /// Call this while the leader has no quorum, because the silence of the guards means nothing then.
    pub fn restart_timers(&mut self, now: Duration) {
        self.timers_start = now;
    }

    /// Renews the lease of the process that carries out an operation. Returns whether it keeps that lease, provided
    /// that a quorum confirms this leader afterwards.
    pub fn renew_worker_lease(&mut self, now: Duration, name: &str, worker: Worker) -> bool {
        self.operation_timers.renew(now, name, worker)
    }

    /// Remembers a guard's report.
    fn record_report(&mut self, now: Duration, report: &Report, availability: Availability) {
        let has_fault = report.has_fault();
        // The time of availability begins anew after a gap in the reports, and when a fault begins or ends.
        let continued = self.last_report(&report.name, report.node).filter(|last| {
            now.saturating_sub(last.received_at) <= REPORT_AGE_MAX && last.has_fault == has_fault
        });
        let since = continued.and_then(|last| last.available_since).unwrap_or(now);
        let available_since = (availability == Availability::Available).then_some(since);
        let disk = if Duration::from_millis(report.disk_steady_ms) < FAULT_DELAY {
            DiskHealth::RecentlyChanged
        } else if report.has_disk_fault {
            DiskHealth::Faulty
        } else {
            DiskHealth::Sound
        };
        self.last_reports.insert(
            (report.name.clone(), report.node),
            LastReport { received_at: now, available_since, has_fault, disk },
        );
    }

    fn last_report(&self, name: &str, node: NodeId) -> Option<&LastReport> {
        self.last_reports.get(&(name.to_owned(), node))
    }

    fn has_fault(&self, name: &str, node: NodeId) -> bool {
        self.last_report(name, node).is_some_and(|report| report.has_fault)
    }

    /// Whether `node` has had a faulty disk for [`FAULT_DELAY`], and `other` a sound one.
    fn has_worse_disk(&self, name: &str, node: NodeId, other: NodeId) -> bool {
        let disk = |node| self.last_report(name, node).map(|report| report.disk);
        disk(node) == Some(DiskHealth::Faulty) && disk(other) == Some(DiskHealth::Sound)
    }

    /// Returns how long a guard has not reported, counted at most from the start of the timers.
    fn silence(&self, now: Duration, name: &str, node: NodeId) -> Duration {
        let received_at = self.last_report(name, node).map(|report| report.received_at);
        now.saturating_sub(received_at.unwrap_or_default().max(self.timers_start))
    }

    /// Whether the guard has recently reported that it could run the application. A new leader assumes that of each
    /// guard until it has had time to report.
    fn is_available(&self, now: Duration, name: &str, node: NodeId) -> bool {
        self.silence(now, name, node) <= REPORT_AGE_MAX
            && self.last_report(name, node).is_none_or(|report| report.available_since.is_some())
    }

    /// Whether this node's guard has been silent for longer than an instance can outlive its last renewal.
    fn is_gone(&self, now: Duration, name: &str, application: &Application, node: NodeId) -> bool {
        self.silence(now, name, node)
            > Duration::from_millis(application.options.lease_ms) + LEASE_MARGIN
    }

    /// Returns how long the application's grant, or the lack of one, has been unchanged, and records any change.
    fn track_time_since_grant_change(
        &mut self,
        now: Duration,
        name: &str,
        application: &Application,
    ) -> Duration {
        let present = GrantPeriod {
            grant_count: application.grant_count,
            grant: application.grant,
            since: now,
        };
        let period = self.grant_periods.entry(name.to_owned()).or_insert(present);
        if (period.grant_count, period.grant) != (present.grant_count, present.grant) {
            *period = present;
        }
        now.saturating_sub(period.since)
    }
}
