//! Looks for the problems of this node that its status does not show by itself: what is about to run out, what its next
//! start would lack, and what its counters reveal.
//!
//! [`Inspector`] does that every few seconds. The node reports the findings to the other members as part of its health,
//! and they appear in `litefs-py status` and in notifications. A *drill* is an automatic test restore of the backup.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use crate::scrub::Scrubber;
use crate::setup;
use litefs_py_api::Engine;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::date::format_duration;
use litefs_py_base::engine::{
    BackupStatus, DiskMetrics, Latency, Metrics, ProblemKind as Kind, Role, SafetyLevel,
    SafetyProblem as Problem, Status,
};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::report::size;
use litefs_py_blocks::{RESERVE_BYTES, reserve_on};
use litefs_py_members::Certificates;
use litefs_py_mesh::certificate_expires;
use litefs_py_raft::RaftNode;
use litefs_py_supervision::failing_jobs;

const INSPECT_INTERVAL: Duration = Duration::from_secs(5);

/// How long a single event, such as a damaged page, stays a problem. That is long enough for a notification.
const EVENT_PROBLEM_TIME: Duration = Duration::from_mins(1);

/// A disk counts as low when its free space is less than the node's reserve plus a margin. The margin is a tenth of the
/// disk's size, but at most this much.
const DISK_MARGIN_BYTES_MAX: u64 = 4 << 30;

/// How long before its expiry a certificate is reported, unless the cluster renews it.
const CERTIFICATE_NOTICE: Duration = Duration::from_hours(30 * 24);

/// A database whose WAL is larger is reported.
const WAL_BYTES_MAX: u64 = 1_000_000_000;

/// More elections than this within the period, each after a fault, are a problem.
const ELECTIONS_MAX: usize = 5;
const ELECTIONS_PERIOD: Duration = Duration::from_mins(15);

/// Commits are reported as slow if this many of the last minute's intervals between inspections were slow (see
/// [`are_slow`]). A single election affects fewer intervals.
const SLOW_INTERVALS_MIN: usize = 4;

/// A webhook may be behind for this long.
const WEBHOOK_DELAY_MAX: Duration = Duration::from_mins(1);

/// A backup target is reported if no test restore has passed for this long, or for twice `backup.drill_interval` if
/// that is longer.
const PROOF_AGE_MAX: Duration = Duration::from_hours(48);

/// Inspects this node at intervals, and keeps the findings.
pub struct Inspector {
    config: Arc<RuntimeConfig>,
    certificates: Arc<Certificates>,
    /// Says whether the cluster has a CA of its own.
    raft: Arc<RaftNode>,
    /// Checks the databases' pages, and knows the damaged ones that it could not repair.
    scrubber: Scrubber,
    /// The metrics of the last minute, oldest first. With this lock, a disk that hangs blocks only one thread.
    samples: Arc<tokio::sync::Mutex<VecDeque<MetricsSample>>>,
    findings: Mutex<Vec<Problem>>,
}

/// The node's metrics at one inspection.
struct MetricsSample {
    at: Instant,
    metrics: Metrics,
}

impl Inspector {
    pub fn new(
        context: &Arc<NodeContext>,
        config: &Arc<RuntimeConfig>,
        scrubber: &Scrubber,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: Arc::clone(config),
            certificates: Arc::clone(&context.membership.certificates),
            raft: Arc::clone(&context.raft),
            scrubber: scrubber.clone(),
            // The counters begin at zero.
            samples: Arc::new(
                VecDeque::from([MetricsSample { at: Instant::now(), metrics: Metrics::default() }])
                    .into(),
            ),
            findings: Mutex::default(),
        })
    }

    /// What the last inspection has found.
    pub fn problems(&self) -> Vec<Problem> {
        self.findings.lock().clone()
    }

    /// Inspects at intervals, until the node stops.
    pub async fn run(self: Arc<Self>, engine: Arc<dyn Engine>) {
        loop {
            self.inspect(Arc::clone(&engine)).await;
            tokio::time::sleep(INSPECT_INTERVAL).await;
        }
    }

    /// Takes a sample of the metrics, and replaces the findings.
    pub async fn inspect(self: &Arc<Self>, engine: Arc<dyn Engine>) {
        let mut samples = Arc::clone(&self.samples).lock_owned().await;
        let set_aside = engine.diverged().await.map_or(0, |all| all.len());
        let this = Arc::clone(self);
        let inspect = move || {
            samples.push_back(MetricsSample { at: Instant::now(), metrics: engine.metrics() });
            while samples.get(1).is_some_and(|sample| sample.at.elapsed() > EVENT_PROBLEM_TIME) {
                samples.pop_front();
            }
            let samples: Vec<_> = samples.iter().map(|sample| &sample.metrics).collect();
            *this.findings.lock() = this.find(&*engine, &samples, set_aside);
        };
        // It fails only when the node stops.
        let _ = tokio::task::spawn_blocking(inspect).await;
    }

    /// Runs all checks. `set_aside` counts the sets of databases that the node has moved away instead of overwriting
    /// them. This call blocks.
    fn find(&self, engine: &dyn Engine, samples: &[&Metrics], set_aside: usize) -> Vec<Problem> {
        let (config, status, now_ms) = (self.config.running(), engine.status(), signed_unix_ms());
        let name = &status.name;
        // What the node's next start would lack, and what expires.
        let mut findings = setup::problems(&config, &status);
        findings.extend(self.expiring_certificates(name));
        let mut add =
            |kind, what: String| findings.push(Problem::new(kind, name, format!("{name}: {what}")));
        // Background jobs and resources.
        for what in failing_jobs() {
            add(Kind::JobFailing, what);
        }
        let disk = samples.last().and_then(|metrics| metrics.machine.disk);
        if let Some(disk) = disk.filter(|disk| is_low(*disk)) {
            // The text has the threshold and not the free space, which would change this node's health at each
            // inspection.
            add(Kind::DiskLow, format!("its disk has less than {} free", size(low_bytes(disk))));
        }
        if let Some(limit) = exhausted_descriptors() {
            add(
                Kind::DescriptorsLow,
                format!("over 80% of its {limit} file descriptors are in use"),
            );
        }
        // The databases.
        let databases = engine.databases().unwrap_or_default();
        if let Some(database) = databases.iter().find(|database| database.wal_bytes > WAL_BYTES_MAX)
        {
            add(Kind::WalGrowing, format!("the WAL of {} has grown beyond 1 GB", database.name));
        }
        if set_aside > 0 {
            add(
                Kind::DataSetAside,
                "it has set data aside that would have been replaced".to_owned(),
            );
        }
        if let Some(database) = self.scrubber.damaged_database() {
            add(Kind::PagesDamaged, format!("a damaged page of {database} could not be repaired"));
        } else if let [first, .., last] = samples
            && first.corrupt_pages < last.corrupt_pages
        {
            add(Kind::PagesDamaged, "its disk has changed pages of a database".to_owned());
        }
        // The commits of the last minute.
        let is_slow = |[earlier, later]: &&[&Metrics; 2]| {
            are_slow(&earlier.commit_latency, &later.commit_latency)
        };
        if samples.array_windows().filter(is_slow).count() >= SLOW_INTERVALS_MIN {
            add(
                Kind::CommitsSlow,
                "more than one commit in a hundred takes over a second".to_owned(),
            );
        }
        if status
            .indeterminate
            .last()
            .is_some_and(|commit| age(commit.answered_ms, now_ms) < EVENT_PROBLEM_TIME)
        {
            add(
                Kind::CommitsInDoubt,
                "a COMMIT got an error while its outcome was open".to_owned(),
            );
        }
        findings.extend(failing_webhooks(&status));
        // Only the leader reports on the cluster as a whole.
        if status.role == Role::Primary {
            findings.extend(unstable_leader(&engine.history(), now_ms));
            let interval = config.backup.drill_interval;
            if !interval.is_zero() && !databases.is_empty() {
                findings.extend(
                    status.backups.iter().filter_map(|target| unproven(target, interval, now_ms)),
                );
            }
        }
        findings
    }

    /// Reports the certificates that the node uses, which need not be those in its files, if they expire soon or have
    /// expired.
    fn expiring_certificates(&self, name: &str) -> impl Iterator<Item = Problem> {
        // If the cluster has its own CA, the node renews its certificate when a third of the time is left. So only a
        // sixth left means that the renewal fails.
        let is_renewed = self.raft.state().registry().authority().is_some();
        let own_notice =
            if is_renewed { self.certificates.validity() / 6 } else { CERTIFICATE_NOTICE };
        let certificates = [
            ("its certificate", self.certificates.identity().chain_pem, own_notice),
            ("the certificate of its CA", self.certificates.ca_pem(), CERTIFICATE_NOTICE),
        ];
        certificates.into_iter().filter_map(move |(which, pem, notice)| {
            let problem = |what: &str| {
                Problem::new(Kind::CertificateExpiring, name, format!("{name}: {which} {what}"))
            };
            match certificate_expires(&pem).ok()?.duration_since(SystemTime::now()) {
                Ok(left) if left >= notice => None,
                Ok(left) => {
                    Some(problem(&format!("expires within {} h", left.as_secs().div_ceil(3600))))
                }
                Err(_) => Some(problem("has expired").with_level(SafetyLevel::Failing)),
            }
        })
    }
}

fn age(time_ms: i64, now_ms: i64) -> Duration {
    Duration::from_millis(now_ms.abs_diff(time_ms))
}

/// The free space below which a disk is low.
fn low_bytes(disk: DiskMetrics) -> u64 {
    reserve_on(disk.bytes, RESERVE_BYTES) + (disk.bytes / 10).min(DISK_MARGIN_BYTES_MAX)
}

fn is_low(disk: DiskMetrics) -> bool {
    disk.free < low_bytes(disk)
}

/// Returns this process's limit of file descriptors, if over 80% of it is used. At the limit, even the directory that
/// lists them cannot be opened.
fn exhausted_descriptors() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile).current?;
    let open = match std::fs::read_dir("/proc/self/fd") {
        Ok(all) => all.count() as u64,
        Err(error) if error.raw_os_error() == Some(libc::EMFILE) => limit,
        Err(_) => 0,
    };
    (open > limit / 5 * 4).then_some(limit)
}

/// Whether more than one in a hundred of the commits between two samples has taken over a second.
fn are_slow(before: &Latency, after: &Latency) -> bool {
    let slow = |latency: &Latency| {
        let quick = latency.buckets.iter().filter(|(bound_seconds, _)| *bound_seconds <= 1.0);
        latency.count.saturating_sub(quick.map(|(_, count)| count).sum())
    };
    slow(after).saturating_sub(slow(before)) * 100 > after.count.saturating_sub(before.count)
}

fn failing_webhooks(status: &Status) -> impl Iterator<Item = Problem> {
    status.webhooks.iter().filter_map(|webhook| {
        let is_behind = Duration::from_millis(webhook.behind_ms) > WEBHOOK_DELAY_MAX;
        let why =
            webhook.failure.as_deref().or(is_behind.then_some("it is over a minute behind"))?;
        let text = format!("the webhook {} takes no events: {why}", webhook.url);
        Some(Problem::new(Kind::WebhookFailing, &webhook.url, text))
    })
}

/// Reports too many elections after faults. The problem ends when a leader has stayed for a minute.
fn unstable_leader(changes: &[LeaderChange], now_ms: i64) -> Option<Problem> {
    let ages = changes
        .iter()
        .filter(|change| change.cause.is_fault())
        .map(|change| age(change.since_ms, now_ms));
    let ages: Vec<_> = ages.filter(|age| *age < ELECTIONS_PERIOD).collect();
    (ages.len() > ELECTIONS_MAX && ages.iter().any(|age| *age < EVENT_PROBLEM_TIME)).then(|| {
        let text = format!("the leader has been lost {} times in 15 minutes", ages.len());
        Problem::new(Kind::LeaderUnstable, "", text)
    })
}

/// Reports a backup target that has not passed a test restore for too long. This catches a test restore that hangs.
/// One that has failed is reported elsewhere.
fn unproven(target: &BackupStatus, interval: Duration, now_ms: i64) -> Option<Problem> {
    let age_max = interval.saturating_mul(2).max(PROOF_AGE_MAX);
    (target.drill_failure.is_none() && age(target.proven_ms?, now_ms) > age_max).then(|| {
        let text = format!(
            "{}: no test restore has passed for {}",
            target.url,
            format_duration(age_max.as_secs())
        );
        Problem::new(Kind::TestRestoreFailed, &target.url, text)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_low_before_it_reaches_the_reserve_but_not_with_hundreds_of_gigabytes() {
        let low = |gib: u64, free_mib: u64| {
            is_low(DiskMetrics { bytes: gib << 30, free: free_mib << 20 })
        };
        assert!(low(4, 1000) && !low(4, 1100));
        assert!(low(4000, 4000) && !low(4000, 300_000));
    }

    #[test]
    fn only_the_commits_between_two_samples_count_as_slow() {
        let latency = |quick, slow| Latency {
            count: quick + slow,
            sum_seconds: 0.0,
            buckets: vec![(1.0, quick), (15.0, slow)],
        };
        assert!(are_slow(&Latency::default(), &latency(98, 2)));
        assert!(!are_slow(&latency(0, 50), &latency(99, 51)));
        assert!(!are_slow(&latency(0, 50), &latency(0, 50)));
    }

    #[test]
    fn a_backup_is_unproven_after_two_days_or_two_intervals() {
        let target = BackupStatus { proven_ms: Some(0), ..BackupStatus::default() };
        let is_unproven = |interval_hours, hours: i64| {
            unproven(&target, Duration::from_hours(interval_hours), hours * 3_600_000).is_some()
        };
        assert!(!is_unproven(1, 47) && is_unproven(1, 49) && !is_unproven(168, 300));
    }
}
