//! Reads the *description*, the YAML file in which the user describes a cluster, and makes a [`Seed`] of it.
//!
//! A seed is the one secret file from which blank machines form that cluster and start its applications. Nobody watches
//! those machines, so every mistake that can be found is found here, while `litefs-py seed` runs. [`read`] parses the
//! text into a [`Description`], whose values keep their locations. [`Reader`] then checks each section, collects all
//! problems with their lines, and takes in the files that the description names: credentials, keys and Compose
//! projects.
//!
//! [`application`] parses one application, and [`applications`] checks them together. [`settings`] parses the node
//! settings, and [`values`] single values.

mod application;
mod applications;
mod settings;
mod values;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::Spanned;

use crate::application::Application;
use crate::error::failed;
use crate::project::Content;
use crate::seed::{Machine, SECRETS_DIRECTORY, Seed, Witness};
use application::DescribedApplication;
use litefs_py_backup::Target;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::member_address::{check_address, check_member};
use litefs_py_config::{
    self as config, BackupTarget, Config, ConfigError, EngineKind, Problem, Receiver, SecretUrl,
};
use litefs_py_guard::OptionsError;
use litefs_py_mesh::SharedIdentity;
use litefs_py_witness::{PORT_DEFAULT, Token};
use settings::fallback_config;
use values::{
    check_gateway, keep_default_profile, parse_mac_address, parse_ssh_key, parse_validity,
};

pub use settings::Settings;
pub(crate) use values::parse_host;

/// How long a seed is valid if the description has no `expires`.
const VALIDITY_DEFAULT: Duration = Duration::from_hours(7 * 24);

/// A further check of an application's options, which the caller of [`read`] provides. It gets the application's name,
/// the application, and the nodes' configuration.
pub type CheckApplication<'a> = &'a dyn Fn(&str, &Application, &Config) -> Result<(), OptionsError>;

/// Where a value stands in the text of the description, counted from 1.
type LineAndColumn = (u64, u64);

/// The location of a problem that concerns no single value.
const NO_LOCATION: Option<LineAndColumn> = None;

/// Checks the name of a machine or a cluster. `check_member` also wants an address, so it gets a valid one.
fn check_name(name: &str) -> Result<(), impl Display> {
    check_member(name, "host:1")
}

fn location_of<T>(value: &Spanned<T>) -> LineAndColumn {
    (value.referenced.line(), value.referenced.column())
}

/// An optional list whose elements keep their locations.
type List<T> = Option<Vec<Spanned<T>>>;

/// The keys of the description.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Description {
    /// The name of the cluster.
    cluster: Spanned<String>,
    /// How databases are replicated: by this program's embedded engine, or by LiteFS.
    engine: Option<EngineKind>,
    /// For how long the seed lets machines in.
    expires: Option<Spanned<String>>,
    machines: Spanned<Vec<DescribedMachine>>,
    witness: Option<DescribedWitness>,
    gateway: Option<Spanned<IpAddr>>,
    dns: List<IpAddr>,
    ssh_keys: List<String>,
    backup: Option<Spanned<BackupTarget>>,
    /// Who is told of events in the cluster.
    notify: Option<Spanned<Vec<Receiver>>>,
    /// The URL of a monitor that the cluster calls regularly.
    heartbeat: Option<Spanned<SecretUrl>>,
    applications: Option<BTreeMap<String, Spanned<DescribedApplication>>>,
    /// Further settings for all nodes, written as in their configuration file.
    settings: Option<Spanned<Settings>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DescribedMachine {
    name: Spanned<String>,
    address: Spanned<String>,
    /// If this is given, the machine with this network card gives itself `address`, which then needs a prefix length.
    /// Otherwise the machine must already have that address.
    mac: Option<Spanned<String>>,
}

/// A running witness, the tie-breaker that lets either of two nodes continue alone.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DescribedWitness {
    address: Spanned<String>,
    token: Spanned<String>,
}

/// An address that is in use, so that no application may take it as its floating address.
struct TakenAddress {
    host: String,
    /// The name of the machine or the application that has it, or "the gateway".
    owner: String,
}

/// Makes a seed from the `text` of a description, or returns all its problems in the order of their lines. `path` is the
/// description's own file. Relative paths start from its directory, and it is left out of the Compose projects.
pub fn read(
    text: &str,
    path: &Path,
    check_application: CheckApplication<'_>,
) -> Result<Seed, ConfigError> {
    let description: Description =
        config::parse_yaml(text).map_err(|error| with_example(text, error))?;
    let mut reader = Reader {
        // The description's directory. The `.` keeps it from being empty if `path` is a bare file name.
        base: Path::new(".").join(path).with_file_name(""),
        excluded: path.canonicalize().into_iter().collect(),
        problems: Vec::new(),
    };
    let seed = reader.read_seed(description, check_application);
    reader.problems.sort_by_key(|problem| problem.at);
    match seed {
        Some(seed) if reader.problems.is_empty() => Ok(seed),
        _ => Err(ConfigError(reader.problems)),
    }
}

/// Adds an example to the error if `machines` has the wrong shape. The parser says only that it expects a list or a
/// section, which does not show how to write them.
fn with_example(text: &str, mut error: ConfigError) -> ConfigError {
    let document = config::parse_value(text).unwrap_or_default();
    let is_list_of_maps =
        |value: &Value| value.as_array().is_some_and(|list| list.iter().all(Value::is_object));
    if document.get("machines").is_some_and(|machines| !is_list_of_maps(machines)) {
        let message = "write each machine on a line like this: - {name: n1, address: 192.168.1.11}"
            .to_owned();
        error.0.push(Problem { at: None, message });
    }
    error
}

/// Resolves a path in the description. It may begin with `~`, or be relative to `base`, the description's directory.
fn locate(base: &Path, given: &Path) -> PathBuf {
    let in_home =
        given.strip_prefix("~").ok().and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    in_home.unwrap_or_else(|| base.join(given)).components().collect()
}

/// Fails if the machines could not add this backup target to `config`, or could not use it.
fn check_target(target: &BackupTarget, config: &Config) -> Result<(), String> {
    let mut with_target = config.clone();
    with_target.backup.targets.push(BackupTarget::at(&target.url));
    with_target.check().map_err(|error| error.to_string())?;
    if target.url.starts_with("s3://") && target.credentials.is_none() {
        return Err(
            "a bucket needs credentials: name a file in the format of ~/.aws/credentials".into()
        );
    }
    if let Some(path) = target.key_file.as_ref().filter(|path| !path.exists()) {
        return Err(format!(
            "there is no {0}; create it with: head -c 32 /dev/urandom | base64 > {0}",
            path.display()
        ));
    }
    Target::open(target).map_err(|error| error.to_string())?;
    Ok(())
}

/// Replaces each URL of `notify` and `heartbeat` with the path of a private file, and returns those files by name. The
/// URLs are secrets, and every user of a machine may read its configuration.
fn move_urls_to_files(config: &mut Config) -> BTreeMap<String, Content> {
    // Each URL gets the name of its file: `notify-1`, `notify-2` and so on, and `heartbeat`.
    let receivers = (1..).zip(config.notify.iter_mut().flat_map(Receiver::urls_mut));
    let notify_urls = receivers.map(|(number, url)| (format!("notify-{number}"), url));
    let heartbeat_url = config.heartbeat.iter_mut().map(|url| ("heartbeat".to_owned(), url));
    let mut files = BTreeMap::new();
    for (name, url) in notify_urls.chain(heartbeat_url) {
        // The user may have given the path of a file already.
        if url.file().is_none() {
            let secret = std::mem::replace(&mut url.0, format!("{SECRETS_DIRECTORY}/{name}"));
            files.insert(name, Content(secret.into_bytes()));
        }
    }
    files
}

/// Builds a seed from a description. It goes on after a problem, so that the user learns of all of them at once.
struct Reader {
    /// The directory to which the description's paths are relative.
    base: PathBuf,
    /// The canonical paths that must not be copied with a Compose project: the description and the backup's secrets.
    excluded: Vec<PathBuf>,
    problems: Vec<Problem>,
}

impl Reader {
    fn report(&mut self, at: Option<LineAndColumn>, why: impl Display) {
        self.problems.push(Problem { at, message: why.to_string() });
    }

    /// Reports the error of a result, if it has one.
    fn report_if_error<T>(&mut self, at: LineAndColumn, result: Result<T, impl Display>) {
        self.ok_or_report(at, result);
    }

    /// Returns the value of a result, or reports its error and returns `None`.
    fn ok_or_report<T>(
        &mut self,
        at: impl Into<Option<LineAndColumn>>,
        result: Result<T, impl Display>,
    ) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(why) => {
                self.report(at.into(), why);
                None
            }
        }
    }

    /// Checks all sections, and assembles the seed. The result is usable only if no problem was reported.
    fn read_seed(
        &mut self,
        described: Description,
        check_application: CheckApplication<'_>,
    ) -> Option<Seed> {
        let cluster = described.cluster.value.clone();
        self.report_if_error(location_of(&described.cluster), check_name(&cluster));
        let valid_for = match described.expires {
            Some(expires) => {
                self.ok_or_report(location_of(&expires), parse_validity(&expires.value))
            }
            None => None,
        };
        let valid_for = valid_for.unwrap_or(VALIDITY_DEFAULT);

        // Build the configuration of the nodes, and move its secrets into files.
        let mut config = self.read_settings(described.settings, described.engine);
        let mut secrets = match described.backup {
            Some(backup) => self.read_backup(backup, &mut config),
            None => BTreeMap::new(),
        };
        if let Some(given) = described.notify {
            self.apply_change(&mut config, location_of(&given), |config| {
                config.notify.extend(given.value);
            });
        }
        if let Some(given) = described.heartbeat {
            self.apply_change(&mut config, location_of(&given), |config| {
                config.heartbeat = Some(given.value);
            });
        }
        secrets.extend(move_urls_to_files(&mut config));

        // Check the machines and their network.
        let machines = self.read_machines(&described.machines, config.mesh.listen.port());
        let address_of = |machine: &Machine| TakenAddress {
            host: machine.host.clone(),
            owner: machine.name.clone(),
        };
        let mut taken: Vec<_> = machines.iter().map(address_of).collect();
        if let Some(gateway) = &described.gateway {
            self.report_if_error(location_of(gateway), check_gateway(gateway.value, &machines));
            let host = gateway.value.to_string();
            taken.push(TakenAddress { host, owner: "the gateway".to_owned() });
        }
        let gateway_or_dns = described.gateway.iter().chain(described.dns.iter().flatten()).next();
        if let Some(unused_value) = gateway_or_dns
            && described.machines.value.iter().all(|machine| machine.mac.is_none())
        {
            self.report(
                Some(location_of(unused_value)),
                "gateway and dns are only for machines with mac; the others keep their network",
            );
        }
        let mut ssh_keys = Vec::new();
        for key in described.ssh_keys.iter().flatten() {
            ssh_keys.extend(self.ok_or_report(location_of(key), parse_ssh_key(&key.value)));
        }

        let applications = self.read_applications(
            described.applications.unwrap_or_default(),
            &machines,
            taken,
            &config,
            check_application,
        );
        let witness = described.witness.map(|witness| self.read_witness(witness, &config));

        // The seed stores the configuration as text, with only the keys that differ from the defaults. The identity is
        // the TLS key and certificate that all its machines share.
        let settings = self.ok_or_report(NO_LOCATION, config::show_changed(&config));
        let expires_seconds = unix_seconds() + valid_for.as_secs();
        let identity = self.ok_or_report(NO_LOCATION, SharedIdentity::create(valid_for));
        Some(Seed {
            cluster,
            expires_seconds,
            identity: identity?,
            machines,
            gateway: described.gateway.map(|gateway| gateway.value),
            dns: described.dns.into_iter().flatten().map(|server| server.value).collect(),
            ssh_keys,
            settings: settings?,
            secrets,
            applications,
            witness,
        })
    }

    /// Checks the witness's address, whose port may be left out, and its token.
    fn read_witness(
        &mut self,
        DescribedWitness { address, token }: DescribedWitness,
        config: &Config,
    ) -> Witness {
        if config.engine != EngineKind::Embedded {
            self.report(Some(location_of(&address)), "a witness needs the embedded engine");
        }
        let is_host_without_port =
            check_address(&format!("{}:{PORT_DEFAULT}", address.value)).is_ok();
        if !is_host_without_port {
            self.report_if_error(location_of(&address), check_address(&address.value));
        }
        self.report_if_error(location_of(&token), token.value.parse::<Token>());
        Witness { address: address.value, token: token.value }
    }

    /// Returns the configuration that all nodes begin with. After a problem it returns the defaults, so that the checks
    /// go on.
    fn read_settings(
        &mut self,
        given: Option<Spanned<Settings>>,
        engine: Option<EngineKind>,
    ) -> Config {
        let at = given.as_ref().map(location_of);
        match given.map_or_default(|given| given.value).with_engine(engine) {
            Ok(settings) => settings.config,
            Err(ConfigError(problems)) => {
                self.problems.extend(problems.into_iter().map(|problem| Problem { at, ..problem }));
                fallback_config()
            }
        }
    }

    /// Applies `change` to the configuration. If the result is invalid, this reports the problem at the location `at`,
    /// and leaves the configuration as it was.
    fn apply_change(
        &mut self,
        config: &mut Config,
        at: LineAndColumn,
        change: impl FnOnce(&mut Config),
    ) {
        let mut changed = config.clone();
        change(&mut changed);
        if self.ok_or_report(at, changed.check()).is_none() {
            return;
        }
        // `Config::check` finds only some of the mistakes in the URLs of `notify` and `heartbeat`.
        let url_error = changed.url_errors().next();
        match url_error {
            Some((key, why)) => self.report(Some(at), format!("{key}: {why}")),
            None => *config = changed,
        }
    }

    /// Adds the backup target to the configuration. Returns the content of its credentials and its key by their file
    /// names, and makes the target name the paths that those files will have on the machines.
    fn read_backup(
        &mut self,
        given: Spanned<BackupTarget>,
        config: &mut Config,
    ) -> BTreeMap<String, Content> {
        let at = location_of(&given);
        let mut target = given.value;
        let mut secrets = BTreeMap::new();

        // Find the two secret files on this machine, and keep them out of the Compose projects.
        for path in [&mut target.credentials, &mut target.key_file].into_iter().flatten() {
            *path = locate(&self.base, path);
            self.excluded.extend(path.canonicalize());
        }
        if let Err(why) = check_target(&target, config) {
            self.report(Some(at), why);
            return secrets;
        }

        // Take their content into the seed.
        for (name, path) in
            [("backup-credentials", &mut target.credentials), ("backup-key", &mut target.key_file)]
        {
            let Some(path) = path else { continue };
            let read = std::fs::read(&path).map_err(failed("read", path));
            if let Some(bytes) = self.ok_or_report(at, read) {
                // A file of credentials may have further profiles, which the machines must not get.
                let content =
                    if name == "backup-key" { bytes } else { keep_default_profile(&bytes) };
                secrets.insert(name.to_owned(), Content(content));
            }
            *path = Path::new(SECRETS_DIRECTORY).join(name);
        }
        config.backup.targets.push(target);
        secrets
    }

    /// Checks the machines, whose names, addresses and MAC addresses have to be unique. `port` is where the nodes listen.
    fn read_machines(
        &mut self,
        described: &Spanned<Vec<DescribedMachine>>,
        port: u16,
    ) -> Vec<Machine> {
        if described.value.len() < 2 {
            // Before the first machine founds the cluster, it asks the others whether one exists. With no other one to
            // ask, it would found a second cluster when it is reinstalled.
            self.report(
                Some(location_of(described)),
                "list at least two machines, and three or a witness to survive the loss of one",
            );
        }
        let mut machines: Vec<Machine> = Vec::new();
        for DescribedMachine { name, address, mac } in &described.value {
            self.report_if_error(location_of(name), check_name(&name.value));
            // After an invalid address, `host` is empty, and the further checks of the address are skipped.
            let (host, prefix) = self
                .ok_or_report(location_of(address), parse_host(&address.value))
                .unwrap_or_default();
            let parsed_mac = mac
                .as_ref()
                .and_then(|mac| self.ok_or_report(location_of(mac), parse_mac_address(&mac.value)));

            // A MAC address and a prefix length go together, because both serve to set up the machine's network.
            if parsed_mac.is_some() && prefix.is_none() && !host.is_empty() {
                let why = "with mac, give an IP address and the length of its prefix, such as 192.168.1.11/24";
                self.report(Some(location_of(address)), why);
            } else if mac.is_none() && prefix.is_some() {
                let why = "add mac if the seed has to set this address; otherwise write it without a prefix";
                self.report(Some(location_of(address)), why);
            }

            for other in &machines {
                let mut report_repeat = |value: &Spanned<String>| {
                    let why = format!("{:?} belongs to an earlier machine", value.value);
                    self.report(Some(location_of(value)), why);
                };
                if other.name == name.value {
                    report_repeat(name);
                }
                if other.host == host && !host.is_empty() {
                    report_repeat(address);
                }
                if let Some(mac) = mac
                    && parsed_mac.is_some()
                    && other.mac == parsed_mac
                {
                    report_repeat(mac);
                }
            }
            machines.push(Machine {
                name: name.value.clone(),
                host,
                port,
                prefix,
                mac: parsed_mac,
            });
        }
        machines
    }
}
