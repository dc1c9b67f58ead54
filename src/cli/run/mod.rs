//! `litefs-py run`: the guard of an application, and the commands that it and its services start.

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
    self as guard, Departure, GuardError, Isolation, Options, Payload, Running, Settings, Station,
    Task,
};
use node::ApiNode;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("payload").required(true), mut_args = hide_options_of_definition)]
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

/// These options stay known, so that the refusal can say what to use instead.
fn hide_options_of_definition(argument: clap::Arg) -> clap::Arg {
    let is_hidden = argument.get_long().is_some_and(|name| Options::OF_DEFINITION.contains(&name));
    if is_hidden { argument.hide(true) } else { argument }
}

#[derive(Debug, clap::Args)]
pub struct WatchdogArgs {
    #[arg(long)]
    open_files: Option<u64>,
    #[arg(long, value_parser = from_json::<Task>)]
    task: Task,
    /// Run what the guard of this application has installed, instead of a command.
    #[arg(long)]
    application: Option<String>,
    #[arg(long)]
    exec_socket: Option<PathBuf>,
    #[command(flatten)]
    launch: guard::Launch,
    #[arg(long, value_parser = from_json::<Isolation>)]
    isolation: Option<Isolation>,
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
pub struct ExecArgs {
    #[arg(value_parser = from_json::<Running>)]
    running: Running,
}

fn from_json<T: serde::de::DeserializeOwned>(text: &str) -> serde_json::Result<T> {
    serde_json::from_str(text)
}

#[derive(Debug, clap::Args)]
pub struct PermitArgs {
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

#[derive(Debug, clap::Args)]
pub struct CleanupArgs {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
}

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

pub fn run(args: &Args) -> Result<(), Failure> {
    if args.options.release_command.is_some() {
        let why = "litefs-py run has no releases, so it takes no --release-command; use litefs-py app add";
        return Err(Failure::new(Exit::Usage, why));
    }
    let config = args.target.running_config()?;
    let settings = args.options.settings(&args.name, &args.command, &config)?;
    logging::init(&config.log)?;
    block_on(async {
        serve(settings, &mut open_station(&args.target, &args.name).await?)
            .await
            .map(drop)
            .map_err(Failure::from)
    })
}

pub async fn open_station(target: &Target, name: &str) -> Result<Station, Failure> {
    let api = ApiNode { client: target.client().await?, name: name.to_owned() };
    Ok(Station::new(Arc::new(api))?)
}

/// Runs a guard until a signal stops it, or its definition is replaced.
pub async fn serve(settings: Settings, station: &mut Station) -> Result<Departure, GuardError> {
    let ready = format!("{} is ready to run {}", settings.node, settings.name);
    Box::pin(guard::run(settings, station, || tracing::info!("{ready}"))).await
}

pub fn run_watchdog(args: &WatchdogArgs) -> Result<(), Failure> {
    // If this fails, the application only has a higher limit than it was meant to have.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit { current: args.open_files, ..getrlimit(Resource::Nofile) },
    );
    let watch = async || {
        let payload = match &args.application {
            Some(name) => Payload::installed(name)?.ok_or(std::io::ErrorKind::NotFound)?,
            None => Payload::of_command(args.command.clone()),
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

pub fn run_exec(ExecArgs { running }: &ExecArgs) -> Result<(), Failure> {
    block_on(async {
        guard::exec::run_session(running).await.map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot run a command of app exec: {error}"))
        })
    })
}

/// systemd skips the start of a service whose `ExecCondition` exits with a code from 1 to 254 (`systemd.service(5)`).
pub fn check_permit(args: &PermitArgs) -> Result<(), Failure> {
    let is_forgotten = |name: &String| {
        let asked = block_on(async {
            let client = args.target.client().await?;
            client.send(&Barrier { timeout: Timeout::DEFAULT }).await?;
            Ok(client.send(&GetApplication { name: name.clone(), after: None }).await)
        });
        matches!(asked, Ok(Err(ClientError::Refused { code: StatusCode::NOT_FOUND, .. })))
    };
    if let Some(name) = &args.application {
        guard::holding::await_firewall(name).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot ask the guard of {name}: {error}"))
        })?;
    }
    let why = "this service belongs to litefs-py run, and this is not its active machine; use litefs-py app";
    let may_start = guard::is_permitted(&args.permit)
        || args.until_forgotten.as_ref().is_some_and(is_forgotten);
    if !may_start {
        return Err(Failure::new(Exit::NoPermission, why));
    }
    // A service with a root directory of its own cannot see the payload. Its guard records the versions a little later.
    let payload =
        args.application.as_deref().and_then(|name| Payload::installed(name).ok().flatten());
    Ok(payload.iter().try_for_each(Payload::record_software)?)
}

pub fn clean_up(CleanupArgs { name }: &CleanupArgs) -> Result<(), Failure> {
    let cleaned = guard::clean_up(name).map(|()| guard::holding::remove_firewall(name));
    cleaned.map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot clean up after {name}: {error}"))
    })
}
