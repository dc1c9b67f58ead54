//! Reads the file in which the user describes a cluster, and makes a seed of it. Each mistake is reported with its line.

mod application;
mod location;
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
use application::Described;
use litefs_py_applications::definition::Claims;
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
use location::{LineAndColumn, location_of};
pub use settings::Settings;
use settings::placeholder;
pub(crate) use values::host;
use values::{check_gateway, default_profile, mac_address, ssh_key, validity};

const VALIDITY_DEFAULT: Duration = Duration::from_hours(7 * 24);

/// Checks an application's options, which only the command line knows.
pub type CheckApplication<'a> = &'a dyn Fn(&str, &Application, &Config) -> Result<(), OptionsError>;

type List<T> = Option<Vec<Spanned<T>>>;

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
    applications: Option<BTreeMap<String, Spanned<Described>>>,
    settings: Option<Spanned<Settings>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DescribedMachine {
    name: Spanned<String>,
    address: Spanned<String>,
    mac: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DescribedWitness {
    address: Spanned<String>,
    token: Spanned<String>,
}

/// `path` is the description's own file, which becomes no part of a project.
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

/// The parser says only that it expects a list or a section, which does not show how to write the machines.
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

/// Where a path of the description is. `base` is the description's directory.
fn locate(base: &Path, given: &Path) -> PathBuf {
    let in_home =
        given.strip_prefix("~").ok().and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    in_home.unwrap_or_else(|| base.join(given)).components().collect()
}

/// Fails if the machines could not add this target to `config`, or could not use it.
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

/// Every user of a machine may read its configuration, so each URL of `notify` and `heartbeat` gets a file. Returns those.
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

struct Reader {
    /// What the description's paths are relative to.
    base: PathBuf,
    excluded: Vec<PathBuf>,
    problems: Vec<Problem>,
}

impl Reader {
    fn report(&mut self, at: Option<LineAndColumn>, why: impl Display) {
        self.problems.push(Problem { at, message: why.to_string() });
    }

    fn check<T>(&mut self, at: LineAndColumn, result: Result<T, impl Display>) -> Option<T> {
        self.accept(Some(at), result)
    }

    /// Returns `None` after it has reported the error.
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

    fn seed(&mut self, described: Description, check: CheckApplication<'_>) -> Option<Seed> {
        let cluster = described.cluster.value.clone();
        self.check(location_of(&described.cluster), check_member(&cluster, "host:1"));
        let validity =
            described.expires.and_then(|it| self.check(location_of(&it), validity(&it.value)));
        let validity = validity.unwrap_or(VALIDITY_DEFAULT);
        let mut config = self.settings(described.settings, described.engine);
        let backup = described.backup.map(|backup| self.backup(backup, &mut config));
        let mut secrets = backup.unwrap_or_default();
        if let Some(given) = described.notify {
            self.extend(&mut config, location_of(&given), |config| {
                config.notify.extend(given.value);
            });
        }
        if let Some(given) = described.heartbeat {
            self.extend(&mut config, location_of(&given), |config| {
                config.heartbeat = Some(given.value);
            });
        }
        secrets.extend(move_urls_to_files(&mut config));
        let machines = self.machines(&described.machines, config.mesh.listen.port());
        let mut taken: Vec<_> =
            machines.iter().map(|one| (one.host.clone(), one.name.clone())).collect();
        if let Some(gateway) = &described.gateway {
            self.check(location_of(gateway), check_gateway(gateway.value, &machines));
            taken.push((gateway.value.to_string(), "the gateway".to_owned()));
        }
        let network = described.gateway.iter().chain(described.dns.iter().flatten()).next();
        if let Some(first) =
            network.filter(|_| described.machines.value.iter().all(|it| it.mac.is_none()))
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
            (&machines, taken),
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

    /// Makes a change of the configuration, unless it is invalid.
    fn extend(&mut self, config: &mut Config, at: LineAndColumn, change: impl FnOnce(&mut Config)) {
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

    /// Adds the target to the configuration, and returns the files that it names there.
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

    fn machines(&mut self, all: &Spanned<Vec<DescribedMachine>>, port: u16) -> Vec<Machine> {
        if all.value.len() < 2 {
            // Rule 83: a machine that has no other to ask would found a second cluster when it is reinstalled.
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
            let card =
                mac.as_ref().and_then(|mac| self.check(location_of(mac), mac_address(&mac.value)));
            if card.is_some() && prefix.is_none() && !host.is_empty() {
                let why = "with mac, give an IP address and the length of its prefix, such as 192.168.1.11/24";
                self.report(Some(location_of(address)), why);
            } else if mac.is_none() && prefix.is_some() {
                let why = "add mac if the seed has to set this address; otherwise write it without a prefix";
                self.report(Some(location_of(address)), why);
            }
            for other in &machines {
                let repeats = [
                    (other.name == name.value).then_some(name),
                    (other.host == host && !host.is_empty()).then_some(address),
                    mac.as_ref().filter(|_| card.is_some() && other.mac == card),
                ];
                for value in repeats.into_iter().flatten() {
                    self.report(
                        Some(location_of(value)),
                        format!("{:?} belongs to an earlier machine", value.value),
                    );
                }
            }
            machines.push(Machine { name: name.value.clone(), host, port, prefix, mac: card });
        }
        machines
    }

    /// `taken` has the addresses that are in use, each with its owner.
    fn applications(
        &mut self,
        all: BTreeMap<String, Spanned<Described>>,
        (machines, mut taken): (&[Machine], Vec<(String, String)>),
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
        let wholes: BTreeMap<_, _> =
            all.iter().map(|(name, described)| (name.clone(), location_of(described))).collect();
        for (name, described) in all {
            let whole = location_of(&described);
            let Described { mut application, locations, mistakes } = described.value;
            for (location, why) in mistakes {
                self.report(Some(location), why);
            }
            let at = |key: &str| locations.get(key).copied().unwrap_or(whole);
            if config.engine != EngineKind::Embedded {
                self.report(Some(whole), "applications need the embedded engine");
            }
            if let Err(error) = check(&name, &application, config) {
                let location = error.options.iter().find_map(|option| locations.get(*option));
                self.report(Some(location.copied().unwrap_or(whole)), &error);
            }
            if let Some(other) =
                application.options.with.iter().find(|it| !wholes.contains_key(*it))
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
                if let Some((_, owner)) = taken.iter().find(|(host, _)| *host == floating) {
                    self.report(
                        Some(at("address")),
                        format!("{owner} has this address; choose a free one"),
                    );
                }
                taken.push((floating, name.clone()));
            }
            let project = application.read_project(
                |path| locate(&self.base, path),
                &self.excluded,
                &config.mount.path,
                &mut room_bytes,
            );
            self.check(at("compose"), project);
            for (other, its) in &applications {
                if let Some(claim) = application.claims.collision(&its.claims, &Claims::default()) {
                    self.report(Some(whole), format!("{other} has {claim}"));
                }
            }
            applications.insert(name, application);
        }
        let ordered = in_order_of_starting(&applications);
        if let Some((name, whole)) =
            wholes.iter().find(|(name, _)| ordered.iter().all(|(it, _)| it != name))
        {
            self.report(
                Some(*whole),
                format!("{name} cannot start, because applications name each other under with"),
            );
        }
        applications
    }
}
