//! Waits until an *instance*, one run of the application on this machine, is ready for clients.
//!
//! The instance is checked again and again, and each check yields a [`Condition`]:
//!
//! | Condition | Meaning | Effect |
//! |---|---|---|
//! | `Up` | It works fully. | It is ready. |
//! | `Degraded` | It serves clients, but a part does not work. | See [`DEGRADED_START_TIME`]. |
//! | `Crashed` | A container of a new release has exited. | See [`has_crashed_for_good`]. |
//! | `Restarting` | systemd or Docker is still starting it. | The timeout is put off for a limited time. |
//! | `Stopped` | Somebody has stopped it, as a backup does. | If it was ready before, see [`STOP_TIME_MAX`]. |
//! | `Down`, `Unknown` | It does not serve clients, or nobody can tell. | The wait goes on until the timeout. |
//!
//! [`Stage::Trial`] is the first start of a new release. [`Stage::Returning`] follows somebody's stop or restart of an
//! instance that was ready.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::Monitor;
use crate::health::{Condition, Probe, Stage};

/// During the start, the health is checked at an interval that grows from the first of these values to the second.
const START_CHECK_INTERVAL: Duration = Duration::from_millis(20);
const START_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// An instance of which nothing can be checked is ready when it has not exited for this long.
const UNCHECKED_START_TIME: Duration = Duration::from_secs(1);

/// An instance that works only in part gets this long to work fully. After that it counts as ready anyway, or during
/// [`Stage::Trial`] as failed.
const DEGRADED_START_TIME: Duration = Duration::from_secs(30);

/// An instance that somebody has stopped is left alone for this long, which is enough for most backups.
const STOP_TIME_MAX: Duration = Duration::from_mins(15);

/// The time that an instance has to become ready.
struct StartTimeout {
    since: Instant,
    limit: Duration,
}

impl StartTimeout {
    fn is_over(&self) -> bool {
        self.since.elapsed() > self.limit
    }
}

/// Whether the crash of a container fails the start. It may have crashed because another one that it needs has only just
/// come up, so it gets one whole further start: it fails once Docker has restarted it twice since its first crash.
/// `restarts` is Docker's count, or `None` if Docker leaves the container exited.
fn has_crashed_for_good(restarts: Option<u32>, restarts_at_first_crash: &mut Option<u32>) -> bool {
    let Some(restarts) = restarts else { return true };
    restarts >= *restarts_at_first_crash.get_or_insert(restarts) + 2
}

impl Monitor<'_> {
    /// Checks the instance repeatedly until it is ready. Fails with the reason if it crashes or runs out of time.
    pub(super) async fn until_ready(&self, stage: Stage) -> Result<(), String> {
        let began = Instant::now();
        let mut start_timeout = StartTimeout { since: began, limit: self.settings.start_timeout };
        let mut degraded_since = None;
        let mut restarts_at_first_crash = None;
        let mut must_survive_first = self.has_nothing_to_check();
        loop {
            let why_not_ready = match self.check(stage).await {
                Condition::Up if must_survive_first => {
                    sleep(UNCHECKED_START_TIME).await;
                    must_survive_first = false;
                    continue;
                }
                Condition::Up => return Ok(()),
                Condition::Degraded(why) => {
                    let degraded_for = degraded_since.get_or_insert_with(Instant::now).elapsed();
                    if degraded_for >= DEGRADED_START_TIME || start_timeout.is_over() {
                        return if stage == Stage::Trial { Err(why) } else { Ok(()) };
                    }
                    why
                }
                Condition::Crashed(restarts, why) => {
                    if has_crashed_for_good(restarts, &mut restarts_at_first_crash) {
                        return Err(format!("it exits before it is ready ({why})"));
                    }
                    why
                }
                Condition::Restarting(why) => {
                    if began.elapsed() < self.restart_allowance(stage) {
                        start_timeout.since = Instant::now();
                    }
                    why
                }
                Condition::Stopped(why) => {
                    if stage == Stage::Returning {
                        self.update_trouble(Some(&why));
                        start_timeout.limit = start_timeout.limit.max(STOP_TIME_MAX);
                    }
                    why
                }
                Condition::Down(why) | Condition::Unknown(why) => why,
            };
            if start_timeout.is_over() {
                let limit = start_timeout.limit;
                return Err(format!(
                    "it was not ready within its --start-timeout of {limit:?} ({why_not_ready})"
                ));
            }
            // The pause is 5% of the time so far, so a quick start is noticed at once, and a slow one costs few checks.
            sleep((began.elapsed() / 20).clamp(START_CHECK_INTERVAL, START_CHECK_INTERVAL_MAX))
                .await;
        }
    }

    /// Whether there is neither a known port nor a health check of the user that could show that the instance works.
    fn has_nothing_to_check(&self) -> bool {
        // `litefs-py app add` may have observed ports when it took the application over.
        let has_observed_ports = self
            .payload
            .mode
            .observation()
            .is_some_and(|observed| observed.ports.values().any(|ports| !ports.is_empty()));
        // `Probe::Port` is the default, and tries the first address of `--to`.
        matches!(self.settings.health.probe, Probe::Port)
            && self.settings.app_addresses.is_empty()
            && self.payload.port(self.settings).is_none()
            && !has_observed_ports
    }

    /// How long the instance may be in [`Condition::Restarting`] before the start timeout begins to count. That is the
    /// time that the units allow for their start, as `app add` has observed it, and more after somebody's stop.
    fn restart_allowance(&self, stage: Stage) -> Duration {
        let Some(observed) = self.payload.mode.observation() else { return Duration::ZERO };
        let unit_start_time = Duration::from_secs(observed.activation_seconds);
        if stage == Stage::Returning { unit_start_time.max(STOP_TIME_MAX) } else { unit_start_time }
    }
}
