//! Judges the health of a running Compose project by its containers.
//!
//! The *guard*, the process that supervises the project, calls [`Project::condition`] at each health check, and gets
//! the worst [`Condition`] of any container. From the best to the worst, those that occur here are:
//!
//! | Condition | Meaning |
//! |---|---|
//! | `Up` | All works. |
//! | `Unknown` | Docker does not answer, or a container's health check has no result yet. |
//! | `Degraded` | Clients are served, but a part fails. This is only reported. |
//! | `Crashed` | A container has exited during a *trial*, the first start of a new release. |
//! | `Down` | Clients are not served. This eventually moves the application to another machine. |
//! | `Stopped` | Somebody has stopped or paused a container, as a backup does. |
//!
//! Each container is judged in two steps:
//!
//! 1. [`Project::container_condition`] says whether it works. If `litefs-py app add` has taken over a running project,
//!    it has noted each service's ports and failing health checks ([`Observed`]), and the container is compared with
//!    that. Otherwise it is judged by Docker's health check and its published ports.
//! 2. A failure is weighed. That of a sidecar or of an active-only service is only `Degraded`, and an exit during a
//!    trial is `Crashed` ([`weigh_failure`], [`degrade_failure`]).
//!
//! The [`ConditionQuery`] says whether the user has given a health check, which replaces Docker's (`is_probed`), and
//! has the project's [`Stage`]:
//!
//! | Stage | Waits for the ports (`awaits_readiness`) | Waits for Docker's checks (`awaits_container_checks`) |
//! |---|---|---|
//! | `Starting`, `Returning` | yes | no |
//! | `Trial` | yes | yes |
//! | `Proving` (just ready) | no | yes |
//! | `Running` | no | no |
//!
//! # Rules
//!
//! - **A failure moves an observed project only if another machine may do better.** A failing health check of Docker
//!   and the crashes of a container without ports are only reported. Otherwise, if the internet went down, the check of
//!   a VPN container would fail, and the whole project would be restarted on one machine after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;

use super::containers::Container;
use super::project::Project;
use super::started::ProjectContainers;
use crate::clock::since_boot;
use crate::health::{Condition, ConditionQuery, STEADY_TIME, Stage, first_accepting};
use crate::observation::{Observed, Port};
use litefs_py_base::clock::unix_ms;
use litefs_py_base::procfs::Stat;

/// Nobody waits for the first result of a container's own health check if that runs less often than this.
const CHECK_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// How far back Docker's events are searched for a stop. A stopped container is noticed at the next health check.
const STOP_AGE_MAX_MS: u64 = 300_000;

/// The listening ports of each service, by its name.
type PortsByService = BTreeMap<String, BTreeSet<Port>>;

impl Project {
    /// The worst condition of any of the project's services. `observed` is `None` for a project without an observation.
    pub async fn condition(&self, observed: Option<&Observed>, query: ConditionQuery) -> Condition {
        // Find the containers that were created under the guard's control. For an observed project, that is worthwhile
        // even if nothing runs, because somebody may have stopped them.
        let nothing_runs = || Condition::Down("no container is running".to_owned());
        let has_no_process = self.processes().is_empty();
        if has_no_process && observed.is_none() {
            return nothing_runs();
        }
        let mut containers = match ProjectContainers::find(&self.docker, &self.name).await {
            Ok(containers) => containers,
            Err(_) if has_no_process => return nothing_runs(),
            Err(error) => return Condition::Unknown(error.to_string()),
        };
        containers.0.retain(Container::is_guarded);
        let listening = self.listening_ports(&containers, observed);

        let mut worst = Condition::Up;
        for service in self.services() {
            // In a project that runs on every machine, an active-only service runs on just one of them.
            let is_active_only = self.active_only_services.contains(service);
            if is_active_only && !query.runs_once_services {
                continue;
            }
            // A service must keep running if Docker always restarts it, or if it had ports. Any other one, such as a
            // migration, may exit with 0.
            let must_keep_running = self.long_running.contains(service)
                || observed.is_some_and(|observed| observed.ports_of(service).next().is_some());
            let of_service: Vec<&Container> =
                containers.0.iter().filter(|container| container.serves(service)).collect();
            let weigh_service =
                |condition| if is_active_only { degrade_failure(condition) } else { condition };
            if of_service.is_empty() {
                let missing = Condition::Down(format!("{service} has no container"));
                worst = worst.or_worse(weigh_service(missing));
            }
            for container in of_service {
                if !must_keep_running && container.has_succeeded() {
                    continue;
                }
                let condition =
                    self.container_condition(container, &listening, observed, query).await;
                let condition = weigh_failure(condition, container, observed, query);
                worst = worst.or_worse(weigh_service(condition));
            }
        }
        // A crash is kept, because it says more than that nothing runs.
        if has_no_process && !matches!(worst, Condition::Crashed(..)) {
            worst.or_worse(nothing_runs())
        } else {
            worst
        }
    }

    /// Finds the listening ports, if any are expected. The expected numbers count even in the range of ephemeral ports.
    fn listening_ports(
        &self,
        containers: &ProjectContainers,
        observed: Option<&Observed>,
    ) -> PortsByService {
        let mut expected_numbers = observed.map_or_default(Observed::port_numbers);
        expected_numbers.extend(self.client_ports.values().flatten());
        if observed.is_none() && expected_numbers.is_empty() {
            BTreeMap::new()
        } else {
            containers.ports(&expected_numbers)
        }
    }

    /// Step 1: whether one container works. The first arm that applies decides.
    async fn container_condition(
        &self,
        container: &Container,
        listening: &PortsByService,
        observed: Option<&Observed>,
        query: ConditionQuery,
    ) -> Condition {
        let service = container.service();
        match observed {
            Some(_) if container.state.status == "paused" || self.was_stopped(container).await => {
                Condition::Stopped(format!("somebody has stopped {service}"))
            }
            _ if !container.is_running() => Condition::Down(describe_exit(container)),
            _ if let Some(port) = self.closed_client_port(service, listening) => {
                Condition::Down(format!("{service} does not listen on port {port}"))
            }
            Some(observed) => {
                let no_ports = BTreeSet::new();
                let ports = listening.get(service).unwrap_or(&no_ports);
                observed_condition(container, ports, observed, query).await
            }
            None => unobserved_condition(container, query).await,
        }
    }

    /// Whether a container has exited because somebody has stopped it, as a backup does. One with the restart policy
    /// "always" stays exited only after a stop, so Docker's events need not be searched for it.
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

    /// For a project that runs on every machine, returns a port of this service to which the guard forwards clients,
    /// but on which the service is not `listening`. Docker's proxy would accept a connection to that port all the same,
    /// so the client would not be sent to another machine.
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
        // The service was not running when the project was observed.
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

/// The condition of a running container that was not observed. It has to pass its own health check, and during a start
/// to accept connections on a published port. If the user has given a check, that decides instead.
async fn unobserved_condition(container: &Container, query: ConditionQuery) -> Condition {
    let service = container.service();
    let is_unready = is_still_starting(container, query).await;
    if query.has_custom_probe {
        Condition::Up
    } else if container.is_unhealthy() {
        Condition::Down(format!("{service} is unhealthy"))
    } else if is_unready {
        Condition::Down(format!("{service} does not answer yet"))
    } else {
        Condition::Up
    }
}

/// Whether the guard waits for readiness, and the container has no accepting port or no result of its check yet.
async fn is_still_starting(container: &Container, query: ConditionQuery) -> bool {
    let ports = container.addresses_of_published_ports();
    if !query.stage.awaits_readiness() {
        false
    } else if ports.is_empty() {
        awaits_check_result(container)
    } else {
        // `first_in_use` tries to connect to each port.
        (query.stage.awaits_container_checks() && awaits_check_result(container))
            || first_accepting(&ports).await.is_none()
    }
}

/// Step 2, for a container that is `Down`: a failed sidecar only degrades the project, and an exit during a trial
/// is a crash of the new release. Other conditions stay as they are.
fn weigh_failure(
    condition: Condition,
    container: &Container,
    observed: Option<&Observed>,
    query: ConditionQuery,
) -> Condition {
    let Condition::Down(why) = condition else { return condition };
    // A container that Compose has not replaced or started yet still shows how the previous release has ended.
    let is_on_trial = query.stage == Stage::Trial && container.has_started_since(query.started_ms);
    if container.restarts_always() && is_sidecar(container.service(), observed) {
        Condition::Degraded(why)
    } else if is_on_trial && container.state.status == "exited" {
        // There is no count of restarts, because it stays exited.
        Condition::Crashed(None, why)
    } else if is_on_trial && container.restart_count > 0 {
        Condition::Crashed(Some(container.restart_count), why)
    } else {
        Condition::Down(why)
    }
}

/// Step 2, for an active-only service. Clients are served without it, so its failure only degrades the project.
fn degrade_failure(condition: Condition) -> Condition {
    match condition {
        Condition::Down(why) | Condition::Stopped(why) => Condition::Degraded(why),
        other => other,
    }
}

/// Whether a service was observed without ports while another one had some, so that it serves no client. Examples are a
/// tunnel and an updater of DNS. They may exit for as long as the internet is down, and Docker keeps restarting them.
/// Another machine would do no better.
fn is_sidecar(service: &str, observed: Option<&Observed>) -> bool {
    observed.is_some_and(|observed| {
        observed.ports.get(service).is_some_and(BTreeSet::is_empty)
            && observed.ports.values().any(|ports| !ports.is_empty())
    })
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
