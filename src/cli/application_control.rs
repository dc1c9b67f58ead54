//! Asks the cluster to start, stop or move an application.

use std::time::Duration;

use serde_json::Value;

use crate::Failure;
use crate::progress::Progress;
use crate::target::Target;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_mesh::http::percent_encode;

/// The query for the longest wait that the API allows.
pub const WAIT: &str = "timeout=60s";

/// A service may take 5 minutes for its stop.
pub const STOP_TIMEOUT: Duration = Duration::from_mins(6);

/// Returns the status when the application has done it, or when the timeout in the query `wait` has passed.
pub async fn request(
    target: &Target,
    name: &str,
    verb: &str,
    body: Option<&Value>,
    wait: &str,
) -> Result<ApplicationStatus, Failure> {
    let path = format!("/applications/{}/{verb}?{wait}", percent_encode(name));
    target.client().await?.post(&path, body).await
}

/// Like [`request`], with the longest wait, which it shows to the user.
pub async fn request_with_progress(
    target: &Target,
    name: &str,
    verb: &str,
    body: Option<&Value>,
) -> Result<ApplicationStatus, Failure> {
    let _progress = Progress::start(format!("waiting for {name} to {verb}"));
    request(target, name, verb, body, WAIT).await
}
