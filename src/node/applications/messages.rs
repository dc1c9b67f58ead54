//! What nodes ask each other about applications, in JSON.

use serde::{Deserialize, Serialize};

use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationAction, ApplicationError, GuardAnswer};
use litefs_py_base::releases::OperationAction;
use litefs_py_logic::cluster::applications::{Report, Worker};
use litefs_py_mesh::{Call, calls};

/// The number that the calls to the leader about applications share.
pub const APPLICATIONS_METHOD: u8 = GuardCall::NUMBER;

calls! {
    /// This is what my guard reports.
    pub GuardCall = 87: Json<Report> as "Report" => Json<Result<Heard, ApplicationError>>;
    /// Carry out an operator's request about an application.
    pub ActCall = 87: Json<Act> as "Act" => Json<Result<Logged, ApplicationError>>;
    /// Move all applications away from a node, or let them return.
    pub DrainCall = 87: Json<Drain> as "Drain" => Json<Result<Logged, ApplicationError>>;
    /// A process on my machine takes this step of an operation.
    pub OperateCall = 105: Json<Operate> => Json<Result<Logged, ApplicationError>>;
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Operate {
    pub name: String,
    pub worker: Worker,
    pub action: OperationAction,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Act {
    pub name: String,
    pub action: ApplicationAction,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Drain {
    pub node: NodeId,
    pub is_drained: bool,
}

/// The change is in the log, at this index or before.
#[derive(Debug, Serialize, Deserialize)]
pub enum Logged {
    Done { index: u64 },
}

/// The leader's answer to a guard's report.
#[derive(Debug, Serialize, Deserialize)]
pub enum Heard {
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
        let fence = GuardCall::write_answer(&Ok(Heard::Fence { index: 9 }));
        assert_eq!(fence.unwrap(), r#"{"Ok":{"Fence":{"index":9}}}"#);
    }
}
