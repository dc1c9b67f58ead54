//! After an application has started, waits until the other machines are *standbys*, ready to take it over, and tells the
//! user what keeps any of them from it.
//!
//! A machine becomes a standby once it has fetched the application's images, and runs a *guard*, the process that would
//! supervise the application there.

use std::time::{Duration, Instant};

use super::{describe_notes, describe_placement};
use crate::context::{AppContext, warnings};
use crate::definition::SERVICE;
use crate::error::Error;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::engine::Status;
use litefs_py_guard::list;

/// How long a command waits for the other machines' guards, and then for their images. Pulls go on after that.
const GUARD_TIMEOUT: Duration = Duration::from_secs(8);
const IMAGE_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a command waits for an application that runs on every machine to start on the others.
const INSTANCES_TIMEOUT: Duration = Duration::from_mins(3);

/// Where an application runs, and could run.
#[derive(Debug, Default)]
pub struct Placement {
    /// The lines for the user.
    pub text: String,
    pub has_standby: bool,
}

/// Waits for the standbys of an application that is running, and describes the result. None of the timeouts is an
/// error.
pub fn await_standbys(context: &AppContext<'_>) -> Result<Placement, Error> {
    let status = poll_until_prepared(context)?;
    let Some(application) = status.applications.iter().find(|it| it.name == context.app_name)
    else {
        return Ok(Placement::default());
    };
    let text = describe_standbys(context, &status, application);
    Ok(Placement { text, has_standby: !application.standbys.is_empty() })
}

/// Gives the other machines time to get ready, and returns the last status.
fn poll_until_prepared(context: &AppContext<'_>) -> Result<Status, Error> {
    let name = context.app_name;
    let is_complete = |status: &Status, application: Option<&ApplicationStatus>| {
        // A warning can stay for a moment after its cause is gone, so this waits for the warnings to clear too.
        unprepared_members(status, application).is_empty()
            && warnings(status, Some(name)).next().is_none()
    };
    context.wait("the standbys", GUARD_TIMEOUT, is_complete)?;

    // A machine that fetches images gets more time, and then `GUARD_TIMEOUT` once more to start its guard.
    let mut last_seen_fetching = None;
    context.wait("the standbys' images", IMAGE_TIMEOUT, |status, application| {
        let is_fetching = application.is_some_and(|application| {
            application.machines.values().any(|findings| findings.is_fetching)
        });
        if is_fetching {
            last_seen_fetching = Some(Instant::now());
        }
        let expects_guard =
            last_seen_fetching.is_some_and(|seen: Instant| seen.elapsed() <= GUARD_TIMEOUT);
        is_complete(status, application) || !expects_guard
    })?;

    // This ends at once unless the application runs on every machine.
    context.wait("the other instances", INSTANCES_TIMEOUT, |_, application| {
        !application.is_some_and(ApplicationStatus::has_changing_instance)
    })
}

/// Says where the application runs, and why any other machine is no standby.
fn describe_standbys(
    context: &AppContext<'_>,
    status: &Status,
    application: &ApplicationStatus,
) -> String {
    let name = context.app_name;
    let place = application.node.as_deref().unwrap_or("no machine");
    let standbys = match &application.standbys[..] {
        [] => "no standby yet".to_owned(),
        names => format!("standbys on {}", list(names)),
    };
    // Only an application that runs on every machine has `instances`.
    let mut lines = vec![match application.instances {
        Some(_) => describe_placement(application),
        None => format!("{name} is {} on {place}, with {standbys}", application.state.as_str()),
    }];
    lines.extend(warnings(status, Some(name)).cloned());
    lines.extend(describe_notes(application));
    for member in unprepared_members(status, Some(application)) {
        // A member whose guard reports has given its own reason in the warnings.
        let has_reported = application.machines.contains_key(member);
        if !has_reported || status.drained.contains(member) {
            let advice = advice_for_member(context, status, member);
            lines.push(format!("{name}: {member} is no standby; {advice}"));
        }
    }
    lines.join("\n") + "\n"
}

/// Says why a member is no standby, or how to make it one.
fn advice_for_member(context: &AppContext<'_>, status: &Status, member: &str) -> String {
    if !status.members.iter().any(|it| it.name == member && it.reachable) {
        "it cannot be reached, and gets the definition when it is back".to_owned()
    } else if status.drained.iter().any(|it| it == member) {
        format!("it is drained, until litefs-py app undrain {member}")
    } else if context.dev.is_some() {
        // The nodes of a development cluster share this machine, and have no systemd service.
        format!("litefs-py app logs {} may say why", context.app_name)
    } else {
        format!("to make it one, run there: systemctl enable --now {SERVICE}")
    }
}

/// The members on whose machines the application neither runs nor could run.
fn unprepared_members<'a>(
    status: &'a Status,
    application: Option<&ApplicationStatus>,
) -> Vec<&'a String> {
    let runs_or_stands_by = |member: &String| {
        application.is_some_and(|application| {
            application.all_instances().contains_key(member)
                || application.standbys.contains(member)
        })
    };
    status
        .members
        .iter()
        .map(|member| &member.name)
        .filter(|name| !runs_or_stands_by(name))
        .collect()
}
