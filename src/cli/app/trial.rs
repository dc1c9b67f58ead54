//! `litefs-py app test`: proves that each standby can run an application.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::arguments::Named;
use super::control::move_to;
use crate::output::{json, print};
use crate::progress::Progress;
use crate::{Exit, Failure, block_on, views};
use litefs_py_api::Client;
use litefs_py_api::requests::{GetApplication, GetStatus};
use litefs_py_applications::start::Proof;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};

/// A guard gives up a start long before this, unless it has an unusual --start-timeout.
const MOVE_TIMEOUT: Duration = Duration::from_mins(30);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize)]
struct Trial {
    node: String,
    /// From the request until the application was ready there, which includes its stop on the last machine.
    duration_ms: u128,
    failure: Option<String>,
}

async fn try_move(client: &Client, named: &Named, node: &str) -> Result<(), Failure> {
    let began = Instant::now();
    let mut status = move_to(named, Some(node.to_owned())).await?;
    let _progress = Progress::start(format!("waiting for {} on {node}", named.name));
    while matches!(status.state, ApplicationState::Starting | ApplicationState::Stopping)
        && began.elapsed() < MOVE_TIMEOUT
    {
        status = client
            .send(&GetApplication { name: named.name.clone(), after: Some(status.index) })
            .await?;
    }
    if status.state == ApplicationState::Running && status.node.as_deref() == Some(node) {
        return Ok(());
    }
    let why = views::trouble(&status).unwrap_or_else(|| format!("it is {}", status.state.word()));
    Err(Failure::new(Exit::Unavailable, why))
}

/// Waits until the application, and those that have moved with it, have worked on this node for some seconds.
async fn await_proof(client: &Client, name: &str, node: &str) -> Result<(), Failure> {
    let _progress = Progress::start(format!("watching {name} on {node}"));
    let mut proofs: BTreeMap<String, Proof> = BTreeMap::new();
    let began = Instant::now();
    loop {
        let status = client.send(&GetStatus {}).await?;
        let ties = status
            .applications
            .iter()
            .find(|one| one.name == name)
            .map_or_default(ApplicationStatus::ties);
        let is_member = |one: &&ApplicationStatus| {
            one.name == name
                || (one.state != ApplicationState::Stopped
                    && (ties.contains(&one.name) || one.ties().iter().any(|it| *it == name)))
        };
        let mut is_done = true;
        for one in status.applications.iter().filter(is_member) {
            let proof = proofs.entry(one.name.clone()).or_default();
            let is_here = one.node.as_deref() == Some(node);
            let verdict = if is_here || proof.was_ready() { proof.judge(one) } else { None };
            let is_hopeless = one.state == ApplicationState::Failed
                || began.elapsed() > MOVE_TIMEOUT
                || (one.name == name && !is_here);
            match verdict.or_else(|| {
                is_hopeless.then(|| {
                    Err(views::trouble(one)
                        .unwrap_or_else(|| format!("it is {}", one.state.word())))
                })
            }) {
                Some(Ok(())) => {}
                Some(Err(why)) if one.name == name => {
                    return Err(Failure::new(Exit::Unavailable, why));
                }
                Some(Err(why)) => {
                    return Err(Failure::new(Exit::Unavailable, format!("{}: {why}", one.name)));
                }
                None => is_done = false,
            }
        }
        if is_done {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub fn run(named: &Named) -> Result<(), Failure> {
    block_on(async {
        let client = named.common.target.client().await?;
        let name = &named.name;
        let status = client.send(&GetApplication { name: name.clone(), after: None }).await?;
        let unavailable = |why: String| Failure::new(Exit::Unavailable, why);
        let home = status.node.filter(|_| status.state == ApplicationState::Running);
        let home = home.ok_or_else(|| {
            unavailable(format!("{name} is {}, so it cannot be tested", status.state.word()))
        })?;
        if status.standbys.is_empty() {
            return Err(unavailable(format!(
                "{name} has no standby; litefs-py app list says more"
            )));
        }
        let mut trials = Vec::new();
        for node in status.standbys.into_iter().chain([home]) {
            let began = Instant::now();
            let mut outcome = try_move(&client, named, &node).await;
            let duration = began.elapsed();
            if outcome.is_ok() {
                outcome = await_proof(&client, name, &node).await;
            }
            let failure = outcome.err().map(|it| it.message);
            if !named.common.json {
                print(&match &failure {
                    None => {
                        format!("{node}: running after {:.1} s\n", duration.as_secs_f64())
                    }
                    Some(why) => format!("{node}: failed: {why}\n"),
                })?;
            }
            trials.push(Trial { node, duration_ms: duration.as_millis(), failure });
        }
        if named.common.json {
            print(&json(&trials)?)?;
        }
        let failed: Vec<_> =
            trials.iter().filter(|it| it.failure.is_some()).map(|it| &*it.node).collect();
        if failed.is_empty() {
            Ok(())
        } else {
            Err(unavailable(format!("{name} did not run on {}", failed.join(", "))))
        }
    })
}
