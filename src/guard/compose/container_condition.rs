//! Finds out whether one container of a Compose project works, for the project's health check.
//!
//! A [`Project`] is a Compose project that runs on this machine. [`Project::container_condition`] gives one of its
//! containers a [`Condition`]: `Up`, `Unknown` (no result yet), `Degraded` (it serves clients, but has a fault), `Down`
//! (it serves none) or `Stopped` (on purpose).
//!
//! A project is *observed* if `litefs-py app add` has taken it over while it ran. [`Observed`] then has the `ports` on
//! which each service listened at that time, and the services that were `unhealthy` already. The cases are, in order:
//!
//! 1. The user has stopped or paused a container of an observed project: `Stopped`.
//! 2. The container does not run, or a port to which clients are forwarded is closed: `Down`.
//! 3. The project is observed ([`observed_condition`]). The container is `Down` if it had ports and listens on no port
//!    at all, and `Degraded` if it only lacks some. With all its ports ([`serving_condition`]), it is `Degraded` if
//!    Docker's health check fails, or if Docker has just restarted it.
//! 4. The project is not observed ([`unobserved_condition`]). The container is `Down` if Docker's health check fails,
//!    or if it has not finished starting.
//!
//! The [`ConditionQuery`] changes cases 3 and 4. With `has_custom_probe`, the user has given a health check, which
//! decides elsewhere whether the project is down, so these cases never say `Down`. Its `stage` says how far the
//! project's start has come, and so what a container still has to show:
//!
//! | Stage | An accepting port (`awaits_readiness`) | A result of Docker's check (`awaits_container_checks`) |
//! |---|---|---|
//! | `Starting`, `Returning` (after a stop) | yes | no |
//! | `Trial` (the first start of a new release) | yes | yes |
//! | `Proving` (just ready) | no | yes |
//! | `Running` | no | no |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;

use super::containers::Container;
use super::project::Project;
use crate::clock::since_boot;
use crate::health::{Condition, ConditionQuery, STEADY_TIME, first_accepting};
use crate::observation::{Observed, Port};
use litefs_py_base::clock::unix_ms;
use litefs_py_base::procfs::Stat;

/// Nobody waits for the first result of a container's own health check if that runs less often than this.
const CHECK_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// How far back Docker's events are searched for a stop. A stopped container is noticed at the next health check.
const STOP_AGE_MAX_MS: u64 = 300_000;

/// The listening ports of each service, by its name.
pub(super) type PortsByService = BTreeMap<String, BTreeSet<Port>>;

impl Project {
    /// Whether one container works. `listening` has the ports that are open inside the containers now. `observed` is
    /// `None` unless the project is observed.
    pub(super) async fn container_condition(
        &self,
        container: &Container,
        listening: &PortsByService,
        observed: Option<&Observed>,
        query: ConditionQuery,
    ) -> Condition {
        let service = container.service();
        // After `app add`, the user's own `docker stop` and `docker pause` have to keep working, and are no failures.
        if observed.is_some()
            && (container.state.status == "paused" || self.was_stopped(container).await)
        {
            return Condition::Stopped(format!("somebody has stopped {service}"));
        }
        if !container.is_running() {
            return Condition::Down(describe_exit(container));
        }
        if let Some(port) = self.closed_client_port(service, listening) {
            return Condition::Down(format!("{service} does not listen on port {port}"));
        }
        match observed {
            Some(observed) => {
                let no_ports = BTreeSet::new();
                let ports = listening.get(service).unwrap_or(&no_ports);
                observed_condition(container, ports, observed, query).await
            }
            None => unobserved_condition(container, query).await,
        }
    }

    /// Whether a container has exited because somebody has stopped it, as a backup script does. Docker restarts a
    /// crashed container that has the restart policy "always". So if such a container stays exited, it was stopped. For
    /// any other container, this searches Docker's events for a stop.
    async fn was_stopped(&self, container: &Container) -> bool {
        let filters = json!({"container": [container.id], "event": ["stop"]});
        let now_ms = unix_ms();
        container.state.status == "exited"
            && (container.restarts_always()
                || self
                    .docker
                    .has_event(&filters, now_ms.saturating_sub(STOP_AGE_MAX_MS), Some(now_ms))
                    .await)
    }

    /// Returns a port of this service to which clients are forwarded, but on which it is not `listening`. Docker's
    /// proxy would accept a connection to that port all the same, so the client would not be sent to another machine.
    /// `client_ports` lists the forwarded ports only for a project that runs on every machine.
    fn closed_client_port(&self, service: &str, listening: &PortsByService) -> Option<u16> {
        let is_open = |number: &u16| {
            listening.get(service).into_iter().flatten().any(|port| port.number == *number)
        };
        self.client_ports.get(service)?.iter().copied().find(|number| !is_open(number))
    }
}

/// The condition of a running container of an observed project, which is `listening` on these ports. Its ports decide
/// whether clients are served, so they come first.
async fn observed_condition(
    container: &Container,
    listening: &BTreeSet<Port>,
    observed: &Observed,
    query: ConditionQuery,
) -> Condition {
    let service = container.service();
    let by_ports = match observed.ports.get(service) {
        Some(expected) => Condition::from_ports(service, expected, listening, query),
        // The service was not running at the observation, so only its published ports are known. They count during a
        // start. An unhealthy container is left to `serving_condition`, because it must not count as `Down`.
        None if query.stage.awaits_readiness() && !container.is_unhealthy() => {
            unobserved_condition(container, query).await
        }
        None => Condition::Up,
    };
    let has_crashed_at_start = query.stage.awaits_readiness() && container.restart_count > 0;
    match by_ports {
        // The ports are missing because of the crash, which the user should look for.
        Condition::Down(_) if has_crashed_at_start => Condition::Down(describe_crash(service)),
        Condition::Up => serving_condition(container, observed, query),
        problem => problem,
    }
}

/// The condition of an observed container whose ports are in order. It serves clients, so it is at worst `Degraded`.
fn serving_condition(
    container: &Container,
    observed: &Observed,
    query: ConditionQuery,
) -> Condition {
    let service = container.service();
    // Docker's health check does not count if it failed already at the observation, or if the user's check replaces it.
    let trusts_docker_check = !observed.unhealthy.contains(service) && !query.has_custom_probe;
    if trusts_docker_check && container.is_unhealthy() {
        Condition::Degraded(format!("the health check of {service} fails"))
    } else if has_just_restarted(container) && !query.stage.awaits_readiness() {
        Condition::Degraded(describe_crash(service))
    } else if trusts_docker_check
        && query.stage.awaits_container_checks()
        && awaits_check_result(container)
    {
        Condition::Unknown(format!("the health check of {service} has no verdict yet"))
    } else {
        Condition::Up
    }
}

/// The condition of a running container without observed ports. It has to pass Docker's health check, and during a
/// start to accept connections on a published port.
async fn unobserved_condition(container: &Container, query: ConditionQuery) -> Condition {
    let service = container.service();
    let is_starting = is_still_starting(container, query).await;
    let failure = if container.is_unhealthy() {
        format!("{service} is unhealthy")
    } else if is_starting {
        format!("{service} does not answer yet")
    } else {
        return Condition::Up;
    };
    // The user's own check overrules both findings.
    if query.has_custom_probe { Condition::Up } else { Condition::Down(failure) }
}

/// Whether a start is under way, and the container is not ready yet. A container with published ports has to accept a
/// connection on one of them, and in the stage `Trial` also needs a result of Docker's check. A container without such
/// ports needs that result in every start.
async fn is_still_starting(container: &Container, query: ConditionQuery) -> bool {
    let ports = container.addresses_of_published_ports();
    if !query.stage.awaits_readiness() {
        false
    } else if ports.is_empty() {
        awaits_check_result(container)
    } else {
        (query.stage.awaits_container_checks() && awaits_check_result(container))
            || first_accepting(&ports).await.is_none()
    }
}

/// Whether the container's own health check has no result yet, and one is worth waiting for.
fn awaits_check_result(container: &Container) -> bool {
    container.interval_of_pending_check().is_some_and(|interval| interval <= CHECK_INTERVAL_MAX)
}

/// Whether Docker has restarted the container within the last [`STEADY_TIME`], going by the age of its main process.
fn has_just_restarted(container: &Container) -> bool {
    let Some(stat) = Stat::read(container.state.pid) else { return false };
    let ticks_per_second = rustix::param::clock_ticks_per_second();
    let started_after_boot = Duration::from_millis(stat.start_ticks() * 1000 / ticks_per_second);
    container.restart_count > 0 && since_boot().saturating_sub(started_after_boot) < STEADY_TIME
}

/// Describes a container that is not running.
fn describe_exit(container: &Container) -> String {
    format!(
        "{} is {} (exit code {})",
        container.service(),
        container.state.status,
        container.state.exit_code
    )
}

fn describe_crash(service: &str) -> String {
    format!("{service} has crashed, and Docker has restarted it")
}
