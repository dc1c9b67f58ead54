//! Rule 80: the definitions of applications that root has approved.
//!
//! A definition runs code as root. Its content is on the mount, which the API can change by a restore. Its approval is in
//! the log, and gets there only as a [`Request`] in a node's data directory, where nobody but root and the node writes. The
//! node keeps a copy of all approvals there, so that the guards need neither a quorum nor the API to read them.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::durable;

const FILE: &str = "approvals.json";
/// The name of a request is this, followed by the id of its process.
const REQUEST_PREFIX: &str = "approval-request-";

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

/// What root asks the node to put into the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub name: String,
    pub approval: Approval,
}

/// The file of a [`Request`]. It is removed when this is dropped.
pub struct HandedIn(PathBuf);

impl Drop for HandedIn {
    fn drop(&mut self) {
        // The node may have removed it already.
        let _ = fs::remove_file(&self.0);
    }
}

impl Request {
    /// Leaves the request where the node finds it when it is next asked for the approvals.
    pub fn hand_in(&self, data_dir: &Path) -> io::Result<HandedIn> {
        let name = format!("{REQUEST_PREFIX}{}", std::process::id());
        durable::write_with_mode(data_dir, &name, 0o600, &serde_json::to_vec(self)?)?;
        Ok(HandedIn(data_dir.join(name)))
    }

    /// Removes all requests from the directory, and returns those that can be read. Their commands report the others as
    /// not approved.
    pub fn take_all(data_dir: &Path) -> io::Result<Vec<Self>> {
        let mut requests = Vec::new();
        for entry in fs::read_dir(data_dir)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(REQUEST_PREFIX) {
                let file = HandedIn(entry.path());
                let bytes = fs::read(&file.0).unwrap_or_default();
                requests.extend(serde_json::from_slice::<Self>(&bytes).ok());
            }
        }
        Ok(requests)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_taken_once_and_not_after_its_command_has_given_up() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path();
        let approval = Approval { revision: 1, definition: None };
        let request = Request { name: "web".into(), approval };
        drop(request.hand_in(data_dir).unwrap());
        assert_eq!(Request::take_all(data_dir).unwrap(), []);
        let _waiting = request.hand_in(data_dir).unwrap();
        assert_eq!(Request::take_all(data_dir).unwrap(), [request]);
        write(data_dir, &Approvals::new()).unwrap();
        assert_eq!(fs::read_dir(data_dir).unwrap().count(), 0);
    }
}
