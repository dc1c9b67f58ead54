//! Asks the cluster to bring the backup up to date, and waits for that.

use std::time::{Duration, Instant};

use hyper::StatusCode;

use crate::output::show_progress;
use crate::target::NodeArgs;
use crate::{Failure, block_on};
use litefs_py_api::ClientError;
use litefs_py_api::requests::{BackUp, Json, Timeout};
use litefs_py_base::engine::{BackupRequest, BackupStatus};

/// How long one request waits. The first copy of a large database takes many requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long the backup of what a command is about to replace may take.
pub const BACKUP_TIMEOUT: Duration = Duration::from_mins(1);

/// Calls [`back_up`] with [`BACKUP_TIMEOUT`].
pub fn back_up_within_timeout(
    node: &NodeArgs,
    request: &BackupRequest,
) -> Result<Vec<BackupStatus>, Failure> {
    back_up(node, request, BACKUP_TIMEOUT)
}

/// Repeats the request until the backup has all that is committed or `timeout` has passed, and shows meanwhile what the
/// node waits for. Returns the states of the targets.
pub fn back_up(
    node: &NodeArgs,
    request: &BackupRequest,
    timeout: Duration,
) -> Result<Vec<BackupStatus>, Failure> {
    let began = Instant::now();
    block_on(async {
        let client = node.client().await?;
        loop {
            let left = timeout.saturating_sub(began.elapsed());
            let request =
                BackUp { timeout: Timeout(left.min(REQUEST_TIMEOUT)), body: Json(request.clone()) };
            let answer = client.send(&request).await;
            show_progress("");
            match answer {
                Err(ClientError::Refused {
                    code: StatusCode::SERVICE_UNAVAILABLE,
                    message,
                    ..
                }) if began.elapsed() < timeout => {
                    show_progress(&format!("{} s: {message}", began.elapsed().as_secs()));
                }
                answer => return Ok(answer?),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    })
}
