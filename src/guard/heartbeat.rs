//! Keeps a guard in contact with the cluster.
//!
//! A *guard* supervises an application on one machine. Twice a second, and after each change, it sends a
//! [`GuardReport`] to its *node* (the local daemon), which asks the Raft leader. The answer says whether this machine
//! has the *grant*, the permission to run the application, and so renews it for one lease time. A grant's *epoch* is
//! its serial number.
//!
//! [`Heartbeat`] is also how the parts of a guard talk to each other: they change its report, and wait for its renewals.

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
    /// Another service fetches the container images that this machine lacks, so a missing one needs no action.
    fetches_images: bool,
    /// What the guard tells the leader. Each change is sent at once.
    pub report: watch::Sender<GuardReport>,
    /// The leader's last answer. It is `None` until the first one.
    pub renewal: watch::Sender<Option<Renewal>>,
    /// A port of the application that still answered after its instance was killed.
    pub surviving_port: watch::Sender<Option<SocketAddr>>,
    /// A change of the instance's containers that the supervisor has undone, until the inspector takes it for its report.
    pub undone_change: watch::Sender<Option<String>>,
    /// Wakes the report loop when the application's status has changed in the Raft log.
    changed: Notify,
}

/// Makes a text fit into a report: it replaces control characters by spaces, and cuts off what is too long.
pub fn one_line(text: &str) -> String {
    let mut line = text.replace(char::is_control, " ");
    line.truncate(line.floor_char_boundary(TEXT_BYTES_MAX));
    line
}

impl Heartbeat {
    pub fn new(node: Arc<dyn Node>, settings: &Settings, first: GuardReport) -> Self {
        let report = watch::Sender::new(first);
        let renewal = watch::Sender::new(None);
        Self {
            node,
            lease: settings.lease(),
            fetches_images: settings.mode.policy().fetches_images,
            report,
            renewal,
            surviving_port: watch::Sender::new(None),
            undone_change: watch::Sender::new(None),
            changed: Notify::new(),
        }
    }

    /// Reports the state of the instance, the application's processes on this machine.
    pub fn set_instance(&self, instance: InstanceReport) {
        self.report.send_modify(|report| report.instance = instance);
    }

    /// Reports why the application could not start on this machine, or with `None` that it could. While there is such
    /// an obstacle, the report has `is_leaving`, so the leader does not count this machine as a standby.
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
            let was_leaving = std::mem::replace(&mut report.is_leaving, obstacle.is_some());
            if report.obstacle == obstacle {
                return was_leaving != report.is_leaving;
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

    /// Changes the findings in the report. The report is sent early only if they differ afterwards.
    pub fn update_findings(&self, change: impl FnOnce(&mut GuardFindings)) {
        self.report.send_if_modified(|report| {
            let findings = report.findings.get_or_insert_default();
            let before = findings.clone();
            change(findings);
            *findings != before
        });
    }

    /// The time of [`since_boot`] until which this is the *active* machine, which has the floating address and the
    /// services that run only once. Returns `None` unless the guard is using a grant that makes it so.
    pub fn active_until(&self) -> Option<Duration> {
        let (report, renewal) = (self.report.borrow(), self.renewal.borrow());
        let Renewal { answer, until, .. } = renewal.as_ref()?;
        let is_in_use = matches!(report.instance, InstanceReport::Running { epoch, .. } if answer.epoch == Some(epoch));
        (is_in_use && (answer.is_active || !report.every_machine)).then_some(*until)
    }

    /// Whether `is_so` holds for the leader's last answer. It is false before the first answer.
    pub fn last_answer_says(&self, is_so: impl FnOnce(&GuardAnswer) -> bool) -> bool {
        self.renewal.borrow().as_ref().is_some_and(|renewal| is_so(&renewal.answer))
    }

    /// Waits for a renewal for which `is_wanted` returns true. That may be the present one.
    pub async fn until(&self, is_wanted: impl Fn(&Renewal) -> bool) -> Renewal {
        let mut renewals = self.renewal.subscribe();
        loop {
            if let Some(renewal) = renewals.borrow_and_update().as_ref().filter(|it| is_wanted(it))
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
            let sent = since_boot();
            let pause = match self.node.report(&report).await {
                Ok(answer) => {
                    if std::mem::take(&mut is_failing) {
                        tracing::info!("the cluster answers again");
                    }
                    let until = sent + self.lease;
                    self.renewal.send_replace(Some(Renewal { answer, until, report }));
                    REPORT_INTERVAL.saturating_sub(since_boot().saturating_sub(sent))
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
                () = self.changed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Follows the application's status in the Raft log, and never returns. After each change, it tells the forwarder
    /// which other machines have an instance, and triggers a report. `own_node` is the name of this machine's node.
    pub async fn follow(&self, own_node: &str, forwarder: &Forwarder) -> GuardError {
        self.until(|_| true).await;
        let mut index = 0;
        loop {
            let Ok(status) = self.node.watch(index).await else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            if status.index <= index {
                continue;
            }
            index = status.index;
            let elsewhere = status.all_instances().into_iter().filter(|(node, _)| node != own_node);
            let granted = elsewhere.filter_map(|(_, instance)| {
                let is_ready = instance.state == ApplicationState::Running;
                Some(RemoteInstance { epoch: instance.epoch?, is_ready })
            });
            let remote = granted.collect();
            forwarder.route.send_modify(|route| {
                route.remote = remote;
                route.has_operation =
                    status.operation.as_ref().is_some_and(|it| it.trouble.is_none());
            });
            self.changed.notify_one();
        }
    }
}
