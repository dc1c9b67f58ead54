//! Decides when the node of `litefs-py serve` may be used.

use std::time::Duration;

use tokio::time::sleep;

use crate::progress::StatusLine;
use crate::seed::entry::has_joined;
use crate::seed::host::OwnMachine;
use litefs_py_api::requests::{Barrier, Timeout};
use litefs_py_base::engine::{MemberRole, Status};

pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the node has all data, and is one of a cluster that most peers belong to. Before that, the application would
/// show an empty database, or accept writes that the founder alone has.
pub async fn wait_until_current(own: &OwnMachine) {
    let mut progress = StatusLine::default();
    loop {
        match check_current(own).await {
            Ok(()) => return,
            Err(why) => progress.report(&format!("waiting until {why}")),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The error says what has to happen first.
async fn check_current(own: &OwnMachine) -> Result<(), &'static str> {
    let status = own.status().await.ok().filter(has_joined);
    let Status { members, .. } = status.ok_or("the node is ready and votes")?;
    let voters = members.iter().filter(|member| member.role != MemberRole::Learner).count();
    if 2 * voters <= own.seed.machines.len() {
        return Err("most peers have joined");
    }
    own.target
        .send(&Barrier { timeout: Timeout::DEFAULT })
        .await
        .map(drop)
        .map_err(|_| "the node has caught up")
}
