//! Reads the *description*, the YAML file in which the user describes a cluster, and makes a [`Seed`] of it.
//!
//! A seed is the one secret file from which blank machines form that cluster and start its applications. Nobody watches
//! those machines, so every mistake that can be found is found here, while `litefs-py seed` runs. [`read`] parses the
//! text into a [`Description`], whose values keep their locations. [`Reader`] then checks each section, collects all
//! problems with their lines, and takes in the files that the description names: credentials, keys and Compose
//! projects.
//!
//! [`application`] parses one application, [`settings`] the node settings, and [`values`] checks single values.

mod application;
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
use crate::project::{Content, PROJECTS_BYTES_MAX};
use crate::seed::{Machine, SECRETS_DIRECTORY, Seed, Witness, in_order_of_starting};
use application::DescribedApplication;
use litefs_py_applications::definition::HostResources;
use litefs_py_backup::Target;
use litefs_py_base::applications::APPLICATIONS_MAX;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::member_address::{check_address, check_member};
use litefs_py_config::{
    self as config, BackupTarget, Config, ConfigError, EngineKind, Problem, Receiver, SecretUrl,
};
use litefs_py_guard::OptionsError;
use litefs_py_mesh::SharedIdentity;
use litefs_py_witness::{PORT_DEFAULT, Token};
use settings::placeholder;
use values::{check_gateway, default_profile, mac_address, ssh_key, validity};

pub use settings::Settings;
pub(crate) use values::host;

/// How long a seed is valid if the description has no `expires`.
const VALIDITY_DEFAULT: Duration = Duration::from_hours(7 * 24);

/// The caller's check of an application's options, which gets its name and the nodes' configuration.
pub type CheckApplication<'a> = &'a dyn Fn(&str, &Application, &Config) -> Result<(), OptionsError>;

/// Where a value stands in the text of the description, counted from 1.
type LineAndColumn = (u64, u64);

fn location_of<T>(value: &Spanned<T>) -> LineAndColumn {
    (value.referenced.line(), value.referenced.column())
}

/// An optional list whose elements keep their locations.
type List<T> = Option<Vec<Spanned<T>>>;

/// The keys of the description.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Description {
    cluster: Spanned<String>,
    engine: Option<EngineKind>,
    expires: Option<Spanned<String>>,
    machines: Spanned<Vec<DescribedMachine>>,
    witness: Option<DescribedWitness>,
    gateway: Option<Spanned<IpAddr>>,
    dns: List<IpAddr>,
    ssh_keys: List<String>,
    backup: Option<Spanned<BackupTarget>>,
    notify: Option<Spanned<Vec<Receiver>>>,
    heartbeat: Option<Spanned<SecretUrl>>,
    applications: Option<BTreeMap<String, Spanned<DescribedApplication>>>,
    settings: Option<Spanned<Settings>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DescribedMachine {
    name: Spanned<String>,
    address: Spanned<String>,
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
pub fn read(text: &str, path: &Path, check: CheckApplication<'_>) -> Result<Seed, ConfigError> {
    let description: Description =
        config::parse_yaml(text).map_err(|error| with_example(text, error))?;
    let mut reader = Reader {
        base: Path::new(".").join(path).with_file_name(""),
        excluded: path.canonicalize().into_iter().collect(),
        problems: Vec::new(),
    };
    let seed = reader.seed(description, check);
    reader.problems.sort_by_key(|problem| problem.at);
    match seed {
        Some(seed) if reader.problems.is_empty() => Ok(seed),
        _ => Err(ConfigError(reader.problems)),
    }
}

/// Adds an example to the error if `machines` has the wrong shape. The parser says only that it expects a list or a
/// section, which does not show how to write them.
fn with_example(text: &str, mut error: ConfigError) -> ConfigError {
    let whole = config::parse_value(text).unwrap_or_default();
    let is_listed =
        |all: &Value| all.as_array().is_some_and(|all| all.iter().all(Value::is_object));
    if whole.get("machines").is_some_and(|all| !is_listed(all)) {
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
    let receivers = (1..).zip(config.notify.iter_mut().flat_map(Receiver::urls_mut));
    let urls = receivers.map(|(number, url)| (format!("notify-{number}"), url));
    let urls = urls.chain(config.heartbeat.iter_mut().map(|url| ("heartbeat".to_owned(), url)));
    let to_file = |(name, url): (String, &mut SecretUrl)| {
        let url = std::mem::replace(&mut url.0, format!("{SECRETS_DIRECTORY}/{name}"));
        (name, Content(url.into_bytes()))
    };
    urls.filter(|(_, url)| url.file().is_none()).map(to_file).collect()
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

    /// Like [`Self::accept`], for a value with a location.
    fn check<T>(&mut self, at: LineAndColumn, result: Result<T, impl Display>) -> Option<T> {
        self.accept(Some(at), result)
    }

    /// Returns the value of a result, or reports its error and returns `None`.
    fn accept<T>(
        &mut self,
        at: Option<LineAndColumn>,
        result: Result<T, impl Display>,
    ) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(why) => {
                self.report(at, why);
                None
            }
        }
    }

    /// Checks all sections, and assembles the seed. The result is usable only if no problem was reported.
    fn seed(&mut self, described: Description, check: CheckApplication<'_>) -> Option<Seed> {
        let cluster = described.cluster.value.clone();
        // A cluster's name follows the rules for a member's. The address is a valid dummy.
        self.check(location_of(&described.cluster), check_member(&cluster, "host:1"));
        let validity =
            described.expires.and_then(|it| self.check(location_of(&it), validity(&it.value)));
        let validity = validity.unwrap_or(VALIDITY_DEFAULT);
        let mut config = self.settings(described.settings, described.engine);
        let backup = described.backup.map(|backup| self.backup(backup, &mut config));
        let mut secrets = backup.unwrap_or_default();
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
        let machines = self.machines(&described.machines, config.mesh.listen.port());
        let address_of =
            |one: &Machine| TakenAddress { host: one.host.clone(), owner: one.name.clone() };
        let mut taken: Vec<_> = machines.iter().map(address_of).collect();
        if let Some(gateway) = &described.gateway {
            self.check(location_of(gateway), check_gateway(gateway.value, &machines));
            let host = gateway.value.to_string();
            taken.push(TakenAddress { host, owner: "the gateway".to_owned() });
        }
        let network = described.gateway.iter().chain(described.dns.iter().flatten()).next();
        if let Some(first) = network
            && described.machines.value.iter().all(|it| it.mac.is_none())
        {
            self.report(
                Some(location_of(first)),
                "gateway and dns are only for machines with mac; the others keep their network",
            );
        }
        let ssh_keys = described.ssh_keys.iter().flatten();
        let ssh_keys =
            ssh_keys.filter_map(|key| self.check(location_of(key), ssh_key(&key.value))).collect();
        let applications = self.applications(
            described.applications.unwrap_or_default(),
            &machines,
            taken,
            &config,
            check,
        );
        let witness = described.witness.map(|witness| self.witness(witness, &config));
        let settings = self.accept(None, config::show_changed(&config));
        let expires_seconds = unix_seconds() + validity.as_secs();
        let identity = self.accept(None, SharedIdentity::create(validity));
        Some(Seed {
            cluster,
            expires_seconds,
            identity: identity?,
            machines,
            gateway: described.gateway.map(|it| it.value),
            dns: described.dns.into_iter().flatten().map(|it| it.value).collect(),
            ssh_keys,
            settings: settings?,
            secrets,
            applications,
            witness,
        })
    }

    /// Checks the witness's address, whose port may be left out, and its token.
    fn witness(
        &mut self,
        DescribedWitness { address, token }: DescribedWitness,
        config: &Config,
    ) -> Witness {
        if config.engine != EngineKind::Embedded {
            self.report(Some(location_of(&address)), "a witness needs the embedded engine");
        }
        if check_address(&format!("{}:{PORT_DEFAULT}", address.value)).is_err() {
            self.check(location_of(&address), check_address(&address.value));
        }
        self.check(location_of(&token), token.value.parse::<Token>());
        Witness { address: address.value, token: token.value }
    }

    /// Returns the configuration that all nodes begin with. After a problem it returns the defaults, so that the checks
    /// go on.
    fn settings(&mut self, given: Option<Spanned<Settings>>, engine: Option<EngineKind>) -> Config {
        let at = given.as_ref().map(location_of);
        match given.map_or_default(|it| it.value).with_engine(engine) {
            Ok(settings) => settings.config,
            Err(ConfigError(all)) => {
                self.problems.extend(all.into_iter().map(|one| Problem { at, ..one }));
                placeholder()
            }
        }
    }

    /// Applies `change` to the configuration. If the result is invalid, it reports that at `at`, and keeps the old one.
    fn apply_change(
        &mut self,
        config: &mut Config,
        at: LineAndColumn,
        change: impl FnOnce(&mut Config),
    ) {
        let mut changed = config.clone();
        change(&mut changed);
        if self.check(at, changed.check()).is_none() {
            return;
        }
        let misread = changed.url_errors().next();
        match misread {
            Some((key, why)) => self.report(Some(at), format!("{key}: {why}")),
            None => *config = changed,
        }
    }

    /// Adds the backup target to the configuration. Returns the content of its credentials and its key by their file
    /// names, and makes the target name the paths that those files will have on the machines.
    fn backup(
        &mut self,
        given: Spanned<BackupTarget>,
        config: &mut Config,
    ) -> BTreeMap<String, Content> {
        let at = location_of(&given);
        let mut target = given.value;
        let mut secrets = BTreeMap::new();
        for path in [&mut target.credentials, &mut target.key_file].into_iter().flatten() {
            *path = locate(&self.base, path);
            self.excluded.extend(path.canonicalize());
        }
        if let Err(why) = check_target(&target, config) {
            self.report(Some(at), why);
            return secrets;
        }
        for (name, path) in
            [("backup-credentials", &mut target.credentials), ("backup-key", &mut target.key_file)]
        {
            let Some(path) = path else { continue };
            let read = std::fs::read(&path).map_err(failed("read", path));
            if let Some(bytes) = self.check(at, read) {
                let kept = if name == "backup-key" { bytes } else { default_profile(&bytes) };
                secrets.insert(name.to_owned(), Content(kept));
            }
            *path = Path::new(SECRETS_DIRECTORY).join(name);
        }
        config.backup.targets.push(target);
        secrets
    }

    /// Checks the machines, whose names, addresses and MAC addresses have to be unique. `port` is where the nodes listen.
    fn machines(&mut self, all: &Spanned<Vec<DescribedMachine>>, port: u16) -> Vec<Machine> {
        if all.value.len() < 2 {
            // A machine that has no other one to ask would found a second cluster when it is reinstalled.
            self.report(
                Some(location_of(all)),
                "list at least two machines, and three or a witness to survive the loss of one",
            );
        }
        let mut machines: Vec<Machine> = Vec::new();
        for DescribedMachine { name, address, mac } in &all.value {
            self.check(location_of(name), check_member(&name.value, "host:1"));
            let (host, prefix) =
                self.check(location_of(address), host(&address.value)).unwrap_or_default();
            let parsed_mac =
                mac.as_ref().and_then(|mac| self.check(location_of(mac), mac_address(&mac.value)));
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

    /// Checks the applications, each by itself and against the others, and reads their Compose projects.
    ///
    /// An application's `address` is a floating IP address that moves with it. `with` names the applications that must
    /// run on the same machine, and start before it.
    fn applications(
        &mut self,
        all: BTreeMap<String, Spanned<DescribedApplication>>,
        machines: &[Machine],
        mut taken: Vec<TakenAddress>,
        config: &Config,
        check: CheckApplication<'_>,
    ) -> BTreeMap<String, Application> {
        let mut applications: BTreeMap<String, Application> = BTreeMap::new();
        if let Some(first_too_many) = all.values().nth(APPLICATIONS_MAX) {
            let why = format!(
                "a cluster has at most {APPLICATIONS_MAX} applications, and these are {}",
                all.len()
            );
            self.report(Some(location_of(first_too_many)), why);
            return applications;
        }
        let mut room_bytes = PROJECTS_BYTES_MAX;
        let entry_locations: BTreeMap<_, _> =
            all.iter().map(|(name, described)| (name.clone(), location_of(described))).collect();
        for (name, described) in all {
            let entry_location = location_of(&described);
            let DescribedApplication { mut application, locations, value_errors } = described.value;
            for (location, why) in value_errors {
                self.report(Some(location), why);
            }
            let at = |key: &str| locations.get(key).copied().unwrap_or(entry_location);
            if config.engine != EngineKind::Embedded {
                self.report(Some(entry_location), "applications need the embedded engine");
            }
            if let Err(error) = check(&name, &application, config) {
                let location = error.options.iter().find_map(|option| locations.get(*option));
                self.report(Some(location.copied().unwrap_or(entry_location)), &error);
            }
            if let Some(other) =
                application.options.with.iter().find(|it| !entry_locations.contains_key(*it))
            {
                self.report(Some(at("with")), format!("there is no application {other:?}"));
            }
            if let Some(node) = application
                .options
                .prefer
                .as_ref()
                .filter(|it| !machines.iter().any(|one| one.name == **it))
            {
                self.report(Some(at("prefer")), format!("there is no machine {node:?}"));
            }
            if let Some(floating) = application.options.address.map(|it| it.ip.to_string()) {
                if let Some(TakenAddress { owner, .. }) =
                    taken.iter().find(|it| it.host == floating)
                {
                    self.report(
                        Some(at("address")),
                        format!("{owner} has this address; choose a free one"),
                    );
                }
                taken.push(TakenAddress { host: floating, owner: name.clone() });
            }
            let project = application.read_project(
                |path| locate(&self.base, path),
                &self.excluded,
                &config.mount.path,
                &mut room_bytes,
            );
            self.check(at("compose"), project);
            // Two applications must not need the same resource of a machine, such as a port.
            for (other, earlier) in &applications {
                if let Some(claim) =
                    application.claims.collision(&earlier.claims, &HostResources::default())
                {
                    self.report(Some(entry_location), format!("{other} has {claim}"));
                }
            }
            applications.insert(name, application);
        }
        // An application that is missing from the order waits for itself through a circle of `with`.
        let ordered = in_order_of_starting(&applications);
        if let Some((name, entry_location)) =
            entry_locations.iter().find(|(name, _)| ordered.iter().all(|(it, _)| it != name))
        {
            self.report(
                Some(*entry_location),
                format!("{name} cannot start, because applications name each other under with"),
            );
        }
        applications
    }
}
