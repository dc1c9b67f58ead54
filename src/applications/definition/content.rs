//! What a definition contains.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::claims::Claims;
use super::code::Code;
use super::project_copy::{PinnedImage, ProjectCopy};
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::isolation::Origin;
use litefs_py_guard::mode::Mode;
use litefs_py_guard::observation::{Observed, list};
use litefs_py_guard::options::Options;

/// As many as Docker shows.
const SHORT_HASH_DIGITS: usize = 12;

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
    /// What was seen of the application when the definition was made. See [`Self::mode`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<Observed>,
    /// Only a clone has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// What was seen of the code that each machine has for itself. No guard reads it, and version 0.5 has not recorded it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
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
            origin: None,
            code: None,
        }
    }

    /// The mode of its guards.
    pub fn mode(&self) -> Mode {
        match (self.observed.clone().map(Box::new), self.origin.clone()) {
            (observed, Some(origin)) => {
                Mode::Cloned(observed.unwrap_or_default(), Box::new(origin))
            }
            (Some(observed), None) => Mode::Adopted(observed),
            (None, None) => Mode::Defined,
        }
    }

    /// Whether it is a command without directories of its own.
    pub fn is_plain(&self) -> bool {
        !self.command.is_empty() && self.places.is_empty()
    }

    /// Whether only the machines on which the two were made differ.
    pub fn is_same_as(&self, other: &Self) -> bool {
        *self == Self { node: self.node.clone(), ..other.clone() }
    }

    /// The names of its images that never mean other ones.
    pub fn image_references(&self) -> BTreeSet<&str> {
        self.images().map(|image| image.reference.as_str()).collect()
    }

    /// Whether the user has given both the same options, commands and files, whatever their images are.
    pub fn has_input_of(&self, other: &Self) -> bool {
        let files = |it: &Self| it.project.as_ref().map(|project| project.archive.clone());
        let paths = |it: &Self| it.code.as_ref().map(|code| code.paths.clone());
        (&self.given, &self.command, files(self)) == (&other.given, &other.command, files(other))
            && paths(self).zip(paths(other)).is_none_or(|(own, its)| own == its)
    }

    /// Why this machine would not run this definition's code if it replaced a `later` one now.
    pub fn why_code_is_replaced(&self, later: &Self, data: &Path) -> Option<String> {
        let [own, later] = [self, later].map(|it| it.code.clone().unwrap_or_default());
        own.why_replaced(&later, data)
    }

    /// Why its instances cannot be replaced by those of the `next` definition one after the other. Returns `None` if they can.
    pub fn obstacle_to_rolling(&self, next: &Self) -> Option<&'static str> {
        let (own, its) = (&self.options, &next.options);
        let obstacles = [
            (!own.every_machine || !its.every_machine, "--every-machine changes"),
            (self.places != next.places, "other directories are replicated"),
            (own.listen != its.listen, "--listen changes"),
            (own.address != its.address || own.interface != its.interface, "--address changes"),
            (own.proxy_protocol != its.proxy_protocol, "--proxy-protocol changes"),
            (own.prefer != its.prefer, "--prefer changes"),
            (own.lease != its.lease, "--lease changes"),
            (own.keep_running != its.keep_running, "--keep-running changes"),
            (own.user != its.user, "--user changes"),
        ];
        obstacles.into_iter().find_map(|(applies, why)| applies.then_some(why))
    }

    /// Its images, its units or its command, for people.
    pub fn software(&self) -> String {
        let Some(project) = &self.project else {
            let units = self.options.unit.iter().map(|unit| unit.0.as_str());
            return units
                .chain(self.command.iter().map(String::as_str))
                .collect::<Vec<_>>()
                .join(" ");
        };
        // A name such as `latest` does not tell two releases apart.
        list(project.images.iter().map(|image| {
            let hash = image.reference.rsplit(':').next().unwrap_or_default();
            format!("{} ({})", image.name, hash.get(..SHORT_HASH_DIGITS).unwrap_or(hash))
        }))
    }

    pub(super) fn images(&self) -> impl Iterator<Item = &PinnedImage> {
        self.project.iter().flat_map(|project| &project.images)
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
        // A clone has its own network, and its own view of the paths.
        if self.origin.is_some() {
            return Claims::of(&self.options, None, &[], project);
        }
        Claims::of(&self.options, self.observed.as_ref(), &self.places, project)
    }
}
