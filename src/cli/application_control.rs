//! Asks the cluster to start, stop or move an application.

use serde_json::Value;

use crate::Failure;
use crate::progress::Progress;
use crate::target::Target;
use litefs_py_applications::WAIT;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_mesh::http::percent_encode;

/// Returns the status when the application has done it, or after the longest wait, which it shows to the user.
pub async fn request_with_progress(
    target: &Target,
    name: &str,
    verb: &str,
    body: Option<&Value>,
) -> Result<ApplicationStatus, Failure> {
    let _progress = Progress::start(format!("waiting for {name} to {verb}"));
    let path = format!("/applications/{}/{verb}?{WAIT}", percent_encode(name));
    target.client().await?.post(&path, body).await
}
