//! What a definition contains, and how it is stored.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::claims::Claims;
use super::project_copy::ProjectCopy;
use crate::compose::config::Config;
use crate::observation::Observed;
use crate::options::Options;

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
        let Some(project) = &self.project else { return self.claims_with(None) };
        match project.config() {
            Ok(config) => self.claims_with(Some((&config, project.directory()))),
            Err(_) => self.claims_with(None),
        }
    }

    /// `project` is the definition's own, or the one that it is about to get, with the user's directory.
    pub(super) fn claims_with(&self, project: Option<(&Config, &Path)>) -> Claims {
        Claims::of(&self.options, self.observed.as_ref(), &self.places, project)
    }

    pub(super) fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&Stored {
            format: FORMATS[usize::from(self.observed.is_some())],
            definition: self,
        })
    }

    pub(super) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let value: serde_json::Value = serde_json::from_slice(bytes)?;
        if FORMATS.iter().all(|known| value["format"] != *known) {
            return Err(io::Error::other(
                "it is of a later version of litefs-py; upgrade this machine",
            ));
        }
        Ok(serde_json::from_value(value)?)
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
