//! What only a machine itself knows about applications: its journal.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::journal;
use super::messages::unavailable;
use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationError, ApplicationLog, LogRequest};
use litefs_py_members::Peers;
use litefs_py_mesh::{Call, calls};

/// How much longer than its journalctl another node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, ApplicationError>;

calls! {
    /// Asks a node for lines of an application's log on its machine.
    pub LogCall = 91: Json<NamedLogRequest> => Json<Result<ApplicationLog>>;
}

/// A request for lines of the log of the application `name`.
#[derive(Serialize, Deserialize)]
pub struct NamedLogRequest {
    pub name: String,
    pub request: LogRequest,
}

impl NamedLogRequest {
    pub async fn answer(&self) -> Result<ApplicationLog> {
        journal::read(&self.name, &self.request).await
    }
}

/// Reads the log of an application on a member's machine.
pub async fn read_log(
    peers: &Peers,
    node: NodeId,
    request: NamedLogRequest,
) -> Result<ApplicationLog> {
    if node == peers.me() {
        return request.answer().await;
    }
    let timeout = journal::READ_TIMEOUT + ANSWER_TIMEOUT;
    LogCall::call(peers, node, &request, timeout).await.map_err(|error| unavailable(&error))?
}
