//! Follows the start of a revision, until it has proven to work or has failed, and then waits for its standbys.

use std::time::{Duration, Instant};

use super::cluster::{Cluster, INSTALL_TIMEOUT, warnings};
use crate::output::print;
use crate::{Exit, Failure, views};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::approvals::Approval;
use litefs_py_base::engine::Status;
use litefs_py_guard::definition::SERVICE;
use litefs_py_guard::{STEADY_TIME, Settings, list};

/// How long a command waits for the other machines' guards, and then for their images. Pulls go on after that.
const GUARD_TIMEOUT: Duration = Duration::from_secs(8);
const IMAGE_TIMEOUT: Duration = Duration::from_mins(1);

/// A new application has failed if its own machine has had an obstacle for this long.
const OBSTACLE_TIME: Duration = Duration::from_secs(10);

/// An instance that is ready has failed if it does not become steady within this time. That covers the first verdict of a
/// container's own health check, unless that keeps finding trouble.
const PROOF_TIMEOUT: Duration = Duration::from_secs(90);
const TROUBLE_TIME: Duration = Duration::from_secs(30);

/// Why an instance has not proven to work.
pub struct StartFailure {
    pub why: String,
    /// Clients may have been served meanwhile.
    pub was_ready: bool,
}

/// Judges an instance by the statuses of its application, from the moment at which it is ready.
#[derive(Default)]
pub struct Proof {
    /// Its epoch when it was first ready, and when that was.
    ready: Option<(Option<u64>, Instant)>,
    troubled_since: Option<Instant>,
}

impl Proof {
    pub fn was_ready(&self) -> bool {
        self.ready.is_some()
    }

    /// Returns `None` while that is open.
    pub fn judge(&mut self, application: &ApplicationStatus) -> Option<Result<(), String>> {
        let is_running = application.state == ApplicationState::Running;
        if self.ready.is_none() && is_running {
            self.ready = Some((application.epoch, Instant::now()));
        }
        let (epoch, since) = self.ready?;
        if !is_running || application.epoch != epoch {
            return Some(Err(views::trouble(application)
                .unwrap_or_else(|| "it ended soon after its start".to_owned())));
        }
        let Some(findings) = application.active_findings() else {
            // A guard of version 0.3 says nothing, and a later one has said something by now.
            return (since.elapsed() > STEADY_TIME).then_some(Ok(()));
        };
        if findings.steady_epoch == epoch {
            return Some(Ok(()));
        }
        self.troubled_since =
            self.troubled_since.or(findings.trouble.as_ref().map(|_| Instant::now()));
        let has_failed = since.elapsed() > PROOF_TIMEOUT
            || self.troubled_since.is_some_and(|at| at.elapsed() > TROUBLE_TIME);
        has_failed.then(|| {
            Err(findings
                .trouble
                .clone()
                .unwrap_or_else(|| "its health check does not pass".to_owned()))
        })
    }
}

fn is_untroubled(application: &ApplicationStatus) -> bool {
    application.state == ApplicationState::Running
        && application.active_findings().is_none_or(|findings| findings.trouble.is_none())
}

/// Waits until this revision is ready, or with `is_proven` until it is steady.
pub fn await_start(
    cluster: &Cluster<'_>,
    settings: &Settings,
    approval: &Approval,
    is_proven: bool,
) -> Result<Result<(), StartFailure>, Failure> {
    let version = approval.revision.to_string();
    let activation =
        Duration::from_secs(settings.mode.observation().map_or(0, |it| it.activation_seconds));
    let mut proof = Proof::default();
    let mut hindered_since = None;
    let mut verdict = None;
    let timeout = settings.start_timeout + activation + INSTALL_TIMEOUT + PROOF_TIMEOUT;
    let status = cluster.wait("the start", timeout, |status, application| {
        verdict = match application {
            Some(one) if one.version.as_ref() != Some(&version) => None,
            Some(one) if !is_proven && is_untroubled(one) => Some(Ok(())),
            Some(one) if one.failure.is_some() && one.state != ApplicationState::Running => {
                views::trouble(one).map(Err)
            }
            Some(one) => proof.judge(one),
            None => {
                let obstacle = warnings(status, Some(cluster.name)).next();
                hindered_since = obstacle.and(hindered_since.or(Some(Instant::now())));
                obstacle
                    .filter(|_| hindered_since.is_some_and(|at| at.elapsed() > OBSTACLE_TIME))
                    .cloned()
                    .map(Err)
            }
        };
        verdict.is_some()
    })?;
    let verdict = verdict.unwrap_or_else(|| {
        let application = status.applications.iter().find(|one| one.name == cluster.name);
        let why = warnings(&status, Some(cluster.name))
            .next()
            .cloned()
            .or(application.and_then(views::trouble));
        Err(why.unwrap_or_else(|| {
            format!("it has not started; {} may say why", cluster.service_log())
        }))
    });
    Ok(verdict.map_err(|why| StartFailure { why, was_ready: proof.was_ready() }))
}

/// The failure of an application that keeps its new definition.
pub fn not_running(name: &str, why: &str) -> Failure {
    let advice =
        format!("see litefs-py app logs {name}, and correct it with litefs-py app update {name}");
    Failure::new(Exit::Unavailable, format!("{name} is not running: {why}; {advice}"))
}

/// The members on whose machines the application neither runs nor could run.
fn lacking<'a>(status: &'a Status, application: Option<&ApplicationStatus>) -> Vec<&'a String> {
    let has = |member: &String| {
        application
            .is_some_and(|one| one.node.as_ref() == Some(member) || one.standbys.contains(member))
    };
    status.members.iter().map(|it| &it.name).filter(|it| !has(it)).collect()
}

/// Waits for the standbys of an application that is running, and prints where it is. Returns whether it has any.
pub fn report_standbys(cluster: &Cluster<'_>) -> Result<bool, Failure> {
    let name = cluster.name;
    let is_complete = |status: &Status, one: Option<&ApplicationStatus>| {
        // The report of an obstacle can outlast it by a moment.
        lacking(status, one).is_empty() && warnings(status, Some(name)).next().is_none()
    };
    cluster.wait("the standbys", GUARD_TIMEOUT, is_complete)?;
    let mut fetched_at = None;
    let status = cluster.wait("the standbys' images", IMAGE_TIMEOUT, |status, one| {
        let is_fetching =
            one.is_some_and(|one| one.machines.values().any(|findings| findings.is_fetching));
        fetched_at = is_fetching.then(Instant::now).or(fetched_at);
        is_complete(status, one) || fetched_at.is_none_or(|at| at.elapsed() > GUARD_TIMEOUT)
    })?;
    let Some(application) = status.applications.iter().find(|one| one.name == name) else {
        return Ok(false);
    };
    let place = application.node.as_deref().unwrap_or("no machine");
    let standbys = match &application.standbys[..] {
        [] => "no standby yet".to_owned(),
        names => format!("standbys on {}", list(names)),
    };
    let mut lines =
        vec![format!("{name} is {} on {place}, with {standbys}", application.state.word())];
    lines.extend(warnings(&status, Some(name)).cloned());
    lines.extend(views::notes(application));
    // A guard that is running has said itself what is in its way.
    for member in lacking(&status, Some(application))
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
    print(&(lines.join("\n") + "\n"))?;
    Ok(!application.standbys.is_empty())
}
