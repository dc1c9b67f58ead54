//! The messages about the applications that a cluster fails over from machine to machine.
//!
//! | Module | Subject |
//! |---|---|
//! | `options` | The name and the options of an application, and their limits |
//! | `status` | What the API reports to operators |
//! | `guard_protocol` | What each machine's *guard*, the process that supervises the application, tells the leader |
//! | `write_behind` | How a guard waits until a quorum has the application's writes |
//! | `log` | Reading an application's log |
//!
//! This file has the operator's requests, and the paths and headers on which several programs agree.

mod guard_protocol;
mod log;
mod options;
mod status;
mod write_behind;

use serde::{Deserialize, Serialize};

pub use guard_protocol::{
    ClientSources, GuardAnswer, GuardFindings, GuardReport, InstanceReport, REPORTED_TEXTS_MAX,
};
pub use log::{ApplicationLog, LogLine, LogRequest};
pub use options::{
    APPLICATIONS_MAX, ApplicationOptions, OptionFault, TEXT_BYTES_MAX, check_name,
    check_registration, is_valid_name, is_within,
};
pub use status::{ApplicationState, ApplicationStatus, InstanceStatus};
pub use write_behind::{SettleRequest, Settled};

/// The directory on the mount that holds the definitions of the applications.
pub const DEFINITIONS_DIRECTORY: &str = ".litefs-py-apps";

/// Each guard that runs as root has a directory here, under its application's name. Only root can write there.
pub const GUARDS_DIRECTORY: &str = "/run/litefs-py-guards";

/// This file in a guard's directory names the units whose journal is the application's log, one on each line.
pub const LOG_UNITS_FILE: &str = "log-units";

/// An application that `litefs-py app add` has added has a directory here, its *installation*, on each machine that can
/// run it. Only root can open those.
pub const INSTALLATIONS_DIRECTORY: &str = "/var/lib/litefs-py-apps";

/// While an instance runs, this socket in the application's installation takes the commands of `litefs-py app exec`.
pub const EXEC_SOCKET: &str = "exec.sock";

/// The value of the HTTP header `Upgrade` that asks for a tunnel whose data travel in chunks. Unlike a plain byte stream,
/// such a tunnel can also pass on that the client's connection was reset.
pub const CHUNKED_TUNNEL: &str = "litefs-py-chunks";

/// The header that has the address of the client for which a tunnel is opened.
pub const TUNNEL_CLIENT: &str = "x-forwarded-for";

/// What an operator can ask the cluster to do with an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplicationAction {
    /// Moves it to the machine of this node. Without a node, the cluster chooses one.
    Move {
        to: Option<String>,
    },
    Stop,
    /// Starts it. With `reset_version`, an older version than the last one may run.
    Start {
        reset_version: bool,
    },
    /// Removes it from the cluster's state.
    Forget,
}

/// Why a request about an application was not carried out. Each text says what failed and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApplicationError {
    #[error("there is no application {0:?}; litefs-py app list shows them")]
    Unknown(String),
    /// A retry would get the same answer.
    #[error("{0}")]
    Refused(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl From<crate::UpgradeUnfinished> for ApplicationError {
    fn from(error: crate::UpgradeUnfinished) -> Self {
        Self::Refused(error.to_string())
    }
}
