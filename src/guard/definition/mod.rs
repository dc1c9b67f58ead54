//! Applications that are defined once for all machines (docs/internals/decisions/definitions-and-approvals.md).
//!
//! A [`Definition`] has the options of the application's guards, and what an [`observer`] has seen of it. For a Compose
//! project, it also has a [`capture`] of the project. The [`store`] keeps definitions on the mount, and each machine makes an
//! [`installation`] of the one that root has approved, with an [`editable`] project. No two have the same [`claims`].
//!
//! The [`adoption`] of an application stops the [`original`] for the end of the [`transfer`] of its data, and the
//! [`handback`] copies that out again. Both use a [`mirror`], and so does the copy from which to [`undo`] an update. All calls
//! block, except those that are async.

mod adoption;
mod capture;
mod claims;
pub(crate) mod editable;
mod handback;
mod installation;
mod mirror;
mod observer;
mod original;
mod store;
pub(crate) mod transfer;
mod undo;

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use adoption::{Adoption, Content, Wishes};
pub use capture::{Capture, ProjectCopy, provide_images};
pub use claims::Claims;
pub use handback::{Handback, shell_word};
pub use installation::{Installation, SERVICE};
pub use mirror::Progress;
pub use store::Store;
pub use transfer::{Transfer, check_complete};
pub use undo::{UndoCopy, has_room_to_undo, keep_failed};

use super::error::GuardError;
use super::observation::Observed;
use super::options::Options;

/// A definition has the second format if it has an observation. A machine that would ignore that must not run it.
const FORMATS: [u32; 2] = [1, 2];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Definition {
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
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<Observed>,
}

#[derive(Serialize)]
struct Stored<'a> {
    format: u32,
    #[serde(flatten)]
    definition: &'a Definition,
}

impl Definition {
    pub fn new(node: &str, given: Options, command: Vec<String>) -> Self {
        let options = given.clone();
        Self {
            node: node.to_owned(),
            given,
            options,
            command,
            places: Vec::new(),
            project: None,
            observed: None,
        }
    }

    /// Whether only the machines on which the two were made differ.
    pub fn is_same_as(&self, other: &Self) -> bool {
        *self == Self { node: self.node.clone(), ..other.clone() }
    }

    /// Whether it runs other programs or images, which may change the format of the data.
    pub fn has_other_software_than(&self, earlier: &Self) -> bool {
        let images = |it: &Self| {
            it.project
                .iter()
                .flat_map(|project| &project.images)
                .map(|image| image.reference.clone())
                .collect::<Vec<_>>()
        };
        self.command.first() != earlier.command.first() || images(self) != images(earlier)
    }

    pub fn claims(&self) -> Claims {
        let config = self
            .project
            .as_ref()
            .and_then(|project| Some((project.config().ok()?, project.directory())));
        Claims::of(self, config.as_ref().map(|(config, directory)| (config, *directory)))
    }

    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&Stored {
            format: FORMATS[usize::from(self.observed.is_some())],
            definition: self,
        })
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let value: serde_json::Value = serde_json::from_slice(bytes)?;
        if FORMATS.iter().all(|known| value["format"] != *known) {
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
        assert_eq!(definition.encode().unwrap(), stored.as_bytes());
        let later = Definition::decode(br#"{"format":3}"#).unwrap_err();
        assert!(later.to_string().contains("upgrade"));
    }
}
