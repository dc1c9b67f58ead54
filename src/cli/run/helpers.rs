//! The hidden commands that a guard, or systemd on its behalf, runs.
//!
//! A *guard* is the process that supervises one application on one machine. It runs the application only while the
//! cluster has given this machine the *grant*, the right to do so. The *payload* is what runs: a command, systemd units
//! or a Compose project.
//!
//! - `run-watchdog` is the application's parent process, and kills it when the grant runs out, even if the guard hangs.
//! - `run-exec` runs one command of `litefs-py app exec` inside the application.
//! - `run-permit` tells systemd whether a guarded service may start on this machine.
//! - `cleanup` kills the containers or units that a dead guard has left.

use std::ffi::OsString;
use std::path::PathBuf;

use hyper::StatusCode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::application_name;
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on};
use litefs_py_api::ClientError;
use litefs_py_api::requests::{Barrier, GetApplication, Timeout};
use litefs_py_guard::{self as guard, Isolation, Payload, RunningInstance, Task};

fn from_json<T: serde::de::DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    serde_json::from_str(text)
}

/// The arguments of `run-watchdog`, with which a guard describes what to run and how.
// clap would show a `///` comment as help, so most fields have a plain one.
#[derive(Debug, clap::Args)]
pub struct WatchdogArgs {
    // The soft limit of open files for the application.
    #[arg(long)]
    open_files: Option<u64>,
    // What to run: the application, a further instance on a machine without the grant, or only the command that prepares
    // a release.
    #[arg(long, value_parser = from_json::<Task>)]
    task: Task,
    // The guard has written the description of that application's payload to a file.
    /// Run what the guard of this application has installed, instead of a command.
    #[arg(long)]
    application: Option<String>,
    // The socket on which the commands of `app exec` arrive.
    #[arg(long)]
    exec_socket: Option<PathBuf>,
    // How to start the application's process.
    #[command(flatten)]
    launch: guard::Launch,
    // For a test clone of an application: the files and the network that it gets in place of the original's.
    #[arg(long, value_parser = from_json::<Isolation>)]
    isolation: Option<Isolation>,
    // The command to run, unless `--application` is given.
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs `run-watchdog`.
pub fn run_watchdog(args: &WatchdogArgs) -> Result<(), Failure> {
    // If this fails, the application only has a higher limit than it was meant to have.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit { current: args.open_files, ..getrlimit(Resource::Nofile) },
    );
    let watch = async || {
        let payload = match &args.application {
            Some(name) => Payload::load_installed(name)?.ok_or(std::io::ErrorKind::NotFound)?,
            None => Payload::from_command(args.command.clone()),
        };
        let isolation = args.isolation.clone().unwrap_or_default();
        guard::run_watchdog(
            &payload,
            &args.task,
            &args.launch,
            args.exec_socket.as_deref(),
            &isolation,
        )
        .await
    };
    block_on(async {
        watch().await.map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot watch the application: {error}"))
        })
    })
}

/// The arguments of `run-exec`: a description of the running application, as JSON.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    #[arg(value_parser = from_json::<RunningInstance>)]
    running: RunningInstance,
}

/// Runs `run-exec`.
pub fn run_exec(ExecArgs { running }: &ExecArgs) -> Result<(), Failure> {
    block_on(async {
        guard::exec::run_session(running).await.map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot run a command of app exec: {error}"))
        })
    })
}

/// The arguments of `run-permit`. A guard that was started by hand passes `--until-forgotten`, and the guard of an added
/// application passes `--application`. The value of either is the application's name.
#[derive(Debug, clap::Args)]
pub struct PermitArgs {
    // The permit, a file that exists only while this machine has the grant.
    permit: PathBuf,
    // Without the option, the service always needs the permit.
    /// The service needs no permit once the cluster has forgotten this application.
    #[arg(long)]
    until_forgotten: Option<String>,
    // With this option, the command also waits for the firewall, see `await_firewall`.
    /// The service's packages must not be older than those that have run this application's data.
    #[arg(long)]
    application: Option<String>,
    #[command(flatten)]
    target: NodeArgs,
}

/// Runs `run-permit`, which succeeds if the service may start, and prepares that start. It is the service's
/// `ExecCondition`, and systemd skips the start if that exits with a code from 1 to 254 (`systemd.service(5)`).
pub fn run_permit(args: &PermitArgs) -> Result<(), Failure> {
    if let Some(name) = &args.application {
        await_firewall(name)?;
    }
    let may_start = guard::is_permitted(&args.permit)
        || args.until_forgotten.as_ref().is_some_and(|name| is_forgotten(&args.target, name));
    if !may_start {
        let why = "this service belongs to litefs-py run, and this is not its active machine; use litefs-py app";
        return Err(Failure::new(Exit::NoPermission, why));
    }
    args.application.as_deref().map_or(Ok(()), record_package_versions)
}

/// While a new release is tested, a firewall keeps clients away from it. Its rules name the service's control group,
/// which exists only from now on, so this waits until the guard has updated them.
fn await_firewall(name: &str) -> Result<(), Failure> {
    guard::holding::await_firewall(name).map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot ask the guard of {name}: {error}"))
    })
}

/// Records the versions of the service's packages beside the application's data. Fails if a package is older than the
/// recorded one, which may have migrated the data.
fn record_package_versions(name: &str) -> Result<(), Failure> {
    // A service with `RootDirectory=` cannot read the guard's file that describes the payload. The guard then records
    // the versions a little later.
    if let Ok(Some(payload)) = Payload::load_installed(name) {
        payload.record_software()?;
    }
    Ok(())
}

/// Returns whether the cluster has no application of this name, so that its service needs no permit any more. It is false
/// if the node cannot be asked.
fn is_forgotten(target: &NodeArgs, name: &str) -> bool {
    let is_not_found = block_on(async {
        let client = target.client().await?;
        // The barrier makes the node catch up with the cluster, so that its answer is not stale.
        client.send(&Barrier { timeout: Timeout::DEFAULT }).await?;
        let answer = client.send(&GetApplication { name: name.to_owned(), after: None }).await;
        Ok(matches!(answer, Err(ClientError::Refused { code: StatusCode::NOT_FOUND, .. })))
    });
    is_not_found.unwrap_or(false)
}

/// The arguments of `litefs-py cleanup`.
#[derive(Debug, clap::Args)]
pub struct CleanupArgs {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
}

/// Runs `litefs-py cleanup`, which also removes the guard's firewall rules.
pub fn clean_up(CleanupArgs { name }: &CleanupArgs) -> Result<(), Failure> {
    guard::clean_up(name).map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot clean up after {name}: {error}"))
    })?;
    guard::holding::remove_firewall(name);
    Ok(())
}
