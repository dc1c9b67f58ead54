//! `litefs-py app test`: proves that each standby (a machine that could take over) can really run an application.
//!
//! The command moves the application to each standby in turn, and finally back to the machine where it began. After each
//! move it watches that the application keeps working there for some seconds. A failure on one machine does not end the
//! test. It prints one result for each machine, and fails if any of them has failed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::arguments::AppArgs;
use super::control::move_to;
use crate::output::{json, print};
use crate::progress::Progress;
use crate::{Exit, Failure, block_on, views};
use litefs_py_api::Client;
use litefs_py_api::requests::{GetApplication, GetStatus};
use litefs_py_applications::start::{Steadiness, SteadinessCheck};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};

/// The longest wait on one machine. The application's supervisor gives up a start long before this, unless it has an
/// unusual `--start-timeout`.
const MOVE_TIMEOUT: Duration = Duration::from_mins(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result on one machine, as `--json` prints it.
#[derive(Serialize)]
struct MoveResult {
    node: String,
    /// The time from the request until the application was ready there, including its stop on the previous machine.
    duration_ms: u128,
    failure: Option<String>,
}

/// Moves the application to `node`, and fails unless it gets to run there.
async fn try_move(client: &Client, args: &AppArgs, node: &str) -> Result<(), Failure> {
    let began = Instant::now();
    let mut status = move_to(args, Some(node.to_owned())).await?;
    let _progress = Progress::start(format!("waiting for {} on {node}", args.name));
    while matches!(status.state, ApplicationState::Starting | ApplicationState::Stopping)
        && began.elapsed() < MOVE_TIMEOUT
    {
        // With `after`, the node answers only when the application has changed, or after some seconds.
        status = client
            .send(&GetApplication { name: args.name.clone(), after: Some(status.index) })
            .await?;
    }
    if status.state == ApplicationState::Running && status.node.as_deref() == Some(node) {
        return Ok(());
    }
    let why = views::describe_problem(&status)
        .unwrap_or_else(|| format!("it is {}", status.state.as_str()));
    Err(Failure::new(Exit::Unavailable, why))
}

/// Returns the application `name`, and those that are *tied* to it, which means that they must run on the same machine
/// and so have moved with it. A tied one that an operator has stopped is not expected to run, and is left out.
fn with_tied<'a>(all: &'a [ApplicationStatus], name: &str) -> Vec<&'a ApplicationStatus> {
    let ties = all
        .iter()
        .find(|application| application.name == name)
        .map_or_default(ApplicationStatus::colocated_applications);
    let is_included = |application: &&ApplicationStatus| {
        // Either of two applications may declare their tie.
        let is_tied = ties.contains(&application.name)
            || application.colocated_applications().iter().any(|tied| *tied == name);
        application.name == name || (is_tied && application.state != ApplicationState::Stopped)
    };
    all.iter().filter(is_included).collect()
}

/// Waits until the application, and each that is tied to it, has worked on `node` for some seconds.
async fn await_steady(client: &Client, name: &str, node: &str) -> Result<(), Failure> {
    let _progress = Progress::start(format!("watching {name} on {node}"));
    // Each entry watches the statuses of one application, and reports once it has stayed healthy or has failed.
    let mut checks: BTreeMap<String, SteadinessCheck> = BTreeMap::new();
    let began = Instant::now();
    loop {
        let status = client.send(&GetStatus {}).await?;
        let mut is_done = true;
        for application in with_tied(&status.applications, name) {
            let check = checks.entry(application.name.clone()).or_default();
            let is_tested = application.name == name;
            let is_on_node = application.node.as_deref() == Some(node);
            // A tied application may still be on its way, and is judged only from its arrival on.
            let has_arrived = is_on_node || check.has_seen_running();
            let verdict = if has_arrived { check.judge(application) } else { Steadiness::Pending };
            // The tested application has arrived already, so it has failed if it is elsewhere now.
            let is_hopeless = application.state == ApplicationState::Failed
                || began.elapsed() > MOVE_TIMEOUT
                || (is_tested && !is_on_node);
            let why = match verdict {
                Steadiness::Steady => continue,
                Steadiness::Failed(why) => why,
                Steadiness::Pending if is_hopeless => views::describe_problem(application)
                    .unwrap_or_else(|| format!("it is {}", application.state.as_str())),
                Steadiness::Pending => {
                    is_done = false;
                    continue;
                }
            };
            let why = if is_tested { why } else { format!("{}: {why}", application.name) };
            return Err(Failure::new(Exit::Unavailable, why));
        }
        if is_done {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Runs `app test`.
pub fn run(args: &AppArgs) -> Result<(), Failure> {
    block_on(async {
        let client = args.common.target.client().await?;
        let name = &args.name;
        let status = client.send(&GetApplication { name: name.clone(), after: None }).await?;
        let unavailable = |why: String| Failure::new(Exit::Unavailable, why);
        let (ApplicationState::Running, Some(original_node)) = (status.state, status.node) else {
            return Err(unavailable(format!(
                "{name} is {}, so it cannot be tested",
                status.state.as_str()
            )));
        };
        if status.standbys.is_empty() {
            return Err(unavailable(format!(
                "{name} has no standby; litefs-py app list says more"
            )));
        }
        // Visit each standby, and then return to the original machine.
        let mut results = Vec::new();
        for node in status.standbys.into_iter().chain([original_node]) {
            let began = Instant::now();
            let mut outcome = try_move(&client, args, &node).await;
            let duration = began.elapsed();
            if outcome.is_ok() {
                outcome = await_steady(&client, name, &node).await;
            }
            let failure = outcome.err().map(|failure| failure.message);
            if !args.common.json {
                print(&match &failure {
                    None => {
                        format!("{node}: running after {:.1} s\n", duration.as_secs_f64())
                    }
                    Some(why) => format!("{node}: failed: {why}\n"),
                })?;
            }
            results.push(MoveResult { node, duration_ms: duration.as_millis(), failure });
        }
        if args.common.json {
            print(&json(&results)?)?;
        }
        let failed: Vec<_> = results
            .iter()
            .filter(|result| result.failure.is_some())
            .map(|result| &*result.node)
            .collect();
        if failed.is_empty() {
            Ok(())
        } else {
            Err(unavailable(format!("{name} did not run on {}", failed.join(", "))))
        }
    })
}
