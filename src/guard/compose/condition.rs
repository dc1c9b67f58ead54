//! Combines the health of a Compose project's containers into one [`Condition`].
//!
//! A [`Project`] is a Compose project under the control of a *guard*, the process that supervises it. The guard calls
//! [`Project::condition`] at each health check. That goes through the services (`service_condition`), asks whether each
//! container works ([`Project::container_condition`]), decides what a failure means for the project
//! (`effect_of_failure`), and returns the worst result. From the best to the worst:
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
//! A project is *observed* if `litefs-py app add` has taken it over while it ran, and has noted the ports on which each
//! service listened ([`Observed`]). The [`ConditionQuery`] has the circumstances of the check: whether this is a trial
//! (`stage`), and when the guard has started the project (`started_ms`).
//!
//! # Rules
//!
//! - **A failure moves an observed project only if another machine may do better.** A failing health check of Docker
//!   and the crashes of a container without ports are only reported. Otherwise, if the internet went down, the check of
//!   a VPN container would fail, and the whole project would be restarted on one machine after the other.

use std::collections::BTreeSet;

use super::container_condition::PortsByService;
use super::containers::Container;
use super::project::Project;
use super::started::ProjectContainers;
use crate::health::{Condition, ConditionQuery, Stage};
use crate::observation::Observed;

impl Project {
    /// The worst condition of any of the project's services. `observed` is `None` unless `app add` has seen it run.
    pub async fn condition(&self, observed: Option<&Observed>, query: ConditionQuery) -> Condition {
        let nothing_runs = || Condition::Down("no container is running".to_owned());
        let has_no_process = self.processes().is_empty();
        // The containers of an observed project are examined even without a process, because they may be `Stopped`.
        if has_no_process && observed.is_none() {
            return nothing_runs();
        }
        let mut containers = match ProjectContainers::find(&self.docker, &self.name).await {
            Ok(containers) => containers,
            Err(_) if has_no_process => return nothing_runs(),
            Err(error) => return Condition::Unknown(error.to_string()),
        };
        // Only those containers count that were created with the guard's additional Compose file, the override.
        containers.0.retain(Container::has_override);
        let listening = self.listening_ports(&containers, observed);

        let mut worst = Condition::Up;
        for service in self.services() {
            let condition =
                self.service_condition(service, &containers, &listening, observed, query).await;
            worst = worst.or_worse(condition);
        }
        // `Down` would outrank `Crashed`, which tells the user more.
        if has_no_process && !matches!(worst, Condition::Crashed(..)) {
            worst.or_worse(nothing_runs())
        } else {
            worst
        }
    }

    /// The worst condition of one service's containers.
    async fn service_condition(
        &self,
        service: &String,
        containers: &ProjectContainers,
        listening: &PortsByService,
        observed: Option<&Observed>,
        query: ConditionQuery,
    ) -> Condition {
        // In a project that runs on every machine, an *active-only* service (`--once`) runs on just one of them.
        let is_active_only = self.active_only_services.contains(service);
        if is_active_only && !query.runs_active_only_services {
            return Condition::Up;
        }
        // A service must keep running if Docker always restarts it, or if it had ports. Any other one, such as a
        // migration, may exit with 0.
        let must_keep_running = self.long_running.contains(service)
            || observed.is_some_and(|observed| observed.ports_of(service).next().is_some());
        let of_service: Vec<&Container> =
            containers.0.iter().filter(|container| container.serves(service)).collect();
        if of_service.is_empty() {
            let why = format!("{service} has no container");
            return if is_active_only { Condition::Degraded(why) } else { Condition::Down(why) };
        }
        let mut worst = Condition::Up;
        for container in of_service {
            if !must_keep_running && container.has_succeeded() {
                continue;
            }
            let condition =
                match self.container_condition(container, listening, observed, query).await {
                    Condition::Down(why) => effect_of_failure(container, why, observed, query),
                    other => other,
                };
            worst = worst.or_worse(if is_active_only {
                at_worst_degraded(condition)
            } else {
                condition
            });
        }
        worst
    }

    /// The ports on which each service listens. The search skips the kernel's range of ephemeral ports, except for the
    /// *expected* numbers: the observed ones, and `client_ports`, to which the guard forwards clients. There is no
    /// search if the project is not observed and no number is expected.
    fn listening_ports(
        &self,
        containers: &ProjectContainers,
        observed: Option<&Observed>,
    ) -> PortsByService {
        let mut expected_numbers = observed.map_or_default(Observed::port_numbers);
        expected_numbers.extend(self.client_ports.values().flatten());
        if observed.is_none() && expected_numbers.is_empty() {
            PortsByService::new()
        } else {
            containers.ports(&expected_numbers)
        }
    }
}

/// What it means for the project that this container is down, for the reason `why`.
fn effect_of_failure(
    container: &Container,
    why: String,
    observed: Option<&Observed>,
    query: ConditionQuery,
) -> Condition {
    // A container from before this start does not count as on trial. Compose has not replaced or started it yet, so it
    // still shows how the previous release has ended.
    let is_on_trial = query.stage == Stage::Trial && container.has_started_since(query.started_ms);
    if container.restarts_always() && serves_no_clients(container.service(), observed) {
        Condition::Degraded(why)
    } else if is_on_trial && container.state.status == "exited" {
        // The first value is the number of restarts. Docker has left this container exited, so there is none to report.
        Condition::Crashed(None, why)
    } else if is_on_trial && container.restart_count > 0 {
        Condition::Crashed(Some(container.restart_count), why)
    } else {
        Condition::Down(why)
    }
}

/// Clients are served without an active-only service, so its failure or its stop only degrades the project.
fn at_worst_degraded(condition: Condition) -> Condition {
    match condition {
        Condition::Down(why) | Condition::Stopped(why) => Condition::Degraded(why),
        other => other,
    }
}

/// Whether a service was observed without ports while another one had some, so that it serves no client. Examples are a
/// tunnel and an updater of DNS. They may exit for as long as the internet is down, and Docker keeps restarting them.
/// Another machine would do no better.
fn serves_no_clients(service: &str, observed: Option<&Observed>) -> bool {
    observed.is_some_and(|observed| {
        observed.ports.get(service).is_some_and(BTreeSet::is_empty)
            && observed.ports.values().any(|ports| !ports.is_empty())
    })
}
