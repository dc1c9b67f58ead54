//! The [`Definition`] of an application: all that a machine needs to know in order to run it.
//!
//! `app add` and `app update` make a definition on one machine, and store it on the replicated mount. Once root has
//! approved it, the *guard* on each machine, the process that supervises the application, runs it. A definition never
//! changes, so each *release* of an application has its own. For a Compose project, it includes a [`ProjectCopy`].

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::code::Code;
use super::host_resources::HostResources;
use litefs_py_guard::address::AddressSpec;
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::isolation::Origin;
use litefs_py_guard::mode::Mode;
use litefs_py_guard::needs::Need;
use litefs_py_guard::observation::{Observed, list};
use litefs_py_guard::options::Options;

/// The number of digits of an image's hash that are shown, which is as many as Docker shows.
const SHORT_HASH_DIGITS: usize = 12;

/// The stored description of one release of an application.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    /// The node on whose machine it was made.
    pub node: String,
    /// The options as the user gave them, with absolute paths.
    pub given: Options,
    /// The options with which the guards run: the given ones, completed by all that was derived on the first machine.
    pub options: Options,
    /// The command line, which is empty for systemd units and for a Compose project.
    pub command: Vec<String>,
    /// The replicated directories, relative to the application's directory.
    pub places: Vec<PathBuf>,
    pub project: Option<ProjectCopy>,
    /// What was seen of the application when the definition was made. See [`Self::mode`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<Observed>,
    /// For a clone, this names the application that it was copied from, and says how it is isolated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Hashes of the programs that each machine provides itself. No guard reads them, and a definition of version 0.5
    /// has none.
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

    /// The mode in which the guards run it, which depends on whether it is a clone and whether it was observed.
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

    /// Whether the two are equal, apart from the node on which they were made.
    pub fn is_same_as(&self, other: &Self) -> bool {
        *self == Self { node: self.node.clone(), ..other.clone() }
    }

    /// The pinned references of its images, each of which always means the same image.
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

    /// Why this machine would not get this definition's code back if it went back from the `later` one, or `None` if it
    /// would. `data` is the application's directory.
    pub fn why_code_is_replaced(&self, later: &Self, data: &Path) -> Option<String> {
        let [own, later] = [self, later].map(|it| it.code.clone().unwrap_or_default());
        own.why_replaced(&later, data)
    }

    /// Why an application that runs on every machine cannot get the `next` definition in a rolling update, one machine
    /// after the other. Returns `None` if it can.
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

    /// Names its images, its units or its command for the user.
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

    /// The ports, names and paths that the application occupies on each machine.
    pub fn host_resources(&self) -> HostResources {
        let Some(project) = &self.project else { return self.host_resources_with(None) };
        match project.config() {
            Ok(config) => self.host_resources_with(Some((&config, project.directory()))),
            Err(_) => self.host_resources_with(None),
        }
    }

    /// Like [`Self::host_resources`], for a definition whose project may not be stored yet. `project` is its Compose
    /// configuration, with the directory of the user's files.
    pub(super) fn host_resources_with(&self, project: Option<(&Config, &Path)>) -> HostResources {
        // A clone has its own network, and its own view of the paths.
        if self.origin.is_some() {
            return HostResources::from_parts(&self.options, None, &[], project);
        }
        HostResources::from_parts(&self.options, self.observed.as_ref(), &self.places, project)
    }
}

impl Definition {
    /// Returns this definition with another floating address, or with none. The ports that were bound to the earlier
    /// address move to the new one, or to all addresses of the machine.
    #[must_use]
    pub fn with_address(&self, address: Option<AddressSpec>, interface: Option<&str>) -> Self {
        let mut changed = self.clone();
        for options in [&mut changed.given, &mut changed.options] {
            options.address = address;
            options.interface = interface.map(str::to_owned);
        }
        if let Some(old) = self.options.address {
            changed.rebind(old.ip, address.map(|it| it.ip));
        }
        changed
    }

    fn rebind(&mut self, old: IpAddr, new: Option<IpAddr>) {
        let listeners = self.given.listen.iter_mut().chain(&mut self.options.listen);
        listeners.filter(|it| it.ip() == Some(old)).for_each(|it| it.set_ip(new));
        for need in self.observed.iter_mut().flat_map(|it| &mut it.needs) {
            if let Need::FreePort(port) = need
                && port.ip == Some(old)
            {
                port.ip = new;
            }
        }
        let Some(project) = &mut self.project else { return };
        let services = project.model["services"].as_object_mut().into_iter().flatten();
        let ports = services.filter_map(|(_, one)| one.get_mut("ports")?.as_array_mut()).flatten();
        for port in ports.filter_map(Value::as_object_mut) {
            if port.get("host_ip").and_then(|ip| ip.as_str()?.parse().ok()) == Some(old) {
                port.remove("host_ip");
                port.extend(new.map(|ip| ("host_ip".to_owned(), ip.to_string().into())));
            }
        }
    }
}

/// The part of a definition that describes a Compose project. Its archives are separate files in the store of
/// definitions.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProjectCopy {
    /// The user's Compose files, on the machine where the definition was made.
    pub files: Vec<PathBuf>,
    /// The id of a tar file with the project's small files.
    pub(super) archive: String,
    /// The Compose file that the guards run.
    pub(super) model: Value,
    pub(super) images: Vec<PinnedImage>,
    /// How Compose reads the user's project. Version 0.3 gave it nothing but the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invocation: Option<Invocation>,
}

/// A container image, fixed to one exact version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PinnedImage {
    /// The name in the user's file.
    pub name: String,
    /// A name that never means another image.
    pub reference: String,
    /// The exported image. `None` means that the machines pull `reference` from a registry.
    pub archive: Option<ImageArchive>,
}

/// The ids of the files in the store that hold the output of `docker save`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ImageArchive {
    Whole(String),
    /// The archive is the concatenation of these files.
    Pieces(Vec<String>),
}

impl ImageArchive {
    pub fn ids(&self) -> &[String] {
        match self {
            Self::Whole(id) => std::slice::from_ref(id),
            Self::Pieces(ids) => ids,
        }
    }
}

impl ProjectCopy {
    pub fn model(&self) -> &Value {
        &self.model
    }

    pub(super) fn config(&self) -> serde_json::Result<Config> {
        Config::deserialize(&self.model)
    }

    /// The ids of all its files in the store.
    pub(super) fn stored_files(&self) -> impl Iterator<Item = &String> {
        let archives = self.images.iter().filter_map(|image| image.archive.as_ref());
        archives.flat_map(ImageArchive::ids).chain([&self.archive])
    }

    /// The user's own directory.
    pub fn directory(&self) -> &Path {
        self.files.first().and_then(|file| file.parent()).unwrap_or(Path::new("/"))
    }

    pub(super) fn name(&self) -> &str {
        self.model["name"].as_str().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nothing_stays_bound_to_the_earlier_address() {
        let options =
            json!({"address": ["10.0.0.50"], "interface": ["eth1"], "listen": ["10.0.0.50:80"]});
        let model = json!({"services": {"web": {"ports": [{"host_ip": "10.0.0.50"}, {"host_ip": "127.0.0.1"}]}}});
        let definition: Definition = serde_json::from_value(json!({
            "node": "n1", "given": options, "options": options, "command": [], "places": [],
            "project": {"files": [], "archive": "00", "model": model, "images": []},
        }))
        .unwrap();
        for (address, words) in [
            (None, vec!["--listen=:80"]),
            ("10.0.0.60".parse().ok(), vec!["--address=10.0.0.60", "--listen=10.0.0.60:80"]),
        ] {
            let changed = definition.with_address(address, None);
            assert_eq!(changed.options.words(), words);
            let text = serde_json::to_string(&changed).unwrap();
            assert!(!text.contains("10.0.0.50") && text.contains("127.0.0.1"), "{text}");
        }
    }
}
