//! The messages about the applications that a cluster fails over: the API's reports, and the protocol of the guards.
//!
//! An application normally runs on one machine at a time, and each machine has a *guard*, a process that supervises it:
//!
//! 1. Twice a second, each guard sends a [`GuardReport`] to its node, and gets a [`GuardAnswer`] from the Raft leader.
//! 2. The leader gives one guard the *grant*, the right to run the application. That machine is the *active* one, and
//!    those that could take over are *standbys*. Each grant has a higher number, its *epoch*, than all earlier ones.
//! 3. The guard starts an *instance*, which is the application's processes on this machine. The instance is *steady*
//!    once it has worked for some seconds. Clients reach it at a *floating address*, an IP address that moves with the
//!    application, or another node forwards their connections through a *tunnel*.
//! 4. The grant is a lease, which each answer renews. If the reports stop, the leader gives a standby the next grant.
//!
//! An application can also run on every machine at once. Each machine then has a grant and an instance, and the active
//! machine has the floating address in addition.
//!
//! What the machines run is the application's *definition*: its options, files and images. Root *approves* each new
//! one, under the next *revision*. An update, a rollback or a restore makes a new *release* ([`super::releases`]),
//! which is *on trial*, and gets no clients, until it has passed its first health check.
//!
//! Operators see an [`ApplicationStatus`], and send an [`ApplicationAction`]. The doc comments of types with
//! `JsonSchema` are the text of the API's reference, so notes for developers on those types are plain comments.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::releases::{OperationAction, OperationStatus, Release, ReleaseKind};
use crate::DatabaseName;

/// The largest number of applications in a cluster.
pub const APPLICATIONS_MAX: usize = 256;

/// The directory on the mount that holds the definitions of the applications.
pub const DEFINITIONS_DIRECTORY: &str = ".litefs-py-apps";

const NAME_BYTES_MAX: usize = 64;
const LEASE_MS_MIN: u64 = 2000;
const LEASE_MS_MAX: u64 = 600_000;

/// The longest text that a guard may report, such as a version or the description of a failure.
pub const TEXT_BYTES_MAX: usize = 256;

/// How many entries each list of texts in a report may have: [`GuardReport::gaps`], [`GuardFindings::notes`] and
/// [`GuardFindings::left_behind`].
pub const GAPS_MAX: usize = 4;

/// Each guard that runs as root has a directory here, under its application's name. Only root can write there.
pub const GUARDS_DIRECTORY: &str = "/run/litefs-py-guards";

/// This file in a guard's directory names the units whose journal is the application's log, one on each line.
pub const LOG_UNITS_FILE: &str = "log-units";

/// An application that `litefs-py app add` has added has a directory here, its *installation*, on each machine that can
/// run it. Only root can open those.
pub const INSTALLATIONS_DIRECTORY: &str = "/var/lib/litefs-py-apps";

/// While an instance runs, this socket in the application's installation takes the commands of `litefs-py app exec`.
pub const EXEC_SOCKET: &str = "exec.sock";

/// The value of the HTTP header `Upgrade` that asks for a tunnel whose data travel in chunks. Unlike a plain byte stream,
/// such a tunnel can also pass on that the client's connection was reset.
pub const CHUNKED_TUNNEL: &str = "litefs-py-chunks";

/// The header that has the address of the client for which a tunnel is opened.
pub const TUNNEL_CLIENT: &str = "x-forwarded-for";

/// The options on which all guards of an application have to agree.
// The log stores this type, so a new field needs a new format.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationOptions {
    /// The application's directory, relative to the mount.
    pub directory: String,
    /// The floating address, without its prefix length.
    pub address: Option<String>,
    /// The name of the node on which it should run whenever it can.
    pub preferred: Option<String>,
    /// How long an instance may run after the last renewal of its lease.
    pub lease_ms: u64,
    // Whether forwarded connections begin with a header of HAProxy's PROXY protocol, which names the client.
    pub proxy_protocol: bool,
    /// Whether an instance keeps running when its lease cannot be renewed.
    pub keep_running: bool,
}

impl ApplicationOptions {
    /// Returns the first flag of `litefs-py run` on which two guards disagree, if any.
    pub fn first_difference(&self, other: &Self) -> Option<&'static str> {
        let differences = [
            ("--data", self.directory != other.directory),
            ("--address", self.address != other.address),
            ("--prefer", self.preferred != other.preferred),
            ("--lease", self.lease_ms != other.lease_ms),
            ("--proxy-protocol", self.proxy_protocol != other.proxy_protocol),
            ("--keep-running", self.keep_running != other.keep_running),
        ];
        differences.into_iter().find_map(|(flag, differs)| differs.then_some(flag))
    }
}

/// Whether an application may have this name, which appears in URLs, metrics and the names of systemd units.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

/// Like [`is_valid_name`]. The error says what is allowed.
pub fn check_name(name: &str) -> Result<(), &'static str> {
    if is_valid_name(name) {
        Ok(())
    } else {
        Err(
            "a name has up to 64 letters, digits, dots, dashes and underscores, and begins with a letter or a digit",
        )
    }
}

/// What is wrong with an application's options, and which of them are at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OptionFault {
    /// The long names of the command-line options, without the dashes in front.
    pub options: &'static [&'static str],
    /// The message for the user, which says what is allowed.
    pub why: &'static str,
}

impl OptionFault {
    pub const fn new(options: &'static [&'static str], why: &'static str) -> Self {
        Self { options, why }
    }
}

/// Checks the name, the options and the version that a guard wants to put into the Raft log. The error says what is
/// allowed.
pub fn check_guard(
    name: &str,
    options: &ApplicationOptions,
    version: Option<&str>,
) -> Result<(), OptionFault> {
    let directory = &options.directory;
    let texts = [version, options.address.as_deref(), options.preferred.as_deref()];
    check_name(name).map_err(|why| OptionFault::new(&[], why))?;
    // The directory is valid if a database could lie in it, which is tested with the made-up file name `db`.
    if DatabaseName::from_path(format!("{directory}/db")).is_err()
        || is_within(directory.as_bytes(), b"lost+found")
    {
        Err(OptionFault::new(
            &["data"],
            "--data cannot be this directory; choose another below the mount",
        ))
    } else if !(LEASE_MS_MIN..=LEASE_MS_MAX).contains(&options.lease_ms) {
        Err(OptionFault::new(&["lease"], "--lease has to be between 2s and 10m"))
    } else if texts
        .iter()
        .flatten()
        .any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control))
    {
        let why = "--app-version and --prefer have at most 256 bytes, on one line";
        Err(OptionFault::new(&["app-version", "prefer"], why))
    } else {
        Ok(())
    }
}

/// Whether `path` is `directory`, or lies below it. Both are relative to the mount.
pub fn is_within(path: &[u8], directory: &[u8]) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| matches!(rest.first(), None | Some(b'/')))
}

/// What an application is doing.
// The backlog of events stores this type, so new variants go to the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ApplicationState {
    /// The application should run, but it has no active machine.
    Waiting,
    /// The application has an active machine, but is not ready for clients yet.
    Starting,
    Running,
    /// Its instance is being stopped, for a move or because an operator asked for that.
    Stopping,
    /// An operator has stopped it.
    Stopped,
    /// It keeps failing on every machine. The cluster goes on trying.
    Failed,
}

impl ApplicationState {
    /// Its name, as in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Stopping => "stopping",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
        }
    }
}

/// An application, according to the Raft log of the node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationStatus {
    pub name: String,
    pub state: ApplicationState,
    /// The node of the active machine. Unless the application runs on every machine, only that node may write its directory.
    pub node: Option<String>,
    /// A number that grows each time a machine becomes the active one.
    pub epoch: Option<u64>,
    /// How often a machine has become the active one.
    pub grants: u64,
    /// The nodes on whose machines a guard runs, except standbys that clients cannot reach.
    pub guards: Vec<String>,
    /// The nodes whose machines could become the active one.
    pub standbys: Vec<String>,
    /// The highest version that has been started, if the guards state one.
    pub version: Option<String>,
    /// The reason for the last failure. It is cleared when the application has run for a minute.
    pub failure: Option<String>,
    pub options: ApplicationOptions,
    /// The TCP port for clients, at the floating address or on the active machine. Only a node whose own machine
    /// has a guard knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The index of the last log entry that changed the application.
    pub index: u64,
    /// The reachable nodes on whose machines its present definition has run steadily. Only `/cluster` has this.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proven_on: Vec<String>,
    /// What the guards say, by the names of their nodes. Only `/cluster` has this.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub machines: BTreeMap<String, GuardFindings>,
    /// The newest release, without its software.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<Release>,
    /// The addition, update, rollback or restore that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationStatus>,
    /// A release has failed, and the one before it has its data back. That is not started, because the failed program may
    /// still be at its path.
    // In full: an update has failed, and the data from before it were restored. The earlier release is not started again,
    // because the update has replaced its program in place. See `advice_on_halt`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_halted: bool,
    /// The instance of each machine, by the name of its node. Only an application that runs on every machine has this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instances: Option<BTreeMap<String, InstanceStatus>>,
}

/// What one machine does for an application that runs on every machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InstanceStatus {
    pub state: ApplicationState,
    /// The epoch of the machine's grant, if it has one.
    pub epoch: Option<u64>,
    /// The instance still runs an earlier release than the present one.
    pub is_outdated: bool,
}

impl InstanceStatus {
    /// Whether the cluster is about to start, stop or replace the instance.
    pub fn is_changing(&self) -> bool {
        use ApplicationState::{Starting, Stopping, Waiting};
        self.is_outdated || matches!(self.state, Waiting | Starting | Stopping)
    }
}

impl ApplicationStatus {
    /// The instance of each machine. An application that runs on one machine at a time has at most one.
    pub fn all_instances(&self) -> BTreeMap<String, InstanceStatus> {
        let instance = InstanceStatus { state: self.state, epoch: self.epoch, is_outdated: false };
        let on_active_machine = || self.node.iter().map(|node| (node.clone(), instance)).collect();
        self.instances.clone().unwrap_or_else(on_active_machine)
    }

    /// The nodes on whose machines it serves clients.
    pub fn serving_nodes(&self) -> Vec<String> {
        let mut all = self.all_instances();
        all.retain(|_, instance| instance.state == ApplicationState::Running);
        all.into_keys().collect()
    }

    /// Whether no machine has a grant.
    pub fn has_stopped(&self) -> bool {
        self.all_instances().values().all(|instance| instance.epoch.is_none())
    }

    /// Whether the cluster is about to start, stop or replace an instance of an application that runs on every machine.
    pub fn has_changing_instance(&self) -> bool {
        self.instances.iter().flatten().any(|(_, instance)| instance.is_changing())
    }

    /// Tells the operator what to do about an application that [is halted](Self::is_halted).
    pub fn advice_on_halt(&self) -> String {
        format!(
            "its data are back, but the failed code may still be at the same path; put the earlier code back and run litefs-py app start {0}, or correct it and run litefs-py app update {0}",
            self.name
        )
    }

    /// The findings of the active machine's guard.
    pub fn active_findings(&self) -> Option<&GuardFindings> {
        self.machines.get(self.node.as_ref()?)
    }

    /// The applications that have to run on the same machine as this one, according to any of its guards.
    pub fn ties(&self) -> BTreeSet<&String> {
        self.machines.values().flat_map(|findings| &findings.with).collect()
    }
}

/// What a guard has found out about the application on its machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "they are the fields of a JSON message")]
pub struct GuardFindings {
    /// The epoch of the instance, once it has been fully working for some seconds without an interruption.
    pub steady_epoch: Option<u64>,
    /// The present definition has had a steady instance on this machine.
    pub is_proven: bool,
    /// Why the instance is not fully working.
    pub trouble: Option<String>,
    /// The machine is no standby yet, but it is fetching what it lacks.
    // What it lacks is a container image.
    pub is_fetching: bool,
    /// What the user should know, although it does not keep the application from running.
    pub notes: Vec<String>,
    /// The paths outside the mount at which the instance keeps data. A planned move is refused while there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_behind: Vec<String>,
    /// The applications that have to run on the same machine.
    // They are the names that the option `--with` gives.
    pub with: BTreeSet<String>,
    /// The last restart that had been requested when the instance was started.
    // This is the number from `GuardAnswer::restart`. By reporting it back, the guard confirms that restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<u32>,
    /// The revision of the definition on this machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The id of that definition.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub definition: Option<String>,
    /// The guard can close the application's ports to all but itself and the health check.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    // It closes them with a firewall rule, to keep clients from a release on trial or from an instance about to stop.
    pub can_close_ports: bool,
    /// The instance gets no new connections, because it is on trial or is being drained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_closed_ports: bool,
}

/// What a guard knows about the application's processes on its machine.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
// In `Idle`, `failure` says why the last instance has failed, if it has. `Running` means that the guard holds the grant
// `epoch`, and `is_ready` that the instance can take clients.
#[serde(tag = "type", rename_all = "lowercase")]
pub enum InstanceReport {
    /// Processes of an earlier instance may still exist. This report neither renews nor releases a grant.
    Unknown,
    /// No process and no floating address is left, and the guard will never use an epoch up to `last_epoch`.
    Idle {
        last_epoch: u64,
        failure: Option<String>,
    },
    Running {
        epoch: u64,
        is_ready: bool,
    },
}

/// The addresses from which forwarded clients can come to an instance that listens on localhost.
// A forwarded connection must not seem to come from localhost, which applications often trust. So it is made from the
// client's own address if the port is in `routed_back`, which means that a routing rule brings the instance's answers
// back to the forwarder. Otherwise it is made from one of the machine's addresses in `own`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientSources {
    /// An address of the machine for each family in which it has another than that of localhost.
    pub own: Vec<IpAddr>,
    /// The ports of the instance that can answer any address, so that a client keeps its own.
    pub routed_back: Vec<SocketAddr>,
}

/// What a guard tells its node twice a second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "they are the fields of a JSON message")]
pub struct GuardReport {
    /// A random number that tells this guard from another one on the same machine.
    pub guard: u32,
    pub options: ApplicationOptions,
    /// The application runs on every machine at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_machine: bool,
    /// The version of the application on this machine.
    pub version: Option<String>,
    /// Where the instance on this machine listens, as `host:port`.
    // This is the address to which clients are forwarded, and is named after the option `--to`.
    pub to: Option<String>,
    /// The same for its further ports.
    // These come from repeating `--to`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_to: Vec<String>,
    /// The TCP port at which clients reach the application from other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Without these, forwarded clients come from whatever address the kernel chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<ClientSources>,
    pub instance: InstanceReport,
    /// The guard is about to exit.
    pub is_leaving: bool,
    /// Clients could not reach the floating address on this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// Why the application cannot start on this machine. The guard keeps running, but it is no standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// What a failover would lose, or what the guard does not control.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    // The next three fields concern *write-behind*: the application's writes return before a quorum has them. Its clients
    // must still not see an acknowledgement of something that a failover could lose. So the guard's *output gate* holds
    // each response to a client until a quorum has the writes before it (`SettleRequest`).
    /// Changes of files in the application's directory return before a quorum has them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub write_behind: bool,
    /// So do the commits that it does not sync.
    // That is, SQLite commits which the application does not sync also return before a quorum has them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commits_behind: bool,
    /// The output gate that the guard has opened for its instance. Nothing is written behind without it.
    // The number is the one from `GuardAnswer::output_gate`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_gate: Option<u32>,
    /// A guard of version 0.3 or earlier has none.
    // `None` thus means that the report is from such a guard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub findings: Option<GuardFindings>,
}

impl GuardReport {
    pub fn has_closed_ports(&self) -> bool {
        self.findings.as_ref().is_some_and(|findings| findings.has_closed_ports)
    }

    /// Checks the limits of all texts and lists in the report, and then its options with [`check_guard`]. The error says
    /// what is allowed.
    pub fn check(&self, name: &str) -> Result<(), &'static str> {
        if matches!(&self.instance, InstanceReport::Idle { failure: Some(why), .. } if why.len() > TEXT_BYTES_MAX)
        {
            return Err("a failure has at most 256 bytes");
        }
        let no_findings = GuardFindings::default();
        let GuardFindings { trouble, notes, left_behind, with, definition, .. } =
            self.findings.as_ref().unwrap_or(&no_findings);
        if with.len() > APPLICATIONS_MAX || !with.iter().all(|other| is_valid_name(other)) {
            return Err("--with takes the names of at most 256 applications");
        }
        let longest_list = self.gaps.len().max(notes.len()).max(left_behind.len());
        let texts = self.gaps.iter().chain(&self.obstacle).chain(trouble).chain(definition);
        let mut texts = texts.chain(notes).chain(left_behind);
        if longest_list > GAPS_MAX
            || texts.any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control))
        {
            return Err("there are at most 4 gaps; a gap or an obstacle is one line of 256 bytes");
        }
        check_guard(name, &self.options, self.version.as_deref()).map_err(|fault| fault.why)
    }
}

impl OperationAction {
    /// Checks the texts in a step of an update, a rollback or a restore before it goes into the Raft log. The error says
    /// what is allowed.
    pub fn check(&self) -> Result<(), &'static str> {
        let texts = match self {
            // This kind only marks, in the history, a release that was already running when the history began.
            Self::Begin { kind: ReleaseKind::Found, .. } => {
                return Err("no operation has this kind");
            }
            Self::SaveState { state, .. } | Self::Roll { state: Some(state), .. } => {
                std::iter::once(&state.databases_checksum).chain(&state.files_checksum).collect()
            }
            Self::Offer(offer) => vec![&offer.definition, &offer.software],
            Self::Begin { software: text, .. }
            | Self::Cancel { why: text }
            | Self::Fail { why: text }
            | Self::GiveUp { why: text } => vec![text],
            _ => Vec::new(),
        };
        if texts.iter().any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control)) {
            return Err("a text is one line of at most 256 bytes");
        }
        Ok(())
    }
}

/// The leader's answer to a report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "they are the fields of a JSON message")]
pub struct GuardAnswer {
    /// The grant of this machine. It holds for the lease time, counted from the moment at which the report was sent.
    // The value is the grant's epoch. `None` means that this machine has no grant.
    pub epoch: Option<u64>,
    /// The guard has to stop its instance, and release the grant.
    pub is_ending: bool,
    /// Why the instance cannot start yet.
    pub obstacle: Option<String>,
    /// The index of the last log entry that changed the application. No epoch so far is higher.
    pub index: u64,
    /// A random number for the last restart that was requested in this epoch. The guard's own node adds it.
    // When the number changes, the guard restarts its instance without giving up the grant (`litefs-py app restart`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restart: Option<u32>,
    /// The release has not passed its first check yet, so no client may reach the instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_on_trial: bool,
    /// The application runs on every machine, and this is the active one for the rest of its epoch.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    // That is, the machine stays the active one for as long as this grant lasts.
    pub is_active: bool,
    /// The instance belongs to a release that is rolling. It gets one start, and no client until it works steadily.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    // *Rolling* means that the instances on all machines are replaced one after the other. The guard does not restart
    // such an instance if it fails.
    pub is_rolling: bool,
    /// This is the first instance of its release, so the release command has to succeed before it starts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    // The *release command* is a command of the user's that runs once before a new release, such as a schema migration.
    pub is_first_of_release: bool,
    /// The revision of the approval that the guard has to install.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The output gate that the guard has to open for write-behind. The guard's own node adds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_gate: Option<u32>,
    /// How long ago a request that other machines have forwarded to the instance last made progress, if one is open. The
    /// guard's own node adds it while the ports are closed.
    // A guard that is about to stop its instance uses this to let the open requests finish.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_silence_ms: Option<u64>,
}

/// Asks a node to bring an application's changes to a quorum, because its guard holds an answer.
// This belongs to write-behind (see `GuardReport::write_behind`). The "answer" is the application's response to a
// client, which the output gate holds back. The node numbers the application's changes as they are made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SettleRequest {
    // The grant and the output gate of the guard that asks.
    pub epoch: u64,
    pub output_gate: u32,
    /// The number of the last change that came before the answer.
    pub mark: u64,
}

// The answer to a `SettleRequest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Settled {
    /// A quorum has all changes up to this number.
    pub number: u64,
}

/// A part of an application's log on one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplicationLog {
    /// The oldest line comes first.
    pub lines: Vec<LogLine>,
    /// Give this as `after` to get the lines that follow.
    pub cursor: Option<String>,
    /// Give this as `before` to get the lines that precede. It is null if the answer has no lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_cursor: Option<String>,
    /// Whether the journal of that machine has the application's log. It does if the guard is a systemd service.
    pub is_kept: bool,
}

// One line of an application's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLine {
    /// Unix time, by the clock of that machine.
    pub time_ms: i64,
    pub text: String,
}

/// Which lines of an application's log are wanted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The answer has the lines after this cursor. Without a cursor, it has the last lines.
    pub after: Option<String>,
    /// The answer has the last lines before this cursor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<String>,
    pub lines: usize,
}

/// What an operator can ask the cluster to do with an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApplicationAction {
    /// Moves it to the machine of this node. Without a node, the cluster chooses one.
    Move {
        to: Option<String>,
    },
    Stop,
    /// Starts it. With `reset_version`, an older version than the last one may run.
    Start {
        reset_version: bool,
    },
    /// Removes it from the cluster's state.
    Forget,
}

/// Why a request about an application was not carried out. Each text says what failed and what to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApplicationError {
    #[error("there is no application {0:?}; litefs-py app list shows them")]
    Unknown(String),
    /// A retry would get the same answer.
    #[error("{0}")]
    Refused(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl From<crate::UpgradeUnfinished> for ApplicationError {
    fn from(error: crate::UpgradeUnfinished) -> Self {
        Self::Refused(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_within_a_directory_only_at_a_slash() {
        assert!(is_within(b"web", b"web") && is_within(b"web/a/b.db", b"web"));
        assert!(!is_within(b"web2", b"web") && !is_within(b"we", b"web"));
    }

    #[test]
    fn a_name_fits_into_a_url() {
        assert!(is_valid_name("uptime-kuma_2.0"));
        for name in ["", "..", "-f", "a/b", "a b", "é", &"a".repeat(65)] {
            assert!(!is_valid_name(name), "{name}");
        }
    }
}
