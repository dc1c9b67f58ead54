//! Asks the cluster to bring the backup up to date, and waits for that.

use std::time::{Duration, Instant};

use hyper::{Method, StatusCode};

use crate::client::CHANGE_TIMEOUT;
use crate::output::show_progress;
use crate::target::Target;
use crate::{Failure, block_on};
use litefs_py_base::engine::{BackupRequest, BackupStatus};

/// How long one request waits. The first copy of a large database takes many requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long the backup of what a command is about to replace may take.
pub const BACKUP_TIMEOUT: Duration = Duration::from_mins(1);

pub fn back_up_within_timeout(
    node: &Target,
    request: &BackupRequest,
) -> Result<Vec<BackupStatus>, Failure> {
    back_up(node, request, BACKUP_TIMEOUT)
}

pub fn back_up(
    node: &Target,
    request: &BackupRequest,
    timeout: Duration,
) -> Result<Vec<BackupStatus>, Failure> {
    let began = Instant::now();
    let body = serde_json::json!(request).to_string();
    block_on(async {
        let client = node.client().await?;
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            let path = format!("/backup?timeout={}ms", left.min(REQUEST_TIMEOUT).as_millis());
            let answer = client.ask(Method::POST, &path, Some(body.clone()), CHANGE_TIMEOUT).await;
            show_progress("");
            let answer = answer?;
            if answer.code != StatusCode::SERVICE_UNAVAILABLE || began.elapsed() >= timeout {
                return answer.read(&client.address);
            }
            show_progress(&format!("{} s: {}", began.elapsed().as_secs(), answer.message()));
            tokio::time::sleep(RETRY_DELAY).await;
        }
    })
}
