//! The *approvals* by which root allows the machines of a cluster to run the definitions of applications.
//!
//! A *definition* describes how to run an application, and runs code as root. Its content is on the mount, which
//! anybody can change who may restore a file through the API. So a machine runs a definition only if its hash is in an
//! approval. That is in the Raft log, and gets there only with a [`RootTicket`](crate::root_ticket::RootTicket). The
//! node keeps a copy of all approvals in its data directory, so that the *guards*, which supervise the applications,
//! need neither a quorum nor the API to read them.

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

/// The approval of each application, by the application's name.
pub type Approvals = BTreeMap<String, Approval>;

/// Reads the node's copy. Without the file, there are no approvals.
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
