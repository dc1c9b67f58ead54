//! The calls about applications that a node sends to the Raft leader, and their messages in JSON.

use serde::{Deserialize, Serialize};

use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationAction, ApplicationError, GuardAnswer};
use litefs_py_base::releases::OperationAction;
use litefs_py_logic::cluster::applications::{Report, Worker};
use litefs_py_mesh::{Call, calls};

/// The number that the calls to the leader about applications share.
pub const APPLICATIONS_METHOD: u8 = GuardCall::NUMBER;

calls! {
    /// Passes on the report of a guard, the process that supervises an application on the sender's machine.
    pub GuardCall = 87: Json<Report> as "Report" => Json<Result<ReportOutcome, ApplicationError>>;
    /// Passes on an operator's action on an application.
    pub ActCall = 87: Json<ActionRequest> as "Act" => Json<Result<ChangeCommitted, ApplicationError>>;
    /// Moves all applications away from a node, or lets them return.
    pub DrainCall = 87: Json<DrainRequest> as "Drain" => Json<Result<ChangeCommitted, ApplicationError>>;
    /// Passes on a step of an operation, such as an update, that a process on the sender's machine carries out.
    pub OperateCall = 105: Json<StepRequest> => Json<Result<ChangeCommitted, ApplicationError>>;
}

/// One step of an operation on the application `name`, with the process that takes it.
#[derive(Debug, Serialize, Deserialize)]
pub struct StepRequest {
    pub name: String,
    pub worker: Worker,
    pub action: OperationAction,
}

/// An operator's request to move, stop, start or forget the application `name`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ActionRequest {
    pub name: String,
    pub action: ApplicationAction,
}

/// A request to keep all applications off a node, or to allow them there again.
#[derive(Debug, Serialize, Deserialize)]
pub struct DrainRequest {
    pub node: NodeId,
    pub is_drained: bool,
}

/// The leader's confirmation that a change is in the log, at this index or before.
#[derive(Debug, Serialize, Deserialize)]
pub enum ChangeCommitted {
    Done { index: u64 },
}

/// The leader's answer to a guard's report.
#[derive(Debug, Serialize, Deserialize)]
pub enum ReportOutcome {
    /// The node has to revoke the write access of all handles that are open in the application's directory, and then
    /// send the report again. `index` is the log entry that last changed the application.
    Fence { index: u64 },
    /// The answer that the node passes on to its guard.
    Guard(GuardAnswer),
}

/// An error after which the request may be repeated.
pub fn unavailable(why: &(impl ToString + ?Sized)) -> ApplicationError {
    ApplicationError::Unavailable(why.to_string())
}

pub fn keeps_changing() -> ApplicationError {
    unavailable("the application keeps changing; try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_unchanged() {
        let done = br#"{"Ok":{"Done":{"index":9}}}"#;
        ActCall::assert_wire(87, br#"{"Act":{"name":"web","action":"Stop"}}"#, done);
        let drain = br#"{"Drain":{"node":2,"is_drained":true}}"#;
        DrainCall::assert_wire(87, drain, br#"{"Err":{"Unknown":"web"}}"#);
        let operate = br#"{"name":"web","worker":{"node":2,"number":7},"action":"pause"}"#;
        OperateCall::assert_wire(105, operate, done);
        assert_eq!((GuardCall::NUMBER, GuardCall::TAG), (87, Some("Report")));
        let fence = GuardCall::write_answer(&Ok(ReportOutcome::Fence { index: 9 }));
        assert_eq!(fence.unwrap(), r#"{"Ok":{"Fence":{"index":9}}}"#);
    }
}
