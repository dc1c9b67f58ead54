//! The protocol between the Raft leader and the *guards*, the processes that supervise an application on each machine.
//!
//! 1. Twice a second, each guard sends a [`GuardReport`] to its node, and gets a [`GuardAnswer`] from the Raft leader.
//! 2. The leader gives one guard the *grant*, the right to run the application, and the others are *standbys*. Each
//!    grant has a higher number, its *epoch*, than all earlier ones.
//! 3. The guard starts an *instance*, which is the application's processes on this machine. The instance is *steady*
//!    once it has worked for some seconds. Clients reach it at a *floating address*, an IP address that moves with the
//!    application, or another node forwards their connections through a *tunnel*.
//! 4. The grant is a lease, which each answer renews. If the reports stop, the leader gives a standby the next grant.
//!
//! An application can also run on every machine at once. The *active* machine is then the one with the floating address.
//!
//! What the machines run is the application's *definition*: its options, files and images. Root *approves* each new
//! one, under the next *revision*. An update, a rollback or a restore makes a new *release* ([`super::releases`]). It is
//! *on trial*, and gets no clients, until it has passed its first health check. A *rolling* update has no trial: it
//! replaces one machine's instance after the other, and each gets clients once it is steady.
//!
//! A report has five kinds of bad news:
//!
//! | Field | Meaning |
//! |---|---|
//! | `obstacle` | The instance cannot start here. |
//! | `trouble` | It runs, but is not fully working. |
//! | `failure` | It has ended. |
//! | `gaps` | A failover would lose something, or a part of the application is beyond the guard's control. |
//! | `notes` | Anything else, which does no harm. |
//!
//! The doc comments of these types are the text of the API's reference, so notes for developers are plain comments.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    APPLICATIONS_MAX, ApplicationOptions, TEXT_BYTES_MAX, check_registration, is_valid_name,
};

/// How many entries each list of texts in a report may have: [`GuardReport::gaps`], [`GuardFindings::notes`] and
/// [`GuardFindings::left_behind`].
pub const REPORTED_TEXTS_MAX: usize = 4;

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
    pub to: Option<String>,
    /// The same for its further ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further_to: Vec<String>,
    /// The TCP port at which clients reach the application from other machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    // The addresses from which the node connects to the instance when it forwards a client.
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
    // With *write-behind*, changes return before a quorum has them, and the guard's *output gate* holds the answers to
    // clients back until it does. The next three fields turn that on for files and for commits, and give the gate's id.
    /// Changes of files in the application's directory return before a quorum has them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub write_behind: bool,
    /// So do the commits that it does not sync.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub commits_behind: bool,
    /// The output gate that the guard has opened for its instance. Nothing is written behind without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output_gate: Option<u32>,
    // Further details about the application on this machine.
    /// A guard of version 0.3 or earlier has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub findings: Option<GuardFindings>,
}

impl GuardReport {
    pub fn has_closed_ports(&self) -> bool {
        self.findings.as_ref().is_some_and(|findings| findings.has_closed_ports)
    }

    /// Checks the limits of the report's bad news, of its definition and of `with`, and then its options with
    /// [`check_registration`]. The error says what is allowed.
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
        if longest_list > REPORTED_TEXTS_MAX
            || texts.any(|text| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control))
        {
            return Err("there are at most 4 gaps; a gap or an obstacle is one line of 256 bytes");
        }
        check_registration(name, &self.options, self.version.as_deref()).map_err(|fault| fault.why)
    }
}

/// What a guard knows about the application's processes on its machine.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum InstanceReport {
    /// Processes of an earlier instance may still exist. This report neither renews nor releases a grant.
    Unknown,
    /// No process and no floating address is left, and the guard will never use an epoch up to `last_epoch`.
    Idle {
        last_epoch: u64,
        failure: Option<String>,
    },
    // The guard holds the grant `epoch`, and `is_ready` says that the instance can take clients.
    Running {
        epoch: u64,
        is_ready: bool,
    },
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
    pub is_fetching: bool,
    /// What the user should know, although it does not keep the application from running.
    pub notes: Vec<String>,
    /// The paths outside the mount at which the instance keeps data. A planned move is refused while there are any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub left_behind: Vec<String>,
    /// The applications that have to run on the same machine.
    pub with: BTreeSet<String>,
    /// The last restart that had been requested when the instance was started.
    // The guard confirms that restart by returning the number from `GuardAnswer::restart`.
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
    pub can_close_ports: bool,
    /// The instance gets no new connections, because it is on trial or is being drained.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_closed_ports: bool,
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

/// The leader's answer to a report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "they are the fields of a JSON message")]
pub struct GuardAnswer {
    /// The grant of this machine. It holds for the lease time, counted from the moment at which the report was sent.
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
    pub is_active: bool,
    /// The instance belongs to a release that is rolling. It gets one start, and no client until it works steadily.
    // The guard does not restart such an instance if it fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rolling: bool,
    /// This is the first instance of its release, so the release command has to succeed before it starts.
    // The *release command* is a command of the user's that runs once before a new release, such as a schema migration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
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
