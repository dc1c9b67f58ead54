//! Rule 80: the definitions of applications that root has approved.
//!
//! A definition runs code as root. Its content is on the mount, which the API can change by a restore. Its approval is in
//! the log, and gets there only with a [`RootTicket`](crate::root_ticket::RootTicket). The node keeps a copy of all approvals
//! in its data directory, so that the guards need neither a quorum nor the API to read them.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::durable;

const FILE: &str = "approvals.json";

/// The definition by which the machines run an application.
// The greater of two approvals wins, so the order of the fields matters.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
pub struct Approval {
    /// It grows with each change.
    pub revision: u64,
    /// The id of the definition, which is a hash of its content. It is null if the application was removed.
    pub definition: Option<String>,
}

/// By the names of the applications.
pub type Approvals = BTreeMap<String, Approval>;

pub fn read(data_dir: &Path) -> io::Result<Approvals> {
    match fs::read(data_dir.join(FILE)) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Approvals::new()),
        Err(error) => Err(error),
    }
}

/// Replaces the node's copy, unless that is equal.
pub fn write(data_dir: &Path, all: &Approvals) -> io::Result<()> {
    if read(data_dir).is_ok_and(|stored| stored == *all) {
        return Ok(());
    }
    durable::write_with_mode(data_dir, FILE, 0o600, &serde_json::to_vec(all)?)
}
