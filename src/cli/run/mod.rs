//! `litefs-py run`, which runs an application's guard by hand, and the helper commands that every guard uses.
//!
//! A *guard* is the process that supervises one application on one machine. It starts the application only while the
//! cluster has given this machine the *grant*, the right to run it. The application's *payload* is what runs: a command,
//! systemd units or a Compose project. The logic is in the crate `guard`, which reaches the node through [`ApiNode`].
//!
//! Usually an application is added to the cluster with `litefs-py app add`, which stores its *definition* for all
//! machines and manages its updates (*releases*). Its guards then run as `litefs-py app guard`, which shares
//! [`open_guard_process`] and [`serve`] with this command. `litefs-py run` takes everything from its command line.
//!
//! The helper commands are hidden:
//!
//! - `run-watchdog` is the application's parent process, and kills it when the grant runs out, even if the guard hangs.
//! - `run-exec` runs one command of `litefs-py app exec` inside the application.
//! - `run-permit` tells systemd whether a guarded service may start on this machine.
//! - `cleanup` kills the containers or units that a dead guard has left.

mod node;

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use hyper::StatusCode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::target::Target;
use super::{Exit, Failure, block_on, logging};
use litefs_py_api::ClientError;
use litefs_py_api::requests::{Barrier, GetApplication, Timeout};
use litefs_py_base::applications::check_name;
use litefs_py_guard::{
    self as guard, GuardError, GuardExit, GuardProcess, Isolation, Options, Payload,
    RunningInstance, Settings, Task,
};
use node::ApiNode;

/// The arguments of `litefs-py run`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("payload").required(true), mut_args = hide_options_of_app_add)]
pub struct Args {
    /// The name of the application.
    name: String,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    target: Target,
    /// The command and its arguments. It has to stay in the foreground.
    #[arg(last = true, group = "payload")]
    command: Vec<OsString>,
}

/// Hides the options that only `app add` takes, which `ONLY_FOR_ADDED` lists. They are still parsed, so that the error can
/// say what to use instead.
fn hide_options_of_app_add(argument: clap::Arg) -> clap::Arg {
    let is_hidden = argument.get_long().is_some_and(|name| Options::ONLY_FOR_ADDED.contains(&name));
    if is_hidden { argument.hide(true) } else { argument }
}

/// The arguments of `run-watchdog`, with which a guard describes what to run and how.
#[derive(Debug, clap::Args)]
pub struct WatchdogArgs {
    // The soft limit of open files for the application.
    #[arg(long)]
    open_files: Option<u64>,
    // Whether to run the whole application, a further instance of it, or only the command that prepares a release.
    #[arg(long, value_parser = from_json::<Task>)]
    task: Task,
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

/// The arguments of `run-exec`: a description of the running application, as JSON.
#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    #[arg(value_parser = from_json::<RunningInstance>)]
    running: RunningInstance,
}

fn from_json<T: serde::de::DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    serde_json::from_str(text)
}

/// The arguments of `run-permit`. A guard that was started by hand passes `--until-forgotten`, and the guard of an added
/// application passes `--application`. The value of either is the application's name.
#[derive(Debug, clap::Args)]
pub struct PermitArgs {
    // The permit, a file that exists only while this machine has the grant.
    permit: PathBuf,
    /// The service needs no permit once the cluster has forgotten this application.
    #[arg(long)]
    until_forgotten: Option<String>,
    /// The service's packages must not be older than those that have run this application's data.
    #[arg(long)]
    application: Option<String>,
    #[command(flatten)]
    target: Target,
}

/// The arguments of `litefs-py cleanup`.
#[derive(Debug, clap::Args)]
pub struct CleanupArgs {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
}

/// Parses the name of an application on the command line.
pub fn application_name(text: &str) -> Result<String, &'static str> {
    check_name(text)?;
    Ok(text.to_owned())
}

impl From<GuardError> for Failure {
    fn from(error: GuardError) -> Self {
        let exit = match error {
            GuardError::Usage(_) => Exit::Usage,
            GuardError::NoCommand(_) => Exit::NoInput,
            GuardError::Listen { .. }
            | GuardError::TargetInUse(_)
            | GuardError::AddressInUse(_) => Exit::CannotCreate,
            GuardError::Address { .. } => Exit::NoPermission,
            GuardError::NoInterface(_)
            | GuardError::Unit { .. }
            | GuardError::NotRoot
            | GuardError::Input(_)
            | GuardError::Undecided { .. }
            | GuardError::Refused(_) => Exit::Config,
            GuardError::Obstacle(_) | GuardError::MissingImage(_) => Exit::Unavailable,
            GuardError::File { .. } => Exit::Io,
            GuardError::System { .. } => Exit::OsError,
        };
        Self::new(exit, error.to_string())
    }
}

/// Runs `litefs-py run` until a signal stops it.
pub fn run(args: &Args) -> Result<(), Failure> {
    if args.options.release_command.is_some() {
        let why = "litefs-py run has no releases, so it takes no --release-command; use litefs-py app add";
        return Err(Failure::new(Exit::Usage, why));
    }
    let config = args.target.running_config()?;
    let settings = args.options.settings(&args.name, &args.command, &config)?;
    logging::init(&config.log)?;
    block_on(async {
        serve(settings, &mut open_guard_process(&args.target, &args.name).await?)
            .await
            .map(drop)
            .map_err(Failure::from)
    })
}

/// Creates the state that lasts as long as the guard's process, such as its connection to the node and its listening
/// ports.
pub async fn open_guard_process(target: &Target, name: &str) -> Result<GuardProcess, Failure> {
    let api = ApiNode { client: target.client().await?, name: name.to_owned() };
    Ok(GuardProcess::new(Arc::new(api))?)
}

/// Runs a guard until a signal stops it, or until an update replaces the application's definition. Returns which it was.
pub async fn serve(
    settings: Settings,
    process: &mut GuardProcess,
) -> Result<GuardExit, GuardError> {
    let ready = format!("{} is ready to run {}", settings.node, settings.name);
    Box::pin(guard::run(settings, process, || tracing::info!("{ready}"))).await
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
            Some(name) => Payload::installed(name)?.ok_or(std::io::ErrorKind::NotFound)?,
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

/// Runs `run-exec`.
pub fn run_exec(ExecArgs { running }: &ExecArgs) -> Result<(), Failure> {
    block_on(async {
        guard::exec::run_session(running).await.map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot run a command of app exec: {error}"))
        })
    })
}

/// Runs `run-permit`, which succeeds if the service may start, and prepares that start. It is the service's
/// `ExecCondition`, and systemd skips the start if that exits with a code from 1 to 254 (`systemd.service(5)`).
pub fn check_permit(args: &PermitArgs) -> Result<(), Failure> {
    // While a new release is tested, a firewall keeps clients away from it. Its rules name the service's control group,
    // which exists only from now on, so the start waits until the guard has updated them.
    if let Some(name) = &args.application {
        guard::holding::await_firewall(name).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot ask the guard of {name}: {error}"))
        })?;
    }
    let why = "this service belongs to litefs-py run, and this is not its active machine; use litefs-py app";
    let may_start = guard::is_permitted(&args.permit)
        || args.until_forgotten.as_ref().is_some_and(|name| is_removed(&args.target, name));
    if !may_start {
        return Err(Failure::new(Exit::NoPermission, why));
    }
    // Record the versions of the service's packages beside the application's data. That fails if a package is older than
    // the recorded one, which may have migrated the data. A service with `RootDirectory=` cannot read the guard's file
    // that describes the payload. It skips this step, and the guard records the versions a little later.
    if let Some(name) = &args.application
        && let Ok(Some(payload)) = Payload::installed(name)
    {
        payload.record_software()?;
    }
    Ok(())
}

/// Returns whether the cluster has no application of this name, so that its service needs no permit any more. It is false
/// if the node cannot be asked.
fn is_removed(target: &Target, name: &str) -> bool {
    let is_unknown = block_on(async {
        let client = target.client().await?;
        // The barrier makes the node catch up with the cluster, so that its answer is not stale.
        client.send(&Barrier { timeout: Timeout::DEFAULT }).await?;
        let answer = client.send(&GetApplication { name: name.to_owned(), after: None }).await;
        Ok(matches!(answer, Err(ClientError::Refused { code: StatusCode::NOT_FOUND, .. })))
    });
    is_unknown.unwrap_or(false)
}

/// Runs `litefs-py cleanup`, which also removes the guard's firewall rules.
pub fn clean_up(CleanupArgs { name }: &CleanupArgs) -> Result<(), Failure> {
    guard::clean_up(name).map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot clean up after {name}: {error}"))
    })?;
    guard::holding::remove_firewall(name);
    Ok(())
}
