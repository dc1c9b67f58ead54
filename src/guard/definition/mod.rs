//! Applications that are defined once for all machines (docs/internals/decisions/definitions-and-approvals.md).
//!
//! A [`Definition`] has the options of the application's guards. For a Compose project, it also has a [`capture`] of
//! the project. The [`store`] keeps definitions on the mount, and each machine makes an [`installation`] of the one that
//! root has approved. The [`adoption`] of an application copies its data to the mount, and the [`handback`] copies it out
//! again. All calls block, except those that are async.

mod adoption;
mod capture;
mod copying;
mod handback;
mod installation;
mod store;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use adoption::{Adoption, Content};
pub use capture::{Capture, ProjectCopy, provide_images, pull_images};
pub use copying::Progress;
pub use handback::{Handback, shell_word};
pub use installation::{Installation, SERVICE};
pub use store::Store;

use super::error::GuardError;

const FORMAT: u32 = 1;

/// Options of `litefs-py run` by their long names, each with its values. A switch has none.
pub type Options = BTreeMap<String, Vec<String>>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    format: u32,
    /// The node on whose machine it was made.
    pub node: String,
    /// The options as the user gave them, with absolute paths.
    pub given: Options,
    /// The options of the guards. All that was derived on one machine is spelled out in them.
    pub options: Options,
    pub command: Vec<String>,
    /// The replicated directories, relative to the application's directory.
    pub places: Vec<PathBuf>,
    pub project: Option<ProjectCopy>,
}

impl Definition {
    pub fn new(node: &str, given: Options, command: Vec<String>) -> Self {
        let (node, options) = (node.to_owned(), given.clone());
        Self { format: FORMAT, node, given, options, command, places: Vec::new(), project: None }
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let value: serde_json::Value = serde_json::from_slice(bytes)?;
        if value["format"] != FORMAT {
            return Err(io::Error::other(
                "it is of a later version of litefs-py; upgrade this machine",
            ));
        }
        Ok(serde_json::from_value(value)?)
    }
}

/// The error of an operation on a file.
fn failed(what: &'static str, path: &Path) -> impl Fn(io::Error) -> GuardError {
    let path = path.to_owned();
    move |source| GuardError::File { what, path: path.clone(), source }
}

/// Removes a directory with all that is in it, if it exists.
fn remove_tree(path: &Path) -> Result<(), GuardError> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every release must read the definitions of all earlier ones.
    #[test]
    fn the_format_of_version_1_is_unchanged() {
        let stored = concat!(
            r#"{"format":1,"node":"n1","given":{"keep-running":[]},"options":{"data":["/litefs/a"]},"command":[],"#,
            r#""places":["volumes/a"],"project":{"files":["/a/compose.yaml"],"archive":"00","model":{"name":"a"},"#,
            r#""images":[{"name":"a:1","reference":"a@sha256:0","archive":null}]}}"#
        );
        let definition = Definition::decode(stored.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&definition).unwrap(), stored);
        let later = Definition::decode(br#"{"format":2}"#).unwrap_err();
        assert!(later.to_string().contains("upgrade"));
    }
}
