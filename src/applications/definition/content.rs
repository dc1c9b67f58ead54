//! The [`Definition`] of an application: all that a machine needs to know in order to run it.
//!
//! `app add` and `app update` make a definition on one machine, and store it on the replicated mount. Once root has
//! approved it, the *guard* on each machine, the process that supervises the application, runs it. A definition never
//! changes, so each *release* of an application has its own. For a Compose project, it includes a [`ProjectCopy`].
//!
//! A *clone* is an isolated test copy of another application, which `app clone` makes. The optional fields are also
//! missing in definitions that older versions of litefs-py have stored.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::code::CodeFingerprint;
use super::host_resources::HostResources;
use super::project_copy::{PinnedImage, ProjectCopy};
use litefs_py_guard::address::AddressSpec;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::isolation::CloneSpec;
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
    #[serde(rename = "given")]
    pub given_options: Options,
    /// The options with which the guards run: the given ones, completed by all that was derived on the first machine.
    pub options: Options,
    /// The command line, which is empty for systemd units and for a Compose project.
    pub command: Vec<String>,
    /// The replicated directories and files, relative to the application's directory on the mount.
    pub places: Vec<PathBuf>,
    /// This is `None` for a command and for systemd units.
    pub project: Option<ProjectCopy>,
    /// What `app add` or `app update` has seen of the running application, such as its ports and users. The oldest
    /// definitions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed: Option<Observed>,
    /// For a clone, this names the application that it was copied from, and says how it is isolated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<CloneSpec>,
    /// Hashes of the programs that each machine provides itself. Only updates and rollbacks read them. A definition that
    /// litefs-py 0.5 has made has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "code")]
    pub code_fingerprint: Option<CodeFingerprint>,
}

impl Definition {
    pub fn new(node: &str, given_options: Options, command: Vec<String>) -> Self {
        let options = given_options.clone();
        Self {
            node: node.to_owned(),
            given_options,
            options,
            command,
            places: Vec::new(),
            project: None,
            observed: None,
            origin: None,
            code_fingerprint: None,
        }
    }

    /// Tells the guards how to run it. A `Cloned` application is isolated. An `Adopted` one stands in for the user's own
    /// installation, and takes over its paths. A `Defined` one, which is too old to have `observed`, does neither.
    pub fn mode(&self) -> Mode {
        match (self.observed.clone().map(Box::new), self.origin.clone()) {
            (observed, Some(origin)) => {
                Mode::Cloned(observed.unwrap_or_default(), Box::new(origin))
            }
            (Some(observed), None) => Mode::Adopted(observed),
            (None, None) => Mode::Defined,
        }
    }

    /// Whether it is a command without any replicated directory or file, so that a machine has no paths to take over.
    pub fn is_command_without_places(&self) -> bool {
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

    /// Whether the user has supplied the same for both definitions: options, command, project files and programs. Their
    /// images may differ.
    pub fn has_same_input_as(&self, other: &Self) -> bool {
        // An archive is named by the hash of its content, and `paths` maps each program to its hash.
        let archive_id =
            |definition: &Self| definition.project.as_ref().map(|project| project.archive.clone());
        let has_same_code = match (&self.code_fingerprint, &other.code_fingerprint) {
            (Some(code), Some(other_code)) => code.paths == other_code.paths,
            _ => true,
        };
        self.given_options == other.given_options
            && self.command == other.command
            && archive_id(self) == archive_id(other)
            && has_same_code
    }

    /// If the user has overwritten this definition's programs since, so that a rollback from the `later` definition would
    /// not bring them back, this says which. `data` is the application's directory.
    pub fn why_code_is_replaced(&self, later: &Self, data: &Path) -> Option<String> {
        let [code, later_code] =
            [self, later].map(|definition| definition.code_fingerprint.clone().unwrap_or_default());
        code.why_replaced(&later_code, data)
    }

    /// Why an application that runs on every machine cannot get the `next` definition in a rolling update, one machine
    /// after the other. Returns `None` if it can.
    pub fn obstacle_to_rolling(&self, next: &Self) -> Option<&'static str> {
        let (old, new) = (&self.options, &next.options);
        let obstacles = [
            (!old.every_machine || !new.every_machine, "--every-machine changes"),
            (self.places != next.places, "other directories are replicated"),
            (old.listen != new.listen, "--listen changes"),
            (old.address != new.address || old.interface != new.interface, "--address changes"),
            (old.proxy_protocol != new.proxy_protocol, "--proxy-protocol changes"),
            (old.prefer != new.prefer, "--prefer changes"),
            (old.lease != new.lease, "--lease changes"),
            (old.keep_running != new.keep_running, "--keep-running changes"),
            (old.user != new.user, "--user changes"),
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
        // A tag such as `latest` does not tell two releases apart, so the start of the image's hash is added.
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
            // If the stored configuration cannot be parsed, only what the options and the observation show is counted.
            Err(_) => self.host_resources_with(None),
        }
    }

    /// Like [`Self::host_resources`], for a definition whose project may not be stored yet. `project` is its Compose
    /// configuration, with the directory of the user's files.
    pub(super) fn host_resources_with(&self, project: Option<(&Config, &Path)>) -> HostResources {
        // A clone has its own network and its own mounts, so the observed ports and the replicated paths do not count.
        if self.origin.is_some() {
            return HostResources::from_parts(&self.options, None, &[], project);
        }
        HostResources::from_parts(&self.options, self.observed.as_ref(), &self.places, project)
    }
}

impl Definition {
    /// Returns this definition with another floating address (the IP address that moves with the application), or with
    /// none. The ports that were bound to the earlier address move to the new one, or to all addresses of the machine.
    #[must_use]
    pub fn with_address(&self, address: Option<AddressSpec>, interface: Option<&str>) -> Self {
        let mut changed = self.clone();
        for options in [&mut changed.given_options, &mut changed.options] {
            options.address = address;
            options.interface = interface.map(str::to_owned);
        }
        if let Some(old) = self.options.address {
            changed.rebind(old.ip, address.map(|it| it.ip));
        }
        changed
    }

    /// Replaces the IP address `old` wherever a port is bound to it. `None` means all addresses of the machine.
    fn rebind(&mut self, old: IpAddr, new: Option<IpAddr>) {
        // The addresses of `--listen`.
        for endpoint in self.given_options.listen.iter_mut().chain(&mut self.options.listen) {
            if endpoint.ip() == Some(old) {
                endpoint.set_ip(new);
            }
        }
        // The ports that have to be free on each machine.
        for need in self.observed.iter_mut().flat_map(|observed| &mut observed.needs) {
            if let Need::FreePort(port) = need
                && port.ip == Some(old)
            {
                port.ip = new;
            }
        }
        // The ports that a project publishes.
        let Some(project) = &mut self.project else { return };
        let services = project.model["services"].as_object_mut().into_iter().flatten();
        let ports =
            services.filter_map(|(_, service)| service.get_mut("ports")?.as_array_mut()).flatten();
        for port in ports.filter_map(Value::as_object_mut) {
            if port.get("host_ip").and_then(|ip| ip.as_str()?.parse().ok()) == Some(old) {
                port.remove("host_ip");
                if let Some(ip) = new {
                    port.insert("host_ip".to_owned(), ip.to_string().into());
                }
            }
        }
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
