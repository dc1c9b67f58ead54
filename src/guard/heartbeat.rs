//! Keeps a guard in contact with the cluster.
//!
//! A *guard* is the process that supervises an application on one machine, and the application's processes there are an
//! *instance*. Twice a second, and after each change, the guard sends a [`GuardReport`] to its *node* (the local
//! daemon), which asks the Raft leader. The answer says whether this machine has the *grant*, the permission to run the
//! application, and so renews it for one lease time. A grant's *epoch* is its serial number.
//!
//! The guard runs two loops: [`Heartbeat::send_reports`], and [`Heartbeat::follow_status`], which learns where else the
//! application runs. Its other parts share the [`Heartbeat`]: they change the report, and wait for renewals.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::clock::since_boot;
use super::error::GuardError;
use super::forwarder::{Forwarder, RemoteInstance};
use super::node::Node;
use super::settings::Settings;
use litefs_py_base::applications::{
    ApplicationError, ApplicationState, GuardAnswer, GuardFindings, GuardReport, InstanceReport,
    TEXT_BYTES_MAX,
};

const REPORT_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An answer of the leader to a report. If it names an epoch, it renews that grant.
#[derive(Debug, Clone)]
pub struct Renewal {
    pub answer: GuardAnswer,
    /// The time of [`since_boot`] until which the grant in the answer holds.
    pub until: Duration,
    /// The report that it answers.
    pub report: GuardReport,
}

/// The guard's present report and the leader's last answer, with the loops that keep both up to date.
pub struct Heartbeat {
    pub node: Arc<dyn Node>,
    /// How long a renewal holds (`--lease`).
    lease: Duration,
    /// The service `litefs-py-apps` pulls the container images that this machine lacks, so the user need not do that.
    fetches_images: bool,
    /// What the guard tells the leader. Each change is sent at once.
    pub report: watch::Sender<GuardReport>,
    /// The leader's last answer. It is `None` until the first one.
    pub renewal: watch::Sender<Option<Renewal>>,
    /// A port of the application that still answered after the instance was killed. This and the next field are not used
    /// here: the supervisor of the instance sets them, and the periodic inspection of the machine turns them into warnings.
    pub surviving_port: watch::Sender<Option<SocketAddr>>,
    /// Describes how somebody has replaced the instance's containers, after the guard has reverted that.
    pub undone_change: watch::Sender<Option<String>>,
    /// Wakes [`Self::send_reports`] when the application's status has changed in the Raft log.
    status_changed: Notify,
}

/// Makes a text fit into a report: it replaces control characters by spaces, and cuts off what is too long.
pub fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(TEXT_BYTES_MAX));
    line
}

impl Heartbeat {
    pub fn new(node: Arc<dyn Node>, settings: &Settings, first_report: GuardReport) -> Self {
        let report = watch::Sender::new(first_report);
        let renewal = watch::Sender::new(None);
        Self {
            node,
            lease: settings.lease(),
            fetches_images: settings.mode.policy().fetches_images,
            report,
            renewal,
            surviving_port: watch::Sender::new(None),
            undone_change: watch::Sender::new(None),
            status_changed: Notify::new(),
        }
    }

    /// Reports the state of the instance, the application's processes on this machine.
    pub fn set_instance(&self, instance: InstanceReport) {
        self.report.send_modify(|report| report.instance = instance);
    }

    /// Reports an *obstacle*, a reason why the application could not start on this machine. `None` says that it could.
    /// A machine with an obstacle is no *standby*: the leader does not move the application to it.
    pub fn set_obstacle(&self, error: Option<&GuardError>) {
        let obstacle = error.map(|why| match why {
            GuardError::MissingImage(image) if self.fetches_images => one_line(&format!(
                "it is fetching the image {image}; if that lasts, see journalctl --unit litefs-py-apps there"
            )),
            other => one_line(&other.to_string()),
        });
        self.update_findings(|findings| {
            findings.is_fetching =
                self.fetches_images && matches!(error, Some(GuardError::MissingImage(_)));
        });
        self.report.send_if_modified(|report| {
            // The flag `is_leaving` makes the guard decline grants, whatever the reason. A new guard sets it until its
            // first inspection, so it may change although the obstacle does not. An exiting guard inspects no more.
            let declines_grants = obstacle.is_some();
            let declined_before = std::mem::replace(&mut report.is_leaving, declines_grants);
            if report.obstacle == obstacle {
                return declined_before != declines_grants;
            }
            if let Some(why) = &obstacle {
                tracing::warn!("this machine is no standby: {why}");
            } else {
                tracing::info!("this machine can run the application");
            }
            report.obstacle = obstacle;
            true
        });
    }

    /// Changes the report's findings, its details about the machine and the instance's health. This triggers a report
    /// only if they differ afterwards.
    pub fn update_findings(&self, change: impl FnOnce(&mut GuardFindings)) {
        self.report.send_if_modified(|report| {
            let findings = report.findings.get_or_insert_default();
            let before = findings.clone();
            change(findings);
            *findings != before
        });
    }

    /// The time of [`since_boot`] until which this is the *active* machine, or `None` if it is not. The active machine
    /// has the floating IP address. Normally it is the only one with a grant. If the application runs on every machine,
    /// the leader marks one of the grants as the active one.
    pub fn active_until(&self) -> Option<Duration> {
        let (report, renewal) = (self.report.borrow(), self.renewal.borrow());
        let Renewal { answer, until, .. } = renewal.as_ref()?;
        let runs_under_this_grant = matches!(report.instance, InstanceReport::Running { epoch, .. } if answer.epoch == Some(epoch));
        let is_active_grant = answer.is_active || !report.every_machine;
        (runs_under_this_grant && is_active_grant).then_some(*until)
    }

    /// Whether `condition` holds for the leader's last answer. It is false before the first answer.
    pub fn last_answer_says(&self, condition: impl FnOnce(&GuardAnswer) -> bool) -> bool {
        self.renewal.borrow().as_ref().is_some_and(|renewal| condition(&renewal.answer))
    }

    /// Waits for a renewal for which `is_wanted` returns true. That may be the present one.
    pub async fn until_renewal(&self, is_wanted: impl Fn(&Renewal) -> bool) -> Renewal {
        let mut renewals = self.renewal.subscribe();
        loop {
            if let Some(renewal) =
                renewals.borrow_and_update().as_ref().filter(|renewal| is_wanted(renewal))
            {
                return renewal.clone();
            }
            // The sender lives as long as `self`.
            let _ = renewals.changed().await;
        }
    }

    /// Sends the reports, and publishes each answer as a renewal. Returns only if the node refuses this guard.
    pub async fn send_reports(&self) -> GuardError {
        let mut reports = self.report.subscribe();
        let mut is_failing = false;
        loop {
            let report = reports.borrow_and_update().clone();
            // The lease counts from the moment of sending, because the answer may be delayed for any time.
            let sent_at = since_boot();
            let pause = match self.node.report(&report).await {
                Ok(answer) => {
                    if std::mem::take(&mut is_failing) {
                        tracing::info!("the cluster answers again");
                    }
                    let until = sent_at + self.lease;
                    self.renewal.send_replace(Some(Renewal { answer, until, report }));
                    REPORT_INTERVAL.saturating_sub(since_boot().saturating_sub(sent_at))
                }
                Err(ApplicationError::Refused(why)) => return GuardError::Refused(why),
                Err(error) => {
                    if !std::mem::replace(&mut is_failing, true) {
                        tracing::warn!(%error, "the cluster does not answer; trying again");
                    }
                    RETRY_DELAY
                }
            };
            tokio::select! {
                _ = reports.changed() => {}
                () = self.status_changed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Follows the application's status in the Raft log, and never returns. After each change, it tells the `forwarder`,
    /// the guard's TCP proxy for clients, which other machines have an instance, and triggers a report. `own_node` is the
    /// name of this machine's node.
    pub async fn follow_status(&self, own_node: &str, forwarder: &Forwarder) -> Infallible {
        // Wait for the leader's first answer.
        self.until_renewal(|_| true).await;
        let mut seen_index = 0;
        loop {
            // This is a long poll. It returns after a later entry of the log, or unchanged after some seconds.
            let Ok(status) = self.node.watch(seen_index).await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            if status.index <= seen_index {
                continue;
            }
            seen_index = status.index;
            let elsewhere = status.all_instances().into_iter().filter(|(node, _)| node != own_node);
            let granted = elsewhere.filter_map(|(_, instance)| {
                let is_ready = instance.state == ApplicationState::Running;
                Some(RemoteInstance { epoch: instance.epoch?, is_ready })
            });
            let remote = granted.collect();
            forwarder.route.send_modify(|route| {
                route.remote = remote;
                // Clients wait for an operation such as an update, unless it has `trouble`: it cannot be rolled back
                // at present, and the application stays down meanwhile.
                route.awaits_operation =
                    status.operation.as_ref().is_some_and(|operation| operation.trouble.is_none());
            });
            self.status_changed.notify_one();
        }
    }
}
