//! `GET /metrics`: the node's metrics for Prometheus. docs/reference/metrics.md explains each of them.
//!
//! Nothing is registered in advance. For each request, [`NodeCollector`] reads the node's counters, its status and its
//! list of databases, and writes them out, and [`ProcessCollector`] adds the usual `process_*` metrics. A client
//! without the token gets no series for the databases whose names it may not learn, unless `api.expose_metrics` is set.
//!
//! Names end in a base unit, and counters in `_total`. No label has an unbounded number of values.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::http::{StatusCode, header};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::node::Engine;
use crate::request::{Body, Content, USUAL_MEANING, requests};
use crate::viewer::Viewer;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::{
    BackupStatus, BlockStatus, DatabaseStatus, Latency, RaftRole, Role, Safety, SafetyArea,
    SafetyLevel, SafetyProblem, WitnessStatus,
};
use litefs_py_base::procfs::{Stat, boot_time_secs};

const OPENMETRICS: &str = "application/openmetrics-text";
const OPENMETRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const TEXT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Only this many databases, the first by name, get series of their own. Applications can create any number of
/// databases, so the label would be unbounded otherwise. The gauge `litefs_py_databases` still counts all of them.
const DATABASES_MAX: usize = 1000;

// Declares the route, its handler `metrics`, the kind of access that it needs (`Metrics`), and its answer.
requests! {
    /// Metrics for Prometheus, in OpenMetrics if the client accepts it
    GetMetrics = metrics: GET "/metrics", Metrics {} => MetricsText [200: USUAL_MEANING];
}

/// The answer with the metrics.
pub struct MetricsText;

impl Body for MetricsText {
    const CONTENT: Content = Content::Other("text/plain");
}

/// Answers in `OpenMetrics` if the client accepts it, as Prometheus does, else in the older text format.
async fn metrics(_: GetMetrics, context: Context) -> Outcome<Reply<MetricsText>> {
    let is_exposed = context.node.policy.expose_metrics.load(Ordering::Relaxed);
    let viewer = if is_exposed { Viewer::Privileged } else { context.viewer().await };
    let engine = Arc::clone(&context.node.engine);
    let Ok(Ok(text)) = tokio::task::spawn_blocking(move || encode(engine, viewer)).await else {
        return Err(Rejection::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the metrics could not be written",
        ));
    };
    Ok(if context.header(header::ACCEPT).contains(OPENMETRICS) {
        Reply::raw(([(header::CONTENT_TYPE, OPENMETRICS_TYPE)], text))
    } else {
        Reply::raw(([(header::CONTENT_TYPE, TEXT_TYPE)], to_text_format(&text)))
    })
}

/// Returns all metrics in the `OpenMetrics` format. This may wait for the disk, to check what `viewer` may see.
fn encode(engine: Arc<dyn Engine>, viewer: Viewer) -> Result<String, fmt::Error> {
    let mut ours = Registry::with_prefix("litefs_py");
    ours.register_collector(Box::new(NodeCollector { engine, viewer }));
    let mut standard = Registry::default();
    standard.register_collector(Box::new(ProcessCollector));
    let mut text = String::new();
    prometheus_client::encoding::text::encode_registry(&mut text, &ours)?;
    prometheus_client::encoding::text::encode_registry(&mut text, &standard)?;
    prometheus_client::encoding::text::encode_eof(&mut text)?;
    Ok(text)
}

/// Converts to the text format 0.0.4, which has `_total` in the names of counters, and no end mark.
fn to_text_format(text: &str) -> String {
    // Find the counters. In OpenMetrics, their `# HELP` and `# TYPE` lines have the name without `_total`.
    let mut counters = Vec::new();
    let mut lines = Vec::new();
    for line in text.lines().filter(|line| *line != "# EOF") {
        if let Some(name) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.strip_suffix(" counter"))
        {
            counters.push(name);
        }
    }
    // Add the suffix in those lines, and copy all others.
    for line in text.lines().filter(|line| *line != "# EOF") {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some(keyword), Some(name), Some(rest)) if counters.contains(&name) => {
                lines.push(format!("# {keyword} {name}_total {rest}"));
            }
            _ => lines.push(line.to_owned()),
        }
    }
    lines.push(String::new());
    lines.join("\n")
}

/// Writes the metrics `litefs_py_*`, as far as the viewer may see them.
struct NodeCollector {
    engine: Arc<dyn Engine>,
    /// Who is asking: an operator, who may see all databases, or a local user, who may see only some.
    viewer: Viewer,
}

impl Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Snapshot")
    }
}

impl Collector for NodeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let out = &mut encoder;
        counters(out, self.engine.as_ref())?;
        cluster(out, self.engine.as_ref())?;
        databases(out, self.engine.as_ref(), &self.viewer)
    }
}

/// Writes the node's counters since its start, and the figures of its disk and its certificates.
fn counters(out: &mut DescriptorEncoder, engine: &dyn Engine) -> fmt::Result {
    let metrics = engine.metrics();
    let outcomes = [
        ("committed", metrics.committed),
        ("refused", metrics.refused),
        // The application got an error, although the transaction may have been committed.
        ("indeterminate", metrics.indeterminate),
    ];
    family(
        out,
        "transactions",
        "Transactions of this node's applications, by outcome",
        MetricType::Counter,
        outcomes.map(|(outcome, number)| ([("outcome", outcome)], number)),
    )?;
    counter(
        out,
        "committed_bytes",
        "Bytes of the transactions committed",
        metrics.committed_bytes,
    )?;
    histogram(
        out,
        "commit_seconds",
        "Time from a commit point to its answer",
        &metrics.commit_latency,
    )?;
    counter(
        out,
        "applied_transactions",
        "Transactions of other nodes applied here",
        metrics.applied,
    )?;
    counter(
        out,
        "write_locks_granted",
        "Write locks this node's applications got",
        metrics.locks_granted,
    )?;
    counter(
        out,
        "write_locks_busy",
        "Requests for a write lock that were answered busy",
        metrics.locks_busy,
    )?;
    counter(
        out,
        "write_locks_doomed",
        "Write locks of applications that lost the cluster's lock",
        metrics.locks_doomed,
    )?;
    counter(out, "leader_changes", "Changes of the leader seen", metrics.leader_changes)?;
    counter(out, "checkpoints", "Checkpoints made", metrics.checkpoints)?;
    counter(out, "snapshots_sent", "Snapshots sent to other nodes", metrics.snapshots_sent)?;
    counter(out, "snapshots_received", "Snapshots received", metrics.snapshots_received)?;
    counter(
        out,
        "set_aside",
        "Databases set aside before their history was replaced",
        metrics.set_aside,
    )?;
    counter(
        out,
        "rotten_pages",
        "Corrupt pages that were found on the disk",
        metrics.corrupt_pages,
    )?;
    counter(
        out,
        "mended_pages",
        "Corrupt pages that were repaired from another node",
        metrics.repaired_pages,
    )?;
    gauge(out, "log_bytes", "Size of the replicated log", metrics.log_bytes)?;
    if let Some(disk) = metrics.machine.disk {
        gauge(out, "disk_bytes", "Size of the disk that holds the data directory", disk.bytes)?;
        gauge(out, "disk_free_bytes", "Free space that the node can use on that disk", disk.free)?;
    }
    let certificates = metrics.machine.certificates.iter();
    family(
        out,
        "certificate_expiry_timestamp_seconds",
        "When a certificate of the mesh expires, as a Unix time",
        MetricType::Gauge,
        certificates.map(|(what, seconds)| ([("certificate", *what)], *seconds)),
    )
}

/// Writes the metrics that come from the status.
fn cluster(out: &mut DescriptorEncoder, engine: &dyn Engine) -> fmt::Result {
    let status = engine.status();
    let primary = status.role == Role::Primary && status.quorum.ok;
    gauge(out, "primary", "1 when this node is the leader and has a quorum", u64::from(primary))?;
    gauge(out, "quorum", "1 when a quorum answers", u64::from(status.quorum.ok))?;
    if let Some(age) = status.quorum.age_ms {
        seconds(out, "quorum_age_seconds", "Time since a quorum last answered", age)?;
    }
    gauge(out, "serving", "1 when the databases are served", u64::from(status.serving))?;
    gauge(
        out,
        "ready",
        "1 when the node is ready for requests",
        u64::from(status.not_ready.is_empty()),
    )?;
    let roles = [
        ("leader", RaftRole::Leader),
        ("follower", RaftRole::Follower),
        ("candidate", RaftRole::Candidate),
        ("learner", RaftRole::Learner),
    ];
    family(
        out,
        "raft_role",
        "1 for this node's role in its Raft group, 0 for the others",
        MetricType::Gauge,
        roles.map(|(name, role)| ([("role", name)], u64::from(role == status.raft_role))),
    )?;
    gauge(out, "term", "The Raft term", status.term)?;
    gauge(out, "applied_index", "The last entry applied here", status.applied_index)?;
    gauge(out, "committed_index", "The last entry known as committed", status.committed_index)?;
    if let Some(lag) = status.lag_ms {
        seconds(out, "lag_seconds", "How stale this node's data may be", lag)?;
    }
    let help = "The age of the oldest write to a file that only this node has";
    seconds(out, "unpublished_age_seconds", help, status.unpublished_age_ms)?;
    blocks(out, &status.blocks)?;
    safety(out, &status.safety)?;
    let up = status.members.iter().filter(|member| member.reachable).count() as u64;
    gauge(out, "members", "Members of the cluster", status.members.len() as u64)?;
    gauge(out, "members_up", "Members that this node is connected to, and itself", up)?;
    let lags = status
        .members
        .iter()
        .filter_map(|member| Some(([("member", member.name.as_str())], member.lag?)));
    family(
        out,
        "member_lag_entries",
        "Log entries that a member is missing, according to the leader",
        MetricType::Gauge,
        lags,
    )?;
    let reachable = status
        .members
        .iter()
        .map(|member| ([("member", member.name.as_str())], u64::from(member.reachable)));
    family(
        out,
        "member_reachable",
        "1 when this node is connected to the member",
        MetricType::Gauge,
        reachable,
    )?;
    let unfit = status.members.iter().filter_map(|member| {
        Some(([("member", member.name.as_str())], u64::from(member.disk.as_ref()?.fault.is_some())))
    });
    let help = "1 when the member's disk is slow, fails or lacks room";
    family(out, "member_unfit", help, MetricType::Gauge, unfit)?;
    let help = "Settings that have to be equal on all nodes, and are not";
    gauge(out, "config_differences", help, status.config_differences.len() as u64)?;
    // A witness votes only while the cluster has exactly two voting nodes. Otherwise it has no metrics.
    witness(out, status.witness.as_ref().filter(|witness| witness.votes))?;
    backups(out, &status.backups)?;
    applications(out, &status.name, &status.applications)?;
    let behind =
        status.webhooks.iter().map(|hook| ([("target", hook.url.as_str())], hook.behind_ms / 1000));
    let help = "For how long a webhook has not acknowledged its next events";
    family(out, "webhook_behind_seconds", help, MetricType::Gauge, behind)?;
    let build = [([("version", status.version.as_str())], 1)];
    family(
        out,
        "build_info",
        "Always 1, with the program's version as a label",
        MetricType::Gauge,
        build,
    )
}

/// Writes the metrics of the witness, the third voter of a cluster of two, whose vote a node borrows to continue alone.
fn witness(out: &mut DescriptorEncoder, witness: Option<&WitnessStatus>) -> fmt::Result {
    let mut write_metric = |name, help, value: fn(&WitnessStatus) -> bool| {
        let series = witness
            .map(|witness| ([("witness", witness.address.as_str())], u64::from(value(witness))));
        family(out, name, help, MetricType::Gauge, series)
    };
    write_metric(
        "witness_usable",
        "1 when this node could borrow a vote that nobody holds",
        |witness| witness.problem.is_none(),
    )?;
    write_metric(
        "witness_one_copy",
        "1 while some data is on only one of the two nodes",
        |witness| witness.has_one_copy,
    )
}

/// Writes the metrics of each backup target, which is a bucket or a directory.
fn backups(out: &mut DescriptorEncoder, targets: &[BackupStatus]) -> fmt::Result {
    let mut write_metric = |name, help, value: fn(&BackupStatus) -> u64| {
        let series =
            targets.iter().map(|target| ([("target", target.url.as_str())], value(target)));
        family(out, name, help, MetricType::Gauge, series)
    };
    write_metric("backup_behind_seconds", "How long a backup target has been behind", |target| {
        target.behind_ms / 1000
    })?;
    write_metric(
        "backup_proven_timestamp_seconds",
        "When a test restore of all databases last passed, as a Unix time",
        |target| target.proven_ms.unwrap_or_default().unsigned_abs() / 1000,
    )?;
    write_metric(
        "backup_drill_failed",
        "1 if the last test restore found something wrong",
        |target| target.drill_failure.is_some().into(),
    )
}

/// Writes the metrics of each application. `node` is the name of this node.
fn applications(out: &mut DescriptorEncoder, node: &str, all: &[ApplicationStatus]) -> fmt::Result {
    let mut write_metric = |name, help, kind, value: &dyn Fn(&ApplicationStatus) -> u64| {
        family(
            out,
            name,
            help,
            kind,
            all.iter().map(|app| ([("application", app.name.as_str())], value(app))),
        )
    };
    let is_in =
        |state: ApplicationState| move |app: &ApplicationStatus| u64::from(app.state == state);
    let gauge = MetricType::Gauge;
    write_metric(
        "application_running",
        "1 if the application runs and is healthy",
        gauge,
        &is_in(ApplicationState::Running),
    )?;
    write_metric(
        "application_stopped",
        "1 if an operator has stopped the application",
        gauge,
        &is_in(ApplicationState::Stopped),
    )?;
    write_metric(
        "application_failed",
        "1 if the application has failed on every machine",
        gauge,
        &is_in(ApplicationState::Failed),
    )?;
    write_metric(
        "application_here",
        "1 if this is the application's active machine",
        gauge,
        &|app| u64::from(app.node.as_deref() == Some(node)),
    )?;
    write_metric(
        "application_standbys",
        "Machines that could take the application over",
        gauge,
        &|app| app.standbys.len() as u64,
    )?;
    write_metric(
        "application_grants",
        "How often a machine has become the application's active one",
        MetricType::Counter,
        &|app| app.grants,
    )
}

/// Writes the number of databases, and some series for each database whose name `viewer` may learn.
fn databases(out: &mut DescriptorEncoder, engine: &dyn Engine, viewer: &Viewer) -> fmt::Result {
    // A missing series says that the value is unknown.
    let Ok(mut all) = engine.databases() else { return Ok(()) };
    // The "tree" is the internal database that stores the ordinary files, and is not counted.
    gauge(
        out,
        "databases",
        "Databases here",
        all.iter().filter(|db| !db.name.is_tree()).count() as u64,
    )?;
    let mut may_learn = viewer.path_filter(engine);
    all.retain(|database| may_learn(database.name.as_str()));
    let mut write_metric = |name, help, number: fn(&DatabaseStatus) -> u64| {
        let listed = all.iter().take(DATABASES_MAX);
        let numbers = listed.map(|db| ([("database", db.name.as_str())], number(db)));
        family(out, name, help, MetricType::Gauge, numbers)
    };
    write_metric("database_txid", "The database's last transaction here", |db| db.position.txid.0)?;
    write_metric("database_bytes", "Size of the database", |db| {
        u64::from(db.pages) * u64::from(db.page_size)
    })?;
    write_metric("database_wal_bytes", "Size of the database's local WAL", |db| db.wal_bytes)?;
    write_metric(
        "database_lag_transactions",
        "Committed transactions that are not visible here yet",
        |db| db.behind,
    )?;
    write_metric("database_lock_waiting", "Nodes that wait for the write lock", |db| {
        u64::from(db.waiting)
    })
}

/// Writes the metrics of the process, under the names that all Prometheus clients use.
#[derive(Debug)]
struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let out = &mut encoder;
        let process = Process::read();
        if let Some(seconds) = process.cpu_seconds {
            let metric = ConstCounter::new(seconds);
            let help = "User and system CPU time";
            let kind = metric.metric_type();
            metric.encode(out.encode_descriptor("process_cpu_seconds", help, None, kind)?)?;
        }
        if let Some(start) = process.start_seconds {
            float(
                out,
                "process_start_time_seconds",
                "When the process started, as a Unix time",
                start,
            )?;
        }
        let gauges = [
            ("process_resident_memory_bytes", "Memory in use", process.resident_bytes),
            ("process_virtual_memory_bytes", "Address space in use", process.virtual_bytes),
            ("process_threads", "Threads", process.threads),
            ("process_open_fds", "Open files", process.open_files),
            ("process_max_fds", "Files that may be open", process.max_files),
        ];
        for (name, help, number) in gauges {
            if let Some(number) = number {
                gauge(out, name, help, number)?;
            }
        }
        Ok(())
    }
}

fn counter(out: &mut DescriptorEncoder, name: &str, help: &str, number: u64) -> fmt::Result {
    let metric = ConstCounter::new(number);
    metric.encode(out.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Writes the metrics of the blocks, which hold the content of large files.
fn blocks(out: &mut DescriptorEncoder, blocks: &BlockStatus) -> fmt::Result {
    gauge(out, "block_bytes", "The content of large files", blocks.bytes)?;
    gauge(
        out,
        "block_missing_bytes",
        "Content of large files that this node lacks",
        blocks.missing_bytes,
    )?;
    let help = "Content of large files that has fewer reachable copies than there are members";
    gauge(out, "block_under_replicated_bytes", help, blocks.under_replicated_bytes)?;
    let help = "Content of large files that neither a quorum nor the backup has";
    gauge(out, "block_lost_bytes", help, blocks.lost_bytes)
}

/// Writes whether the cluster would survive the loss of a machine, and counts its problems.
fn safety(out: &mut DescriptorEncoder, safety: &Safety) -> fmt::Result {
    let is_safe = safety.level == SafetyLevel::Safe;
    gauge(out, "safe", "1 when the cluster is known to be safe", u64::from(is_safe))?;
    // Problems with the same labels have to be one series, whose value is their number.
    let mut counts = BTreeMap::<_, u64>::new();
    for SafetyProblem { kind, subject, is_planned, .. } in &safety.problems {
        *counts.entry([kind.json_name(), subject.clone(), is_planned.to_string()]).or_default() +=
            1;
    }
    let problems = counts.iter().map(|([kind, subject, planned], count)| {
        ([("kind", &**kind), ("subject", &**subject), ("planned", &**planned)], *count)
    });
    family(
        out,
        "problems",
        "The problems that litefs-py status lists",
        MetricType::Gauge,
        problems,
    )?;
    let count = |area| safety.problems.iter().filter(|problem| problem.area == area).count() as u64;
    let areas = [
        ("quorum", SafetyArea::Quorum),
        ("files", SafetyArea::Files),
        ("applications", SafetyArea::Applications),
        ("backup", SafetyArea::Backup),
    ];
    family(
        out,
        "safety_problems",
        "Reasons why the cluster is not known to be safe",
        MetricType::Gauge,
        areas.map(|(name, area)| ([("area", name)], count(area))),
    )
}

// The functions below each write one metric, with its `# HELP` and `# TYPE` lines.

fn gauge(out: &mut DescriptorEncoder, name: &str, help: &str, number: u64) -> fmt::Result {
    let metric = ConstGauge::new(number);
    metric.encode(out.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Writes a gauge whose value is not a whole number.
fn float(out: &mut DescriptorEncoder, name: &str, help: &str, number: f64) -> fmt::Result {
    let metric = ConstGauge::new(number);
    metric.encode(out.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Writes a gauge in seconds, from a time in milliseconds.
fn seconds(out: &mut DescriptorEncoder, name: &str, help: &str, ms: u64) -> fmt::Result {
    float(out, name, help, to_float(ms) / 1000.0)
}

/// Writes a metric with one series for each set of labels. Without any series, the metric is left out.
fn family<'a, const LABELS: usize>(
    out: &mut DescriptorEncoder,
    name: &str,
    help: &str,
    kind: MetricType,
    numbers: impl IntoIterator<Item = ([(&'a str, &'a str); LABELS], u64)>,
) -> fmt::Result {
    let mut numbers = numbers.into_iter().peekable();
    if numbers.peek().is_none() {
        return Ok(());
    }
    let mut encoder = out.encode_descriptor(name, help, None, kind)?;
    for (labels, number) in numbers {
        let series = encoder.encode_family(&labels)?;
        match kind {
            MetricType::Counter => ConstCounter::new(number).encode(series)?,
            _ => ConstGauge::new(number).encode(series)?,
        }
    }
    Ok(())
}

fn histogram(
    out: &mut DescriptorEncoder,
    name: &str,
    help: &str,
    latency: &Latency,
) -> fmt::Result {
    // The encoder adds up the buckets itself, and wants a last one without a bound.
    let within: u64 = latency.buckets.iter().map(|(_, number)| number).sum();
    let mut buckets = latency.buckets.clone();
    buckets.push((f64::INFINITY, latency.count.saturating_sub(within)));
    let mut encoder = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
    encoder.encode_histogram::<NoLabelSet>(latency.sum_seconds, latency.count, &buckets, None)
}

/// The resource usage of this process, from `/proc` (proc(5)). A field is `None` if it cannot be read.
#[derive(Debug, Default)]
pub(super) struct Process {
    pub cpu_seconds: Option<f64>,
    /// The start time in seconds since 1970.
    pub start_seconds: Option<f64>,
    pub resident_bytes: Option<u64>,
    pub virtual_bytes: Option<u64>,
    pub threads: Option<u64>,
    pub open_files: Option<u64>,
    pub max_files: Option<u64>,
}

impl Process {
    pub fn read() -> Self {
        let stat = Stat::read("self");
        let stat = stat.as_deref();
        let ticks = rustix::param::clock_ticks_per_second();
        let seconds = |count: u64| to_float(count) / to_float(ticks);
        let resources = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        Self {
            cpu_seconds: stat.map(|stat| seconds(stat.utime + stat.stime)),
            start_seconds: stat
                .zip(boot_time_secs().ok())
                .map(|(stat, booted)| to_float(booted) + seconds(stat.starttime)),
            resident_bytes: stat.map(|stat| stat.rss * rustix::param::page_size() as u64),
            virtual_bytes: stat.map(|stat| stat.vsize),
            threads: stat.map(|stat| stat.num_threads.cast_unsigned()),
            open_files: fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64),
            max_files: resources.current,
        }
    }
}

/// Converts a count to a metric's value. Metrics are floats, which are exact up to 2^53.
#[allow(clippy::cast_precision_loss)]
pub(super) fn to_float(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn the_metrics_of_this_process_are_plausible() {
        let process = Process::read();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - process.start_seconds.unwrap();
        assert!((-2.0..86_400.0).contains(&age), "{age}");
        assert!(process.cpu_seconds.unwrap() < 100_000.0);
        assert!(process.resident_bytes.unwrap() > 1 << 20);
        assert!(process.virtual_bytes.unwrap() >= process.resident_bytes.unwrap());
        assert!(process.threads.unwrap() >= 1 && process.open_files.unwrap() >= 3);
        assert!(process.max_files.is_none_or(|most| most >= process.open_files.unwrap()));
    }
}
