//! Judges the health of a running Compose project by its containers.
//!
//! The guard's health monitor calls [`Project::condition`] at each check, and gets the worst [`Condition`] of any
//! container. `Down` eventually moves the application to another machine, whereas `Degraded` is only reported. The
//! [`ConditionQuery`] says in which stage the project is: starting, on *trial* as a new release, or running.
//!
//! A project that `litefs-py app add` has taken over was [`Observed`] then, so it is known which ports each service had
//! and which health checks were failing already. It is judged against that. A project without an observation is judged
//! by Docker's health checks and its published ports.
//!
//! # Rules
//!
//! - **Only a failure of this machine moves the application.** A failure moves an application only if another machine
//!   may do better. A container's own health check and the crashes of one without ports are only reported, and a disk
//!   that other programs keep busy has no fault. Without this, the internet goes down, the check of a VPN container
//!   fails, and the whole project is restarted on one machine after the other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::json;

use super::containers::Container;
use super::project::Project;
use super::started::ProjectContainers;
use crate::clock::since_boot;
use crate::health::{Condition, ConditionQuery, STEADY_TIME, Stage, first_in_use};
use crate::observation::{Observed, Port};
use litefs_py_base::clock::unix_ms;
use litefs_py_base::procfs::Stat;

/// Nobody waits for the first result of a container's own health check if that runs less often than this.
const CHECK_INTERVAL_MAX: Duration = Duration::from_mins(1);

/// How far back Docker's events are searched for a stop. A stopped container is noticed at the next health check.
const STOP_AGE_MAX_MS: u64 = 300_000;

/// Whether the container's own health check has no result yet, and one is worth waiting for.
fn awaits_check_result(container: &Container) -> bool {
    container.pending_check().is_some_and(|interval| interval <= CHECK_INTERVAL_MAX)
}

/// Whether Docker has restarted the container within the last [`STEADY_TIME`].
fn has_just_restarted(container: &Container) -> bool {
    let started = Stat::read(container.state.pid).map(|stat| stat.start_ticks());
    let started = started
        .map(|ticks| Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second()));
    container.restart_count > 0
        && started.is_some_and(|at| since_boot().saturating_sub(at) < STEADY_TIME)
}

/// Describes a container that is not running.
fn ended(container: &Container) -> String {
    format!(
        "{} is {} (exit code {})",
        container.service(),
        container.state.status,
        container.state.exit_code
    )
}

/// The condition of a running container that was not observed. It has to pass its own health check, and during a start
/// to accept connections on a published port. If the user has given a check, that decides instead.
async fn unobserved_condition(container: &Container, query: ConditionQuery) -> Condition {
    let service = container.service();
    let ports = container.published();
    let is_unready = query.stage.awaits_readiness()
        && if ports.is_empty() {
            awaits_check_result(container)
        } else {
            (query.stage.awaits_container_checks() && awaits_check_result(container))
                || first_in_use(&ports).await.is_none()
        };
    if query.is_probed {
        Condition::Up
    } else if container.is_unhealthy() {
        Condition::Down(format!("{service} is unhealthy"))
    } else if is_unready {
        Condition::Down(format!("{service} does not answer yet"))
    } else {
        Condition::Up
    }
}

/// The condition of a running container of an observed project, which is `listening` on these ports. Its own health
/// check may fail for a cause that all machines share, so that only degrades it.
async fn observed_condition(
    container: &Container,
    listening: &BTreeSet<Port>,
    observed: &Observed,
    query: ConditionQuery,
) -> Condition {
    let service = container.service();
    let is_checked = !observed.unhealthy.contains(service) && !query.is_probed;
    let by_ports = match observed.ports.get(service) {
        Some(expected) => Condition::from_ports(service, expected, listening, query),
        // The service was not running when the project was observed.
        None if query.stage.awaits_readiness() && !container.is_unhealthy() => {
            unobserved_condition(container, query).await
        }
        None => Condition::Up,
    };
    let crashed = || format!("{service} has crashed, and Docker has restarted it");
    let is_crashing_at_start = query.stage.awaits_readiness() && container.restart_count > 0;
    if is_crashing_at_start && matches!(by_ports, Condition::Down(_)) {
        // Its ports are missing because of the crash, which the user should look for.
        Condition::Down(crashed())
    } else if !matches!(by_ports, Condition::Up) {
        by_ports
    } else if is_checked && container.is_unhealthy() {
        Condition::Degraded(format!("the health check of {service} fails"))
    } else if has_just_restarted(container) && !query.stage.awaits_readiness() {
        Condition::Degraded(crashed())
    } else if is_checked && query.stage.awaits_container_checks() && awaits_check_result(container)
    {
        Condition::Unknown(format!("the health check of {service} has no verdict yet"))
    } else {
        Condition::Up
    }
}

/// Whether a service had no ports, beside one that had, and so serves no client. Such a tunnel or updater of DNS may
/// exit for as long as the internet is down, and Docker keeps restarting it. Another machine would do no better.
fn is_sidecar(service: &str, observed: Option<&Observed>) -> bool {
    observed.is_some_and(|observed| {
        observed.ports.get(service).is_some_and(BTreeSet::is_empty)
            && observed.ports.values().any(|ports| !ports.is_empty())
    })
}

impl Project {
    /// Whether a container has exited because somebody has stopped it, as a backup does. One that Docker would always
    /// restart cannot have exited otherwise.
    async fn was_stopped(&self, container: &Container) -> bool {
        let filters = json!({"container": [container.id], "event": ["stop"]});
        let now_ms = unix_ms();
        container.state.status == "exited"
            && (container.is_lasting()
                || self
                    .docker
                    .has_event(&filters, now_ms.saturating_sub(STOP_AGE_MAX_MS), Some(now_ms))
                    .await)
    }

    /// Whether somebody has begun to stop a container after this Unix time, and it may still be ending. Its state does
    /// not show that, but a stop begins with the event `kill` (`killWithSignal` in Moby's `daemon/kill.go`).
    pub async fn is_stopping(&self, since_ms: u64) -> bool {
        let filters = json!({"type": ["container"], "event": ["kill"], "label": [self.label()]});
        let now_ms = unix_ms();
        let stop_ms = u64::try_from(self.stop_timeout.as_millis()).unwrap_or(u64::MAX);
        let since_ms = since_ms.max(now_ms.saturating_sub(stop_ms));
        self.docker.has_event(&filters, since_ms, Some(now_ms)).await
    }

    /// With `--every-machine`, a port of this service to which clients are forwarded, and on which it is not
    /// `listening`. Docker's proxy accepts a connection to that all the same, so the client would not be sent to
    /// another machine.
    fn closed_client_port(
        &self,
        service: &str,
        listening: &BTreeMap<String, BTreeSet<Port>>,
    ) -> Option<u16> {
        let is_open = |number: &u16| {
            listening.get(service).into_iter().flatten().any(|it| it.number == *number)
        };
        self.client_ports.get(service)?.iter().copied().find(|number| !is_open(number))
    }

    /// The worst condition of any of the project's services. `observed` is `None` for a project without an observation.
    pub async fn condition(&self, observed: Option<&Observed>, query: ConditionQuery) -> Condition {
        let nothing = || Condition::Down("no container is running".to_owned());
        let is_empty = self.processes().is_empty();
        if is_empty && observed.is_none() {
            return nothing();
        }
        let mut started = match ProjectContainers::find(&self.docker, &self.name).await {
            Ok(started) => started,
            Err(_) if is_empty => return nothing(),
            Err(error) => return Condition::Unknown(error.to_string()),
        };
        started.0.retain(Container::is_guarded);
        let mut known = observed.map_or_default(Observed::port_numbers);
        known.extend(self.client_ports.values().flatten());
        let ports =
            if observed.is_none() && known.is_empty() { [].into() } else { started.ports(&known) };
        let mut worst = Condition::Up;
        let is_once = |service: &String| self.once.contains(service);
        for service in self.services().filter(|it| query.is_active || !is_once(it)) {
            // A service of `--once` runs only on the active machine. The others serve their clients without it, so its
            // failure only degrades the project.
            let weigh = |condition| match condition {
                Condition::Down(why) | Condition::Stopped(why) if is_once(service) => {
                    Condition::Degraded(why)
                }
                other => other,
            };
            // A service that is not lasting, such as a migration, may exit with 0.
            let is_lasting = self.lasting.contains(service)
                || observed.is_some_and(|it| it.ports_of(service).next().is_some());
            let its = || started.0.iter().filter(|one| one.serves(service));
            if its().next().is_none() {
                worst =
                    worst.or_worse(weigh(Condition::Down(format!("{service} has no container"))));
            }
            for one in its().filter(|one| is_lasting || !one.has_succeeded()) {
                let condition = match observed {
                    Some(_) if one.state.status == "paused" || self.was_stopped(one).await => {
                        Condition::Stopped(format!("somebody has stopped {service}"))
                    }
                    _ if !one.is_running() => Condition::Down(ended(one)),
                    _ if let Some(port) = self.closed_client_port(service, &ports) => {
                        Condition::Down(format!("{service} does not listen on port {port}"))
                    }
                    Some(observed) => {
                        observed_condition(
                            one,
                            ports.get(service).unwrap_or(&[].into()),
                            observed,
                            query,
                        )
                        .await
                    }
                    None => unobserved_condition(one, query).await,
                };
                // Until Compose replaces or starts it, a container shows how the release before has ended.
                let is_on_trial =
                    query.stage == Stage::Trial && one.has_started_since(query.started_ms);
                worst = worst.or_worse(match condition {
                    Condition::Down(why) if one.is_lasting() && is_sidecar(service, observed) => {
                        Condition::Degraded(why)
                    }
                    Condition::Down(why) if is_on_trial && one.state.status == "exited" => {
                        Condition::Crashed(None, why)
                    }
                    Condition::Down(why) if is_on_trial && one.restart_count > 0 => {
                        Condition::Crashed(Some(one.restart_count), why)
                    }
                    other => weigh(other),
                });
            }
        }
        if is_empty && !matches!(worst, Condition::Crashed(..)) {
            worst.or_worse(nothing())
        } else {
            worst
        }
    }
}
