//! `litefs-py run`, which runs an application's guard by hand.
//!
//! A *guard* is the process that supervises one application on one machine. Its logic is in the crate `guard`, which
//! reaches the node through [`ApiNode`]. [`helpers`] has the hidden commands that every guard uses.
//!
//! Usually an application is added to the cluster with `litefs-py app add`, which stores its *definition* for all
//! machines and manages its updates (*releases*). Its guards then run as `litefs-py app guard`, which shares
//! [`open_guard_process`] and [`serve`] with this command. `litefs-py run` takes everything from its command line.

pub mod helpers;
mod node;

use std::ffi::OsString;
use std::sync::Arc;

use super::target::NodeArgs;
use super::{Exit, Failure, block_on, logging};
use litefs_py_base::applications::check_name;
use litefs_py_guard::{self as guard, GuardError, GuardExit, GuardProcess, Options, Settings};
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
    target: NodeArgs,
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
pub async fn open_guard_process(target: &NodeArgs, name: &str) -> Result<GuardProcess, Failure> {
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
