//! The hidden subcommands that a machine runs for the applications of `app add`.
//!
//! - `app guard` is the guard, the process that supervises one application on this machine. It installs the *definition*
//!   (options, files and images) that root has approved for the cluster, runs it, and starts over when another definition
//!   is approved. The process outlives each definition, so that its listening ports stay open during an update.
//! - `app cover` mounts a *cover* on the usual data paths of the applications that run elsewhere. Reading and writing
//!   there then fail, so that nothing uses a stale local copy.
//! - `app revert` restores an application's data after an update or a restore whose command has died.

use std::time::Duration;

use super::local_node;
use crate::run::{application_name, open_guard_process, serve};
use crate::target::Target;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_applications::Cluster;
use litefs_py_applications::definition::Installation;
use litefs_py_applications::operation::Operation;
use litefs_py_applications::settings::installed;
use litefs_py_guard::{GuardError, GuardExit, Settings};
use litefs_py_supervision::Job;

/// How often a guard that has no definition to run looks for one.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The arguments of `app guard` and `app revert`.
#[derive(Debug, clap::Args)]
pub struct GuardArgs {
    #[arg(value_parser = application_name)]
    name: String,
    #[command(flatten)]
    target: Target,
}

/// The arguments of `app cover`.
#[derive(Debug, clap::Args)]
pub struct CoverArgs {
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

/// Installs the approved definition, and returns the settings of its guard. Returns `None` if there is none to run here yet.
fn install(target: &Target, name: &str) -> Result<Option<Settings>, Failure> {
    let cluster = local_node::open_as_root(target, name)?;
    let installation = cluster.installation();
    let approval = match cluster.barrier().and_then(|_| cluster.approval()) {
        Ok(Some(approval)) => approval,
        Ok(None) => return Ok(None),
        // Without a quorum, the guard uses the installed definition, and so at least opens its ports. The node's first
        // answer tells it of a newer approval.
        Err(failure) => {
            return Ok(Some(
                installed(&cluster, &installation.approval().ok_or(failure)?, &target.config)?.1,
            ));
        }
    };
    let Some(id) = &approval.definition else { return Ok(None) };
    if installation.approval().as_ref() != Some(&approval) {
        // A new application must first work on the machine where it was added. The approval is read again, because the
        // addition may have been undone between the two reads.
        if cluster.is_left_to_origin(&cluster.store().read(id)?)?
            || cluster.approval()?.as_ref() != Some(&approval)
        {
            return Ok(None);
        }
        installation.update(&approval, &cluster.store())?;
        tracing::info!("revision {} of {name} is installed", approval.revision);
    }
    Ok(Some(installed(&cluster, &approval, &target.config)?.1))
}

/// Returns whether the guard has failed before it could start the application, so that this process can safely try again.
fn is_retryable(error: &GuardError) -> bool {
    use GuardError::{AddressInUse, Listen, NoInterface, TargetInUse};
    matches!(error, Listen { .. } | TargetInUse(_) | AddressInUse(_) | NoInterface(_))
}

/// Runs `app guard`: installs and supervises one definition after the other, until a signal stops it.
pub fn run(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    let Cluster { config, dev, .. } = local_node::open_as_root(target, name)?;
    if dev.is_some() {
        logging::init_plain(config.log.level)?;
    } else {
        logging::init_as(name, &config.log)?;
    }
    block_on(async {
        let mut process = open_guard_process(target, name).await?;
        process.tell_systemd();
        let job = Job::new(format!("installing {name}"), IDLE_INTERVAL);
        let mut job = job.with_retry_delays(RETRY_DELAY, RETRY_DELAY);
        loop {
            let (target, own_name) = (target.clone(), name.clone());
            let installed = tokio::task::spawn_blocking(move || install(&target, &own_name)).await;
            // `Ok(Some(delay))` replaces the job's usual pause before the next round.
            let outcome =
                match installed.map_err(|error| Failure::new(Exit::Software, error.to_string()))? {
                    Ok(None) => Ok(None),
                    Ok(Some(settings)) => match serve(settings, &mut process).await {
                        Ok(GuardExit::Signalled) => return Ok(()),
                        Ok(GuardExit::Outdated) => Ok(Some(Duration::ZERO)),
                        Err(error) if is_retryable(&error) => Err(error.to_string()),
                        Err(error) => return Err(error.into()),
                    },
                    Err(failure) => Err(failure.message),
                };
            let pause = job.record(&outcome);
            if process.is_stopped_within(outcome.ok().flatten().unwrap_or(pause)).await {
                return Ok(());
            }
        }
    })
}

/// Runs `app revert`.
pub fn revert(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    Ok(Operation::revert_abandoned(&local_node::open(target, name)?)?)
}
