//! Decides whether an application that has passed its first health check becomes *steady*, which means that it works
//! fully for [`STEADY_TIME`].
//!
//! The application's *guard*, the process that supervises it, measures that, and reports it as part of its *findings* in
//! the cluster's status. [`SteadinessCheck`] judges one status after the other, and [`await_steadiness`] polls for it.

use std::time::{Duration, Instant};

use super::describe_problem;
use crate::context::AppContext;
use crate::error::Error;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_guard::STEADY_TIME;

/// A running application has failed if it does not become steady within this time. That is long enough for the first
/// result of a Docker container's own health check.
const STEADINESS_TIMEOUT: Duration = Duration::from_secs(90);
/// It has failed sooner if it is not steady this long after its guard first reported trouble.
const TROUBLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The verdict of a [`SteadinessCheck`].
#[derive(Debug)]
pub enum Steadiness {
    Pending,
    Steady,
    Failed(String),
}

/// The first status in which the application was running.
#[derive(Clone, Copy)]
struct FirstRunning {
    /// The epoch changes when the cluster starts the application anew.
    epoch: Option<u64>,
    at: Instant,
}

/// Decides from successive statuses of an application whether it becomes steady.
#[derive(Default)]
pub struct SteadinessCheck {
    first_running: Option<FirstRunning>,
    /// When the guard first reported trouble. It stays set if the trouble goes away.
    first_trouble_at: Option<Instant>,
}

impl SteadinessCheck {
    pub fn has_seen_running(&self) -> bool {
        self.first_running.is_some()
    }

    /// Takes the next status.
    pub fn judge(&mut self, application: &ApplicationStatus) -> Steadiness {
        let is_running = application.state == ApplicationState::Running;
        if self.first_running.is_none() && is_running {
            self.first_running =
                Some(FirstRunning { epoch: application.epoch, at: Instant::now() });
        }
        let Some(first_running) = self.first_running else { return Steadiness::Pending };
        if !is_running || application.epoch != first_running.epoch {
            let why = describe_problem(application)
                .unwrap_or_else(|| "it ended soon after its start".to_owned());
            return Steadiness::Failed(why);
        }
        let running_time = first_running.at.elapsed();
        let Some(findings) = application.active_findings() else {
            // Only a guard of version 0.3 reports no findings within `STEADY_TIME`. With it, running that long has to do.
            return if running_time > STEADY_TIME {
                Steadiness::Steady
            } else {
                Steadiness::Pending
            };
        };
        if findings.steady_epoch == first_running.epoch {
            return Steadiness::Steady;
        }
        if self.first_trouble_at.is_none() && findings.trouble.is_some() {
            self.first_trouble_at = Some(Instant::now());
        }
        let has_failed = running_time > STEADINESS_TIMEOUT
            || self.first_trouble_at.is_some_and(|at| at.elapsed() > TROUBLE_TIMEOUT);
        if !has_failed {
            return Steadiness::Pending;
        }
        let why = findings.trouble.clone();
        Steadiness::Failed(why.unwrap_or_else(|| "its health check does not pass".to_owned()))
    }
}

/// Waits until the application is steady. If it fails instead, `to_error` makes the error from the reason.
pub fn await_steadiness(
    context: &AppContext<'_>,
    to_error: impl FnOnce(&str) -> Error,
) -> Result<(), Error> {
    await_steady_or(context, |_| false, to_error)
}

/// Like [`await_steadiness`], but it is enough that the application runs, and has had no trouble so far.
pub fn await_running(
    context: &AppContext<'_>,
    to_error: impl FnOnce(&str) -> Error,
) -> Result<(), Error> {
    let runs_without_trouble = |application: &ApplicationStatus| {
        application.state == ApplicationState::Running
            && application.active_findings().is_none_or(|it| it.trouble.is_none())
    };
    await_steady_or(context, runs_without_trouble, to_error)
}

/// Polls the status until the application is steady, `is_enough` holds, or it has failed.
fn await_steady_or(
    context: &AppContext<'_>,
    is_enough: impl Fn(&ApplicationStatus) -> bool,
    to_error: impl FnOnce(&str) -> Error,
) -> Result<(), Error> {
    let mut check = SteadinessCheck::default();
    let mut verdict = Steadiness::Pending;
    context.wait("the first seconds to pass", STEADINESS_TIMEOUT * 2, |_, application| {
        let Some(application) = application else { return false };
        verdict = match &application.failure {
            _ if is_enough(application) => Steadiness::Steady,
            // `failure` may be left from an earlier start, so it counts only while the application is not running.
            Some(why) if application.state != ApplicationState::Running => {
                Steadiness::Failed(why.clone())
            }
            _ => check.judge(application),
        };
        !matches!(verdict, Steadiness::Pending)
    })?;
    match verdict {
        Steadiness::Steady => Ok(()),
        Steadiness::Failed(why) => Err(to_error(&why)),
        Steadiness::Pending => Err(to_error("it does not become steady")),
    }
}
