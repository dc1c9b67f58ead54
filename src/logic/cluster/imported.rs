//! What the entry that raises the version from 4 brings into the log.

use serde::{Deserialize, Serialize};

use super::{Claims, Cursors, Settings};
use litefs_py_base::approvals::Approvals;

/// What the members of a cluster of version 4 keep in files beside the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Imported {
    pub settings: Settings,
    pub cursors: Cursors,
    pub claims: Claims,
    pub approvals: Approvals,
}
