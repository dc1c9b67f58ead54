//! Watches a new release of an application start, and describes the application's state for the user.
//!
//! On each machine, a *guard* supervises the application, and reports its *findings* in the cluster's status. The
//! application's processes on one machine are an *instance*. The commands that add, update or roll back an application
//! poll the status in three stages:
//!
//! 1. [`await_start`] waits for the first passed health check. Until then, the cluster can still *take the release
//!    back*, which means returning to the earlier one and its data.
//! 2. [`await_steadiness`] waits until the instance is *steady*, which means fully working for [`STEADY_TIME`].
//! 3. [`await_standbys`] waits until the other machines are *standbys*, ready to take over, and says what keeps them
//!    from it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, block_on, warnings};
use crate::definition::{Adoption, SERVICE};
use crate::error::Error;
use crate::local_copy::UndoCopy;
use crate::operation::{Operation, StartOutcome};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::Status;
use litefs_py_base::releases::OperationPhase;
use litefs_py_guard::{STEADY_TIME, list};

/// How long a command waits for the other machines' guards, and then for their images. Pulls go on after that.
const GUARD_TIMEOUT: Duration = Duration::from_secs(8);
const IMAGE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a command waits for the instances of the other machines to start.
const INSTANCES_TIMEOUT: Duration = Duration::from_mins(3);

/// A new release has failed if no machine has been able to start it for this long, and one says why.
const OBSTACLE_TIME: Duration = Duration::from_secs(10);

/// An instance that is ready for clients has failed if it does not become steady within this time. That is long enough
/// for the first result of a Docker container's own health check.
const STEADINESS_TIMEOUT: Duration = Duration::from_secs(90);
/// It has failed sooner if it is not steady this long after its guard first reported a problem.
const PROBLEM_TIME: Duration = Duration::from_secs(30);

/// Decides from successive statuses of an application whether its instance becomes steady once it is ready.
#[derive(Default)]
pub struct SteadinessCheck {
    /// The instance's epoch, which changes when the cluster starts the application anew, and the time when it was first
    /// ready.
    ready: Option<(Option<u64>, Instant)>,
    /// When the guard first reported a problem.
    problem_since: Option<Instant>,
}

impl SteadinessCheck {
    pub fn was_ready(&self) -> bool {
        self.ready.is_some()
    }

    /// Takes the next status. Returns `None` while the outcome is open, `Some(Ok(()))` once the instance is steady, and
    /// `Some(Err(reason))` once it has failed.
    pub fn judge(&mut self, application: &ApplicationStatus) -> Option<Result<(), String>> {
        let is_running = application.state == ApplicationState::Running;
        if self.ready.is_none() && is_running {
            self.ready = Some((application.epoch, Instant::now()));
        }
        let (epoch, since) = self.ready?;
        // The instance was ready. It has failed if it has stopped since, or was started anew.
        if !is_running || application.epoch != epoch {
            return Some(Err(describe_problem(application)
                .unwrap_or_else(|| "it ended soon after its start".to_owned())));
        }
        let Some(findings) = application.active_findings() else {
            // Later guards report findings within `STEADY_TIME`. So this is one of version 0.3, and running that long
            // has to do.
            return (since.elapsed() > STEADY_TIME).then_some(Ok(()));
        };
        // The guard names the epoch of the instance that it has found steady.
        if findings.steady_epoch == epoch {
            return Some(Ok(()));
        }
        if self.problem_since.is_none() && findings.trouble.is_some() {
            self.problem_since = Some(Instant::now());
        }
        let has_failed = since.elapsed() > STEADINESS_TIMEOUT
            || self.problem_since.is_some_and(|at| at.elapsed() > PROBLEM_TIME);
        if !has_failed {
            return None;
        }
        let why = findings.trouble.clone();
        Some(Err(why.unwrap_or_else(|| "its health check does not pass".to_owned())))
    }
}

/// What keeps all machines from starting the application. Returns `None` if one has a guard, or is still fetching images.
fn obstacle(status: &Status, name: &str) -> Option<String> {
    let may_start_soon = |one: &ApplicationStatus| {
        one.name == name
            && (!one.guards.is_empty()
                || one.machines.values().any(|findings| findings.is_fetching))
    };
    let warning = warnings(status, Some(name)).next()?;
    if status.applications.iter().any(may_start_soon) { None } else { Some(warning.clone()) }
}

/// Waits until the new release has passed its first check, or the operation has ended otherwise. For a newly added
/// application, `original` describes how it ran outside the cluster, and the new instance has to match that.
pub fn await_start(
    cluster: &Cluster<'_>,
    operation: &Operation<'_>,
    original: Option<&Adoption>,
) -> Result<StartOutcome, Error> {
    let mut blocked_since = None;
    // The callback is polled, and returns the reason if the release has to count as failed.
    operation.await_start(&mut |phase| {
        if let Some(adoption) = original
            && phase == OperationPhase::Verifying
        {
            // The health check has passed. Any difference from the original, such as a missing file, is a failure.
            return block_on(adoption.first_change());
        }
        let Some(obstacle) = obstacle(&cluster.status()?, cluster.app_name) else {
            blocked_since = None;
            return Ok(None);
        };
        let since = blocked_since.get_or_insert_with(Instant::now);
        Ok((since.elapsed() > OBSTACLE_TIME).then_some(obstacle))
    })
}

/// Watches a release that has passed its first check. Returns `None` once it is steady, and otherwise the reason.
pub fn await_steadiness(cluster: &Cluster<'_>) -> Result<Option<String>, Error> {
    watch(cluster, |_| false)
}

/// Like [`await_steadiness`], but it is enough that the application runs, and has had no trouble so far.
pub fn await_running(cluster: &Cluster<'_>) -> Result<Option<String>, Error> {
    watch(cluster, |one| {
        one.state == ApplicationState::Running
            && one.active_findings().is_none_or(|it| it.trouble.is_none())
    })
}

/// Polls the status until the application is steady or `is_enough` holds. Returns the reason if it fails instead.
fn watch(
    cluster: &Cluster<'_>,
    is_enough: fn(&ApplicationStatus) -> bool,
) -> Result<Option<String>, Error> {
    let mut check = SteadinessCheck::default();
    let mut verdict = None;
    cluster.wait("the first seconds to pass", STEADINESS_TIMEOUT * 2, |_, application| {
        let Some(application) = application else { return false };
        verdict = match &application.failure {
            _ if is_enough(application) => Some(Ok(())),
            // `failure` may be left from an earlier start, so it counts only while the application is not running.
            Some(why) if application.state != ApplicationState::Running => Some(Err(why.clone())),
            _ => check.judge(application),
        };
        verdict.is_some()
    })?;
    Ok(match verdict {
        Some(Ok(())) => None,
        Some(Err(why)) => Some(why),
        None => Some("it does not become steady".to_owned()),
    })
}

/// What the operator can do about a release that stays although it does not work.
pub fn choices(cluster: &Cluster<'_>, release: u64) -> String {
    let name = cluster.app_name;
    let with_data = format!(
        "litefs-py app rollback {name} goes back with the data from before, and discards what was written since"
    );
    let lines = [
        Some(format!(
            "clients may have written to it, so nothing was taken back; litefs-py app logs {name} may say more"
        )),
        Some(format!("litefs-py app update {name} installs a correction")),
        Some(format!("litefs-py app rollback {name} --keep-data goes back, and keeps the data")),
        (cluster.has_backup() || cluster.installation().undo_copy(release).exists())
            .then_some(with_data),
    ];
    lines.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// Watches a release that has passed its first check, and waits for its standbys. If it fails now, clients may have
/// written to it, so nothing is taken back, and the operator chooses. Otherwise the local copy of the earlier data is
/// removed.
pub fn confirm_release(cluster: &Cluster<'_>, release: u64) -> Result<Placement, Error> {
    let name = cluster.app_name;
    if let Some(why) = await_steadiness(cluster)? {
        let why = format!(
            "{name} has failed after its first check: {why}\n{}",
            choices(cluster, release)
        );
        return Err(Error::ReleaseFailed(why));
    }
    UndoCopy::remove(&cluster.installation().undo_directory());
    await_standbys(cluster)
}

/// The failure of a new application that stays added.
pub fn not_running(name: &str, why: &str) -> Error {
    let advice = format!(
        "see litefs-py app logs {name}, and correct it with litefs-py app update {name}, or undo the addition with litefs-py app remove {name}"
    );
    Error::Unavailable(format!("{name} is not running: {why}; {advice}"))
}

/// The members on whose machines the application neither runs nor could run.
fn unprepared_members<'a>(
    status: &'a Status,
    application: Option<&ApplicationStatus>,
) -> Vec<&'a String> {
    let runs_or_stands_by = |member: &String| {
        application.is_some_and(|one| {
            one.all_instances().contains_key(member) || one.standbys.contains(member)
        })
    };
    status
        .members
        .iter()
        .map(|member| &member.name)
        .filter(|name| !runs_or_stands_by(name))
        .collect()
}

/// Where an application runs, and could run.
#[derive(Debug, Default)]
pub struct Placement {
    /// The lines for the user.
    pub text: String,
    pub has_standby: bool,
}

/// Waits for the standbys of an application that is running, and describes the result. None of the timeouts is an
/// error.
pub fn await_standbys(cluster: &Cluster<'_>) -> Result<Placement, Error> {
    let name = cluster.app_name;
    let is_complete = |status: &Status, one: Option<&ApplicationStatus>| {
        // A warning can stay for a moment after its cause is gone, so this waits for the warnings to clear too.
        unprepared_members(status, one).is_empty() && warnings(status, Some(name)).next().is_none()
    };
    cluster.wait("the standbys", GUARD_TIMEOUT, is_complete)?;
    // Wait while a machine is fetching images, and then for its guard once more. If none is fetching, this ends at
    // once.
    let mut last_seen_fetching = None;
    cluster.wait("the standbys' images", IMAGE_TIMEOUT, |status, one| {
        let is_fetching =
            one.is_some_and(|one| one.machines.values().any(|findings| findings.is_fetching));
        if is_fetching {
            last_seen_fetching = Some(Instant::now());
        }
        is_complete(status, one)
            || last_seen_fetching.is_none_or(|seen: Instant| seen.elapsed() > GUARD_TIMEOUT)
    })?;
    // This wait concerns only an application that runs on every machine. Only such a one has `instances`.
    let status = cluster.wait("the other instances", INSTANCES_TIMEOUT, |_, one| {
        !one.is_some_and(ApplicationStatus::has_changing_instance)
    })?;
    // Describe where the application runs, and why any other machine is no standby.
    let Some(application) = status.applications.iter().find(|one| one.name == name) else {
        return Ok(Placement::default());
    };
    let place = application.node.as_deref().unwrap_or("no machine");
    let standbys = match &application.standbys[..] {
        [] => "no standby yet".to_owned(),
        names => format!("standbys on {}", list(names)),
    };
    let mut lines = vec![match application.instances {
        Some(_) => describe_placement(application),
        None => format!("{name} is {} on {place}, with {standbys}", application.state.as_str()),
    }];
    lines.extend(warnings(&status, Some(name)).cloned());
    lines.extend(notes(application));
    // `machines` has the members whose guards report. Those have explained themselves in the warnings above. The other
    // members, and drained ones, get advice here.
    for member in unprepared_members(&status, Some(application))
        .into_iter()
        .filter(|it| !application.machines.contains_key(*it) || status.drained.contains(it))
    {
        let advice = if !status.members.iter().any(|one| one.name == *member && one.reachable) {
            "it cannot be reached, and gets the definition when it is back".to_owned()
        } else if status.drained.contains(member) {
            format!("it is drained, until litefs-py app undrain {member}")
        } else if cluster.dev.is_some() {
            format!("litefs-py app logs {name} may say why")
        } else {
            format!("to make it one, run there: systemctl enable --now {SERVICE}")
        };
        lines.push(format!("{name}: {member} is no standby; {advice}"));
    }
    Ok(Placement { text: lines.join("\n") + "\n", has_standby: !application.standbys.is_empty() })
}

/// Says what an application is doing, and on which machines.
pub fn describe_placement(application: &ApplicationStatus) -> String {
    let ApplicationStatus { name, state, node, instances, .. } = application;
    let instances = if *state == ApplicationState::Stopped { None } else { instances.as_ref() };
    let Some(instances) = instances else {
        let place = node.as_ref().map_or_default(|node| format!(" on {node}"));
        return format!("{name} is {}{place}", state.as_str());
    };
    // Group the machines by what they do, as in "running on n1 and n2 and starting on n3".
    let mut by_words: BTreeMap<String, Vec<&String>> = BTreeMap::new();
    for (node, instance) in instances {
        let release = if instance.is_outdated { " another release" } else { "" };
        by_words.entry(format!("{}{release}", instance.state.as_str())).or_default().push(node);
    }
    let parts: Vec<_> =
        by_words.iter().map(|(words, nodes)| format!("{words} on {}", list(nodes))).collect();
    let parts = if parts.is_empty() { state.as_str().to_owned() } else { parts.join(" and ") };
    let active = node.as_ref().map_or_default(|node| format!("; {node} is its active machine"));
    format!("{name} is {parts}{active}")
}

/// The notes of an application's guards, as lines for the user.
pub fn notes(application: &ApplicationStatus) -> impl Iterator<Item = String> {
    application.machines.iter().flat_map(move |(node, findings)| {
        findings.notes.iter().map(move |note| format!("{}: on {node}, {note}", application.name))
    })
}

/// Says what is wrong with an application and what to do about it, or returns `None` if nothing is.
pub fn describe_problem(application: &ApplicationStatus) -> Option<String> {
    let ApplicationStatus { name, state, guards, standbys, failure, .. } = application;
    Some(match (state, failure) {
        _ if application.is_halted => application.advice_on_halt(),
        (ApplicationState::Failed, Some(why)) => {
            format!(
                "it failed on every machine, last {why}; the cluster keeps trying, and litefs-py app start {name} tries at once"
            )
        }
        (ApplicationState::Waiting, _) if guards.is_empty() => {
            "no guard is running; start litefs-py-apps.service or litefs-py run on a machine"
                .to_owned()
        }
        (ApplicationState::Waiting, _) if standbys.is_empty() => {
            format!(
                "each machine with a guard is unfit, or has an older version than the last one that ran; upgrade one, or run litefs-py app start {name} --reset-version"
            )
        }
        (_, Some(why)) => format!("it last failed {why}"),
        _ => return None,
    })
}
