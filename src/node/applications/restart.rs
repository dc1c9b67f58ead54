//! Restarts the instances of an application for `litefs-py app restart`.
//!
//! An instance keeps its grant, the right to run, and with it its epoch. So it stays on its machine, and an interrupted
//! command leaves nothing stopped. The node of that machine puts a restart id into its answers to the guard that
//! supervises the instance. The guard reports the last id that it has seen when it starts an instance.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::coordinator::Coordinator;
use super::guards::Guards;
use super::messages::unavailable;
use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationError, ApplicationState};
use litefs_py_logic::cluster::applications::Conflict;
use litefs_py_mesh::{Call, calls};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, ApplicationError>;

calls! {
    /// Asks the node of an instance to restart it. The answer comes when the new instance is ready, or after the
    /// timeout.
    pub RestartCall = 110: Json<RestartRequest> => Json<Result<()>>;
}

/// A request to restart the instance of one epoch.
#[derive(Serialize, Deserialize)]
pub struct RestartRequest {
    name: String,
    epoch: u64,
    /// How long to wait for the new instance to be ready.
    time: Duration,
}

impl RestartRequest {
    /// Returns a request for each instance, with the node that has to carry it out. Fails if none runs, or during an
    /// operation such as an update.
    pub fn for_instances(
        coordinator: &Coordinator,
        name: &str,
        time: Duration,
    ) -> Result<Vec<(Self, NodeId)>> {
        let all = coordinator.applications();
        let application = all.get(name).ok_or_else(|| ApplicationError::Unknown(name.into()))?;
        if let Some(operation) = all.operation(name) {
            let conflict = Conflict::Operation(operation.release.kind);
            return Err(ApplicationError::Refused(format!("cannot restart {name}: {conflict}")));
        }
        let state = application.state();
        let staying =
            application.all_grants().filter(|it| !application.must_give_up_grant_on(it.node));
        let requests: Vec<_> = staying
            .map(|it| (Self { name: name.to_owned(), epoch: it.epoch, time }, it.node))
            .collect();
        if requests.is_empty() {
            let advice = if state == ApplicationState::Stopped {
                format!("litefs-py app start {name} starts it")
            } else {
                "litefs-py app list shows how it continues".to_owned()
            };
            let why = format!("cannot restart {name}: it is {}; {advice}", state.as_str());
            return Err(ApplicationError::Refused(why));
        }
        Ok(requests)
    }

    pub async fn send(&self, coordinator: &Coordinator, node: NodeId) -> Result<()> {
        let answer =
            RestartCall::call(&coordinator.context.peers, node, self, self.time + ANSWER_TIMEOUT)
                .await;
        answer.map_err(|error| unavailable(&error))?
    }

    /// Restarts the instance on this machine, and waits until it is ready again.
    pub async fn carry_out(&self, coordinator: &Coordinator, guards: &Guards) -> Result<()> {
        let Self { name, epoch, time } = self;
        let deadline = Instant::now() + *time;
        guards.request_restart(name, *epoch);
        while !guards.has_restarted(name, *epoch) {
            let why = if coordinator.applications().node_of_epoch(name, *epoch).is_none() {
                "has left its machine instead of coming back"
            } else if Instant::now() >= deadline {
                "is not ready again yet"
            } else {
                sleep(POLL_INTERVAL).await;
                continue;
            };
            return Err(unavailable(&format!("{name} {why}; see litefs-py app logs {name}")));
        }
        Ok(())
    }
}
