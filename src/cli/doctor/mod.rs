//! `litefs-py doctor`: finds problems that keep a node on this machine from running, or from running well.
//!
//! [`Environment`] first gathers the configuration, and what a running node reports. [`inspect`] then runs all checks.
//! Each gives a row with what was checked and what was found, and advice if something is wrong. Most checks ask the
//! operating system, so that they also help when the node does not start or is not set up yet. They are in [`system`],
//! [`mount_point`], [`requests`], [`confinement`] and [`disk`], and those that a node also runs itself are in the crate
//! `node`. [`cluster`] shows the problems that a running node knows of.
//!
//! The command changes nothing, except that it writes a small temporary file to the data directory to time the disk.

use std::path::{Path, PathBuf};

use super::config_file::load_config;
use super::output::{json, print, table};
use super::target::NodeArgs;
use super::{Exit, Failure, block_on};
use litefs_py_api::Client;
use litefs_py_api::requests::{GetConfig, GetMetrics, GetStatus, ListMembers};
use litefs_py_base::engine::{MemberStatus, Status};
use litefs_py_base::report::doctor::{Check, State};
use litefs_py_config::Config;
use litefs_py_node::setup::{self, identity, named_files, network};

pub mod cluster;
mod confinement;
mod disk;
mod mount_point;
mod requests;
mod system;

/// The arguments of `litefs-py doctor`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// What the checks need to know about this machine and its node.
struct Environment {
    /// The node's configuration, or the defaults if the machine is not set up yet.
    config: Config,
    /// The path of the configuration file, if it does not exist yet.
    missing_config_file: Option<PathBuf>,
    /// The report of the node, if it is running. The node itself then uses the ports and the mount point.
    node: Option<RunningNode>,
    /// The other members of the cluster: name and address.
    others: Vec<(String, String)>,
}

/// What a running node reports about itself.
#[derive(Debug, Default)]
struct RunningNode {
    members: Vec<MemberStatus>,
    /// The number of its open files, and their limit.
    open_files: Option<(u64, u64)>,
    status: Option<Status>,
    /// The running configuration, including changes by `config set`.
    config: Option<Config>,
}

/// Prints all checks, and fails if any of them is WRONG. Warnings do not change the exit code.
pub fn run(args: &Args) -> Result<(), Failure> {
    let checks = inspect(&Environment::gather(&args.target)?);
    print(&if args.json { json(&checks)? } else { render(&checks) })?;
    let wrong = checks.iter().filter(|check| check.state == State::Wrong).count();
    if wrong > 0 {
        let all = checks.len();
        let why = format!(
            "{wrong} of {all} checks found a problem that keeps a node from running as it is configured"
        );
        return Err(Failure::new(Exit::Unavailable, why));
    }
    Ok(())
}

impl Environment {
    /// Reads the configuration, and asks the node if it runs.
    fn gather(target: &NodeArgs) -> Result<Self, Failure> {
        let path = block_on(target.file())?.unwrap_or_else(|| target.config.clone());
        // A node that `--api unix:...` names is on this machine, so its configuration is the one to check.
        let config = if target.api.as_ref().is_some_and(|api| api.starts_with("unix:")) {
            target.running_config()?
        } else if path.exists() {
            load_config(&path)?
        } else {
            let config = Config::new("", 0, Vec::new());
            return Ok(Self {
                config,
                missing_config_file: Some(path),
                node: None,
                others: Vec::new(),
            });
        };
        let client = Client::for_socket(config.api.socket.clone());
        let node = block_on(async { Ok(RunningNode::ask(&client).await) })?;
        // The running node is preferred, because the configuration file lists only the members from when it was written.
        let members: Vec<(String, String)> = match &node {
            Some(node) if !node.members.is_empty() => {
                let members = node.members.iter();
                members.map(|member| (member.name.clone(), member.address.clone())).collect()
            }
            _ => litefs_py_node::known_members(&config),
        };
        let others = members.into_iter().filter(|(name, _)| *name != config.node.name).collect();
        Ok(Self { config, missing_config_file: None, node, others })
    }
}

impl RunningNode {
    /// Asks the node for all that the checks use. Returns `None` if no node answers, and leaves a field empty if only its
    /// request fails.
    async fn ask(client: &Client) -> Option<Self> {
        client.reachable().await.ok()?;
        let members = client.send(&ListMembers {}).await.unwrap_or_default();
        let metrics = client.receive(&GetMetrics {}).await.ok();
        let metrics = metrics.map(|answer| String::from_utf8_lossy(&answer.body).into_owned());
        // Finds a Prometheus metric by the start of its line, which is its name and a space.
        let metric = |prefix: &str| -> Option<u64> {
            let value = metrics.as_deref()?.lines().find_map(|line| line.strip_prefix(prefix))?;
            value.trim().parse().ok()
        };
        let open_files = metric("process_open_fds ").zip(metric("process_max_fds "));
        let view = client.send(&GetConfig {}).await.ok();
        let config = view.and_then(|view| serde_json::from_value(view.running).ok());
        Some(Self { members, open_files, status: client.send(&GetStatus {}).await.ok(), config })
    }
}

/// Runs all checks that apply, in the order in which they are printed.
fn inspect(environment: &Environment) -> Vec<Check> {
    let Environment { config, missing_config_file: missing, node, others } = environment;
    let is_node_running = node.is_some();
    let mut checks = Vec::new();
    checks.extend(missing.as_deref().map(not_set_up));

    // The kernel and the mount. `requests` times a FUSE request, and `confinement` checks SELinux and AppArmor.
    checks.extend([
        setup::fuse(),
        system::request_timeout(),
        system::passthrough(config),
        system::open_files(node.as_ref().and_then(|node| node.open_files)),
        system::clock(),
        mount_point::inspect(config, is_node_running),
    ]);
    if is_node_running {
        checks.extend(requests::inspect(config));
    }
    checks.extend(confinement::inspect(config));
    checks.extend(mount_point::inspect_stray_files(config));

    // The data directory, the node's certificate, and the files with secrets that the configuration names.
    checks.extend(disk::inspect(&config.data_dir));
    if missing.is_none() {
        checks.extend(identity::inspect(config));
    }
    let running_config = node.as_ref().and_then(|node| node.config.as_ref());
    checks.extend(named_files::secrets(running_config.unwrap_or(config)));

    // The network.
    checks.extend(network::ports(config, is_node_running));
    checks.extend(others.iter().map(|(name, address)| network::reach(name, address)));

    // The cluster.
    // Only a running node knows the settings that were made for the whole cluster.
    if let Some(RunningNode { config: Some(config), status: Some(status), .. }) = node {
        checks.extend(cluster::inspect(status));
        checks.extend(cluster::inspect_notifications(config, &status.safety));
    }
    checks
}

fn not_set_up(path: &Path) -> Check {
    Check::warning(
        "configuration",
        format!("{} is not there yet", path.display()),
        "litefs-py init or join writes it; until then, the checks assume the defaults",
    )
}

/// Formats the checks as a table, followed by their advice.
fn render(checks: &[Check]) -> String {
    let rows: Vec<_> = checks
        .iter()
        .map(|check| {
            let state = match check.state {
                State::Fine => "fine",
                State::Warning => "warning",
                State::Wrong => "WRONG",
            };
            [state.to_owned(), check.name.to_string(), check.found.clone()]
        })
        .collect();
    let mut advice: Vec<String> = Vec::new();
    for check in checks {
        let Some(what) = &check.advice else { continue };
        let line = format!("\n{}: {what}\n", check.name);
        // Several members may get the same advice.
        if !advice.contains(&line) {
            advice.push(line);
        }
    }
    table(["", "CHECK", "FOUND"], &rows) + &advice.concat()
}

#[cfg(test)]
mod tests;
