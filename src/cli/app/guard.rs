//! The hidden subcommands that a machine runs for the applications of `app add`.
//!
//! - `app guard` is the guard, the process that supervises one application on this machine. The cluster's *approval*
//!   names the *definition* (options, files and images) that root allows all machines to run. The guard installs that
//!   definition, runs it, and starts over when another one is approved. The process outlives each definition, so that
//!   its listening ports stay open during an update.
//! - `app cover` protects the paths at which an application kept its data before it was added, such as
//!   `/var/lib/gitea`. While the application runs on another machine, a *cover* is mounted on each, so that reading and
//!   writing fail, and nothing uses a stale local copy. It runs at boot. `--lift` removes the covers of systemd services
//!   while dpkg runs, because a package's scripts need those paths.
//! - `app revert` restores an application's data after an update or a restore whose command has died.

use std::time::Duration;

use super::local_node;
use crate::run::{application_name, open_guard_process, serve};
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_applications::AppContext;
use litefs_py_applications::definition::Installation;
use litefs_py_applications::operation::Operation;
use litefs_py_applications::settings;
use litefs_py_base::approvals::Approval;
use litefs_py_guard::{GuardError, GuardExit, Settings};
use litefs_py_supervision::Job;

/// How often a guard that has no definition to run looks for one.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The result of a round of the guard's loop that has not failed.
const NO_FAILURE: Result<(), String> = Ok(());

/// The arguments of `app guard` and `app revert`.
#[derive(Debug, clap::Args)]
pub struct GuardArgs {
    #[arg(value_parser = application_name)]
    name: String,
    #[command(flatten)]
    target: NodeArgs,
}

/// The arguments of `app cover`.
#[derive(Debug, clap::Args)]
pub struct CoverArgs {
    // This removes the covers of systemd services, until the command runs again without `--lift`.
    /// Uncover those of services instead, until the next time.
    #[arg(long)]
    lift: bool,
}

/// Runs `app cover` for all installed applications. It tries each of them, and returns the first failure.
pub fn cover(CoverArgs { lift }: &CoverArgs) -> Result<(), Failure> {
    let mut outcome = Ok(());
    for installation in Installation::all() {
        if *lift {
            installation.lift_covers();
        } else {
            outcome = outcome.and(installation.cover());
        }
    }
    Ok(outcome?)
}

/// Installs the approved definition on this machine, unless it is installed already, and returns the settings with which
/// the guard runs it. Returns `None` if there is none to run here yet.
fn install(target: &NodeArgs, name: &str) -> Result<Option<Settings>, Failure> {
    let context = local_node::open_as_root(target, name)?;
    // This machine's copy of the definition, with the approval under which it was installed.
    let installation = context.installation();
    let load_settings = |approval: &Approval| -> Result<Settings, Failure> {
        let (_definition, settings) = settings::installed(&context, approval, &target.config)?;
        Ok(settings)
    };

    // The barrier waits until this node has all that is committed, including the definition's files on the mount.
    let approval = match context.barrier().and_then(|_| context.approval()) {
        Ok(Some(approval)) => approval,
        Ok(None) => return Ok(None),
        // Without a quorum, the guard uses the definition that is installed, and so at least opens its ports. If a newer
        // one is approved, the guard learns that with the node's first answer to its reports.
        Err(failure) => {
            let installed_approval = installation.approval().ok_or(failure)?;
            return Ok(Some(load_settings(&installed_approval)?));
        }
    };
    // An approval without a definition means that the application was removed.
    let Some(definition_id) = &approval.definition else { return Ok(None) };

    if installation.approval().as_ref() != Some(&approval) {
        // A new application must first work on the machine where it was added. Until then, the others wait.
        let definition = context.definition_store().read(definition_id)?;
        if context.must_wait_for_first_machine(&definition)? {
            return Ok(None);
        }
        // The check above is also false after the addition was undone, which withdraws the approval. So read that again.
        if context.approval()?.as_ref() != Some(&approval) {
            return Ok(None);
        }
        installation.update(&approval, &context.definition_store())?;
        tracing::info!("revision {} of {name} is installed", approval.revision);
    }
    Ok(Some(load_settings(&approval)?))
}

/// Returns whether the guard could not get a port or an address. That happens before it starts the application, so this
/// process can safely try again.
fn is_retryable(error: &GuardError) -> bool {
    use GuardError::{AddressInUse, Listen, NoInterface, TargetInUse};
    matches!(error, Listen { .. } | TargetInUse(_) | AddressInUse(_) | NoInterface(_))
}

/// Runs `app guard`: installs and supervises one definition after the other, until a signal stops it.
pub fn run(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    let AppContext { config, dev, .. } = local_node::open_as_root(target, name)?;
    // In a test cluster of `litefs-py dev`, the output goes to a file instead of the journal.
    if dev.is_some() {
        logging::init_plain(config.log.level)?;
    } else {
        logging::init_as(name, &config.log)?;
    }
    block_on(async {
        // `process` holds what outlives each definition: the listening ports, the connection to the node and the signals.
        let mut process = open_guard_process(target, name).await?;
        process.tell_systemd();
        // `Job::record` logs the failure of a round, and returns the pause before the next one.
        let job = Job::new(format!("installing {name}"), IDLE_INTERVAL);
        let mut job = job.with_retry_delays(RETRY_DELAY, RETRY_DELAY);
        loop {
            let (target, app_name) = (target.clone(), name.clone());
            let installed = tokio::task::spawn_blocking(move || install(&target, &app_name))
                .await
                .map_err(|error| Failure::new(Exit::Software, error.to_string()))?;

            // `serve` supervises the application until a signal arrives, or another definition is approved.
            let pause = match installed {
                Ok(None) => job.record(&NO_FAILURE),
                Ok(Some(settings)) => match serve(settings, &mut process).await {
                    Ok(GuardExit::Signalled) => return Ok(()),
                    // The new definition is installed at once.
                    Ok(GuardExit::Outdated) => {
                        job.record(&NO_FAILURE);
                        Duration::ZERO
                    }
                    Err(error) if is_retryable(&error) => {
                        job.record(&Err::<(), _>(error.to_string()))
                    }
                    Err(error) => return Err(error.into()),
                },
                Err(failure) => job.record(&Err::<(), _>(failure.message)),
            };
            if process.is_stopped_within(pause).await {
                return Ok(());
            }
        }
    })
}

/// Runs `app revert`.
pub fn revert(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    Ok(Operation::revert_abandoned(&local_node::open(target, name)?)?)
}
