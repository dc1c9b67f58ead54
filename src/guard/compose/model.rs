//! Finds the files of a Compose project as Compose itself would, and reads the project with `docker compose config`.
//!
//! An [`Invocation`] says which project is meant, and the [`Model`] is the result: all files merged, variables replaced
//! and paths made absolute. The *guard*, which supervises the project, adds an override file of its own. It links that
//! into the project's directory ([`override_link`]), so that the user's own `docker compose` commands load it too.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::config::Config;
use crate::error::GuardError;
use crate::observation::Protocol;
use crate::places::normalize;
use crate::tool;
use litefs_py_base::text;

/// Compose finds a file of one of these names by itself, and then adds the first of [`OVERRIDE_NAMES`] that exists
/// (compose-go, `cli/options.go`).
const DEFAULT_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// The directory of the guards' override files. With such a file, a container starts only while the cluster lets this
/// machine run the project. The files survive a reboot, so that a `docker compose up` by hand is refused then too.
pub const OVERRIDES: &str = "/var/lib/litefs-py-compose";

/// Docker's default for `stop_grace_period`.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The options of `docker compose` that say which project it is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Invocation {
    /// The Compose files. The first one is in the project's directory.
    pub files: Vec<PathBuf>,
    pub env_files: Vec<PathBuf>,
    pub profiles: BTreeSet<String>,
    /// The services of these profiles that do not belong to the application, because nobody had started them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub left_out: BTreeSet<String>,
    /// The name of the project. With `None`, Compose chooses it.
    pub name: Option<String>,
}

/// A project as Compose understands it.
#[derive(Debug, Clone)]
pub struct Model {
    /// How it was read, with the complete list of Compose files ([`Invocation::expanded`]).
    pub invocation: Invocation,
    pub config: Config,
    /// The variables that the files use, but that are not set. Compose has replaced them by empty strings.
    pub unset_variables: BTreeSet<String>,
}

impl Invocation {
    /// An invocation without profiles, and with the default name.
    pub fn from_files(files: Vec<PathBuf>, env_files: Vec<PathBuf>) -> Self {
        Self { files, env_files, ..Self::default() }
    }

    /// This invocation with its files completed by [`Model::files`].
    pub fn expanded(&self) -> Result<Self, GuardError> {
        Ok(Self { files: Model::files(&self.files)?, ..self.clone() })
    }

    /// The project's directory.
    pub fn directory(&self) -> &Path {
        self.files.first().and_then(|file| file.parent()).unwrap_or(Path::new("/"))
    }

    /// The command `docker compose` with these options, to which the caller adds a subcommand.
    pub fn command(&self) -> Command {
        let mut command = tool::command("docker");
        command.args(["compose", "--ansi=never"]);
        for file in &self.files {
            command.arg("--file").arg(file);
        }
        for file in &self.env_files {
            command.arg("--env-file").arg(file);
        }
        command.args(self.profiles.iter().map(|profile| format!("--profile={profile}")));
        command.args(self.name.iter().map(|name| format!("--project-name={name}")));
        command
    }
}

/// Whether Compose would find this file by itself.
fn has_default_name(file: &Path) -> bool {
    DEFAULT_NAMES.iter().any(|name| file.ends_with(name))
}

/// Whether this is a link to the file that a guard has generated.
pub(super) fn is_generated(file: &Path) -> bool {
    fs::read_link(file).is_ok_and(|target| target.starts_with(OVERRIDES))
}

/// The user's own override file, which Compose would load together with this file.
fn users_override(file: &Path) -> Option<PathBuf> {
    if !has_default_name(file) {
        return None;
    }
    let mut candidates = OVERRIDE_NAMES.iter().map(|name| file.with_file_name(name));
    candidates.find(|candidate| candidate.is_file() && !is_generated(candidate))
}

/// The files that `COMPOSE_FILE` lists in the `.env` beside a file. Returns `None` if that is not set.
fn listed_files(file: &Path) -> Option<Vec<PathBuf>> {
    let variables = text::decode(&fs::read(file.with_file_name(".env")).ok()?).ok()?;
    let mut lines = variables.lines().map(|line| line.trim().trim_start_matches("export "));
    // The last assignment wins. Its value may have quotes around it, and a comment behind it.
    let list = lines.rfind(|line| line.starts_with("COMPOSE_FILE="))?.split_once('=')?.1;
    let list = list.split(" #").next()?.trim().trim_matches(['"', '\'']);
    Some(list.split(':').map(|name| normalize(&file.with_file_name("").join(name))).collect())
}

/// The path beside a Compose file at which a link makes the user's own `docker compose` commands load the guard's
/// override. Returns `None` if Compose would not load it, or if the user has an override file.
pub fn override_link(file: &Path) -> Option<PathBuf> {
    let is_free = has_default_name(file) && file.is_file() && users_override(file).is_none();
    is_free.then(|| file.with_file_name(OVERRIDE_NAMES[1]))
}

/// The names of the unset variables, from Compose's warnings: `The \"NAME\" variable is not set. Defaulting to a blank
/// string.` Compose reports them in no other way.
fn unset_variables(warnings: &str) -> BTreeSet<String> {
    let name = |line: &str| {
        let before = line.split_once(" variable is not set")?.0;
        Some(before.rsplit(' ').next()?.trim_matches(['"', '\\']).to_owned())
    };
    warnings.lines().filter_map(name).collect()
}

/// Parses a duration as Go prints it, such as `1m30s`. Units below a second count as nothing.
fn go_duration(text: &str) -> Option<Duration> {
    let mut seconds = 0.0;
    let numbers = text.split(char::is_alphabetic).filter(|number| !number.is_empty());
    let units = text.split(|symbol: char| !symbol.is_alphabetic()).filter(|unit| !unit.is_empty());
    for (number, unit) in numbers.zip(units) {
        let unit_seconds = match unit {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            _ => 0.0,
        };
        seconds += number.parse::<f64>().ok()? * unit_seconds;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

impl Model {
    /// The files that the values of `--compose` stand for. A directory stands for the file that Compose would find
    /// there. A single file brings the others that Compose would load with it: those of `COMPOSE_FILE`, or the user's
    /// override.
    pub fn files(given: &[PathBuf]) -> Result<Vec<PathBuf>, GuardError> {
        let find = |path: &PathBuf| {
            let inside = DEFAULT_NAMES.iter().map(|name| path.join(name));
            std::iter::once(path.clone()).chain(inside).find(|one| one.is_file()).ok_or_else(|| {
                GuardError::Input(format!("--compose {}: there is no such file", path.display()))
            })
        };
        let mut files = given.iter().map(find).collect::<Result<Vec<_>, _>>()?;
        if let [only] = &files[..] {
            match listed_files(only).filter(|listed| listed.first() == Some(only)) {
                Some(listed) => files = listed,
                None => files.extend(users_override(only)),
            }
        }
        Ok(files)
    }

    /// Reads a project with `docker compose config`, without the services that are left out.
    pub async fn read(given: &Invocation) -> Result<Self, GuardError> {
        let invocation = given.expanded()?;
        let first = invocation.files.first().cloned().unwrap_or_default();
        let invalid = |why: &dyn std::fmt::Display| {
            GuardError::Input(format!("Compose cannot read {}: {why}", first.display()))
        };
        let mut command = invocation.command();
        command.args(["config", "--format=json"]);
        let mut command = tokio::process::Command::from(command);
        let output = command.kill_on_drop(true).output().await;
        // Keep the warnings, which name the unset variables. `output` is an error if the command could not be run.
        let stderr =
            output.iter().map(|it| String::from_utf8_lossy(&it.stderr)).collect::<String>();
        let printed = match tool::check_output(command.as_std(), output) {
            Ok(printed) => printed,
            Err(error) => {
                // Find out whether the project is at fault, or Compose is not installed.
                let mut version = Invocation::default().command();
                version.arg("version");
                let missing = "--compose needs Docker with the plugin Compose, version 2 or later";
                if tool::output_async(version).await.is_err() {
                    return Err(GuardError::Input(missing.into()));
                }
                return Err(invalid(&error));
            }
        };
        let mut config: Config = serde_json::from_str(&printed).map_err(|error| invalid(&error))?;
        config.services.retain(|name, _| !invocation.left_out.contains(name));
        if config.services.is_empty() {
            return Err(invalid(&"it has no services"));
        }
        Ok(Self { invocation, config, unset_variables: unset_variables(&stderr) })
    }

    pub fn directory(&self) -> &Path {
        self.invocation.directory()
    }

    /// The published TCP port that most likely has a web page. It prefers the container port 80, and takes the ports
    /// below 1024 other than 80 and 443 last. Ports on localhost do not count.
    pub fn likely_web_port(&self) -> Option<u16> {
        let all = self.config.services.values().flat_map(|service| &service.ports);
        let public = all.filter(|one| {
            one.protocol == Protocol::Tcp && !one.host_ip.is_some_and(|ip| ip.is_loopback())
        });
        // The lowest rank wins, and false is less than true.
        let rank = |target: u16| (target < 1024 && ![80, 443].contains(&target), target != 80);
        let numbered = public.filter_map(|one| Some((one.port()?.number, one.target)));
        numbered.min_by_key(|(_, target)| rank(*target)).map(|(number, _)| number)
    }

    /// How long `docker compose stop` takes at most. It stops services that depend on each other one at a time.
    pub fn stop_timeout(&self) -> Duration {
        let periods = self.config.services.values().map(|one| one.stop_grace_period.as_deref());
        periods.map(|text| text.and_then(go_duration).unwrap_or(DEFAULT_GRACE_PERIOD)).sum()
    }
}
