//! Asks the Raft leader for a grant on behalf of a local guard, and completes the leader's answer.
//!
//! A *guard* is the process that supervises one application. It may run an *instance* of it only while this node has a
//! *grant* from the Raft leader. The grant's number is its *epoch*, which is the index of its log entry. The guard
//! gets, renews and releases a grant by its reports. For each report, [`Guards::send_to_leader`] takes these steps:
//!
//! 1. `report_for_leader` adds what only the node knows, such as its lag.
//! 2. If the instance has stopped, `replicate_last_writes` commits its last writes before the grant is released.
//! 3. The report is sent. Before a new grant, the leader demands a *fence*: no file handle that is open in the
//!    application's directory may write again. The node fences the directory, and sends the report once more.
//! 4. `complete_answer` adds the node's part to the leader's answer. It lets a new instance start only when the
//!    directory is up to date and free of old locks.
//!
//! [`Guards`] is the node's state about all guards on its machine. Its `coordinator` sends reports to the leader, and
//! its `context` has the node's other parts, such as Raft and the databases. A report has two forms: the guard sends a
//! [`GuardReport`] to this node, and this node sends a [`LeaderReport`] to the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::timeout;

use super::{CATCH_UP_TIMEOUT, Guards, Result};
use crate::applications::messages::{ReportOutcome, keeps_changing, unavailable};
use litefs_py_base::ClusterVersion;
use litefs_py_base::applications::{GuardAnswer, GuardReport, InstanceReport};
use litefs_py_logic::cluster::applications::{GuardInfo, Report as LeaderReport};

/// A node that is further behind gets no grant.
const LAG_MAX: Duration = Duration::from_secs(2);

/// How often one report may be answered with a demand for a fence. A fence has to be repeated if another guard has
/// changed the application in the meantime.
const FENCES_MAX: usize = 4;

impl Guards {
    /// Sends a report to the leader, and fences the directory as often as the leader demands that. `name` is that of
    /// the application. `report_lock` keeps the guard's next report waiting.
    pub(super) async fn send_to_leader(
        &self,
        name: &str,
        guard_report: &GuardReport,
        report_lock: &Arc<tokio::sync::OwnedMutexGuard<()>>,
    ) -> Result<GuardAnswer> {
        let mut report = self.report_for_leader(name, guard_report)?;
        self.replicate_last_writes(&report).await?;
        for _ in 0..FENCES_MAX {
            match self.coordinator.send_report(&report).await? {
                ReportOutcome::Guard(answer) => {
                    return Ok(self.complete_answer(&report, guard_report, answer).await);
                }
                ReportOutcome::Fence { index } => {
                    report.fence_confirmation = self.fence(name, index, report_lock).await?;
                }
            }
        }
        Err(keeps_changing())
    }

    /// Converts a guard's report into the one for the leader, and adds what only the node knows. Fails if the guard's
    /// options are not possible in this cluster.
    fn report_for_leader(&self, name: &str, guard_report: &GuardReport) -> Result<LeaderReport> {
        let GuardReport {
            options, version, instance, is_leaving, is_cut_off, every_machine, ..
        } = guard_report.clone();
        // `--prefer` has to name a member. Options that the cluster has already are not checked again, so that an
        // application keeps running when its preferred member is removed.
        let has_new_options = self
            .coordinator
            .applications()
            .get(name)
            .is_none_or(|application| application.options != options);
        if has_new_options && let Some(preferred) = options.preferred.as_deref() {
            self.coordinator.member(preferred)?;
        }
        if every_machine {
            let cluster_version = self.context.raft.cluster_version();
            cluster_version
                .require(ClusterVersion::V6, "--every-machine")
                .map_err(|error| unavailable(&error))?;
        }
        let is_preferred = options.preferred.as_ref() == Some(&self.context.config.node.name);
        let is_fit = self.is_fit_for_grant();
        // `steady_for` says for how long the disk has been faulty, or else healthy.
        let (disk_fault, steady_for) = self.coordinator.health.disk.fault_with_age();
        // The findings are the guard's details about this machine. `is_cut_off` means that clients cannot reach it.
        let findings = guard_report.findings.as_ref();
        Ok(LeaderReport {
            name: name.to_owned(),
            node: self.context.peers.own_id(),
            options,
            every_machine,
            guard: GuardInfo { version, is_preferred },
            instance,
            is_leaving,
            is_fit,
            is_cut_off,
            has_disk_fault: disk_fault.is_some(),
            disk_steady_ms: u64::try_from(steady_for.as_millis()).unwrap_or(u64::MAX),
            fence_confirmation: None,
            // The applications that have to run on the same machine.
            tied_to: findings.map_or_default(|findings| findings.with.clone()),
            revision: findings.and_then(|findings| findings.revision),
            definition: findings.and_then(|findings| findings.definition.clone()),
            // A path outside the mount with data, which a move would leave behind.
            left_behind: findings.and_then(|findings| findings.left_behind.first().cloned()),
            can_hold_back_clients: findings.is_some_and(|findings| findings.can_close_ports),
        })
    }

    /// Whether this node may write, and its data is current and agrees with the Raft log.
    fn is_fit_for_grant(&self) -> bool {
        !self.context.databases.shared().is_read_only()
            && !self.context.databases.is_catching_up()
            && !self.context.databases.has_other_history()
            && !self.context.tasks.is_stopping()
            && self.context.group.lag().is_some_and(|lag| lag < LAG_MAX)
    }

    /// Adds this node's part to the leader's answer, if the node has a grant:
    ///
    /// - `restart` is the id of a restart that an operator has requested.
    /// - `request_silence_ms` says how long ago any open request of a client last made progress.
    /// - `is_ending` tells the guard to stop the instance and release the grant.
    /// - `output_gate` and `obstacle` are for a guard that has no instance yet. An obstacle delays the start.
    async fn complete_answer(
        &self,
        report: &LeaderReport,
        guard_report: &GuardReport,
        mut answer: GuardAnswer,
    ) -> GuardAnswer {
        let Some(epoch) = answer.epoch else { return answer };
        answer.restart = self.requested_restart(&report.name, epoch);
        // Before a guard stops its instance, it closes the ports and waits for the open requests of clients. Only the
        // node knows of the requests that other machines have forwarded.
        if guard_report.has_closed_ports() {
            let guards = self.by_name.lock();
            let silence =
                guards.get(&report.name).and_then(|guard| guard.requests.shortest_silence());
            answer.request_silence_ms = silence.map(|silence| silence.as_millis() as u64);
        }

        if self.must_end_instance(epoch) {
            answer.is_ending = true;
        }
        if !answer.is_ending && matches!(report.instance, InstanceReport::Idle { .. }) {
            // The guard is about to start an instance. With *write-behind*, the instance's writes return before a
            // quorum has them. So it needs an *output gate*, which holds each answer to a client until a quorum has the
            // earlier writes. The gate shares counters with this node, and the guard gets their id.
            answer.output_gate = if guard_report.write_behind {
                self.write_behind.create_counters(epoch)
            } else {
                None
            };
            answer.obstacle = self.obstacle_to_start(report, epoch).await;
        }
        answer
    }

    /// Whether the instance of `epoch` cannot go on: its mount is gone or about to go, the node cannot write, or commits
    /// that have returned to the instance were lost.
    fn must_end_instance(&self, epoch: u64) -> bool {
        // `first_index_of_mount` is the first log entry after this daemon created the mount, or 0 if it resumed one. An
        // instance with a lower epoch has its files open on a mount that is gone.
        let began_on_earlier_mount = epoch < self.first_index_of_mount;
        began_on_earlier_mount
            || self.is_mount_ending.load(Ordering::Relaxed)
            || self.context.databases.shared().is_read_only()
            || self.write_behind.has_lost_commits(epoch)
    }

    /// Waits until the application's directory shows all commits from before `epoch`, and is free of old locks. Returns
    /// why the start has to wait, or `None` if it need not. All reports of an epoch share one such *preparation*.
    async fn obstacle_to_start(&self, report: &LeaderReport, epoch: u64) -> Option<String> {
        match timeout(CATCH_UP_TIMEOUT, self.shared_preparation(report, epoch)).await {
            Ok(Ok(())) => None,
            Ok(Err(why)) => {
                // The next report starts a new attempt.
                self.preparations.lock().remove(&report.name);
                Some(why)
            }
            Err(_timed_out) => Some(
                "the node has not caught up, or a program keeps one of the databases locked"
                    .to_owned(),
            ),
        }
    }
}
