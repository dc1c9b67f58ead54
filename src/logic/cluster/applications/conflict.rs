//! Why the leader refuses a request about an application, in the words that the user sees.

use litefs_py_base::applications::APPLICATIONS_MAX;
use litefs_py_base::releases::ReleaseKind;

/// Why a guard or an operator is refused. The caller adds what was requested.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error(
        "its directory overlaps {directory}, which belongs to {other}; choose another, or run litefs-py app forget {other}"
    )]
    Directory { other: String, directory: String },
    #[error("its address belongs to {0}; choose another, or run litefs-py app forget {0}")]
    Address(String),
    #[error("a cluster has at most {APPLICATIONS_MAX} applications; forget one")]
    TooMany,
    #[error(
        "its other guards run with a different {0}; use the same on all machines, or stop all guards to change it"
    )]
    Options(&'static str),
    #[error("it is stopped; start it first")]
    Stopped,
    #[error("no guard is ready there; start litefs-py run on that machine, or read its log")]
    NoGuard,
    #[error("no other machine can take it; start its guard on one, or undrain one")]
    NoStandby,
    #[error("that node is drained; run litefs-py app undrain first")]
    Drained,
    #[error("that machine has an older version than {0}, which has already run; upgrade it")]
    Version(String),
    #[error(
        "it runs together with {0}, which that machine cannot run; litefs-py app list says why"
    )]
    Partner(String),
    #[error(
        "{name} keeps data in {path}, which would stay behind; give it --replicate or --local for that, as with litefs-py app update {name} on its machine"
    )]
    LeftBehind { name: String, path: String },
    #[error("its guards are still running; stop them first")]
    InUse,
    #[error("this guard has run under another history of the cluster; start it again")]
    History,
    #[error("its {} is under way; wait for the end, which litefs-py app history shows", .0.as_str())]
    Operation(ReleaseKind),
}
