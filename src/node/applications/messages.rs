//! What nodes ask each other about applications, in JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationAction, ApplicationError, GuardAnswer};
use litefs_py_logic::cluster::applications::Report;
use litefs_py_members::Peers;
use litefs_py_mesh::{CallError, Endpoint, Json};

/// Earlier versions do not know this call.
pub type ApplicationsCall = Endpoint<87, Json<Request>, Json<Result<Answer, ApplicationError>>>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// To any node. An earlier version does not know the method.
    IsSupported,
    /// This and the following requests go to the leader.
    Report(Box<Report>),
    Act {
        name: String,
        action: ApplicationAction,
    },
    Drain {
        node: NodeId,
        is_drained: bool,
    },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// The change is in the log, at this index or before.
    Done {
        index: u64,
    },
    /// The node has to fence its handles in the state of this index, and report again.
    Fence {
        index: u64,
    },
    Guard(GuardAnswer),
}

pub fn unavailable(why: &(impl ToString + ?Sized)) -> ApplicationError {
    ApplicationError::Unavailable(why.to_string())
}

pub fn keeps_changing() -> ApplicationError {
    unavailable("the application keeps changing; try again")
}

fn too_old(member: &str) -> ApplicationError {
    ApplicationError::Refused(format!(
        "{member} runs a version of litefs-py that has no applications; upgrade all members first"
    ))
}

impl Request {
    /// `name` is the name of `node`, for messages.
    pub async fn send(
        &self,
        peers: &Peers,
        (node, name): (NodeId, &str),
        timeout: Duration,
    ) -> Result<Answer, ApplicationError> {
        match ApplicationsCall::call(peers, node, self, timeout).await {
            Ok(answer) => answer,
            Err(CallError::UnknownMethod { .. }) => Err(too_old(name)),
            Err(error) => Err(unavailable(&error)),
        }
    }
}
