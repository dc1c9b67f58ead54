//! The hidden subcommands that a machine runs for its added applications: `app guard`, `app cover` and `app revert`.

use std::time::Duration;

use super::local_node;
use crate::run::{application_name, open_station, serve};
use crate::target::Target;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_applications::Cluster;
use litefs_py_applications::definition::Installation;
use litefs_py_applications::operation::Operation;
use litefs_py_applications::settings::installed;
use litefs_py_guard::{Departure, GuardError, Settings};
use litefs_py_supervision::Job;

/// A guard that has nothing to run looks again this soon.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub struct GuardArgs {
    #[arg(value_parser = application_name)]
    name: String,
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
pub struct CoverArgs {
    /// Uncover those of services instead, until the next time.
    #[arg(long)]
    lift: bool,
}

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
        // Without a quorum, the guard at least opens its ports. It hears of a later approval with the first answer.
        Err(failure) => {
            return Ok(Some(
                installed(&cluster, &installation.approval().ok_or(failure)?, &target.config)?.1,
            ));
        }
    };
    let Some(id) = &approval.definition else { return Ok(None) };
    if installation.approval().as_ref() != Some(&approval) {
        // An addition may have been taken back in between.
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

/// Whether a guard has failed before it could have had an instance, so that its process can try again.
fn is_hindered(error: &GuardError) -> bool {
    use GuardError::{AddressInUse, Listen, NoInterface, TargetInUse};
    matches!(error, Listen { .. } | TargetInUse(_) | AddressInUse(_) | NoInterface(_))
}

/// Runs one definition after the other, until a signal stops it.
pub fn run(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    let Cluster { config, dev, .. } = local_node::open_as_root(target, name)?;
    if dev.is_some() {
        logging::init_plain(config.log.level)?;
    } else {
        logging::init_as(name, &config.log)?;
    }
    block_on(async {
        let mut station = open_station(target, name).await?;
        station.tell_systemd();
        let job = Job::new(format!("installing {name}"), IDLE_INTERVAL);
        let mut job = job.with_retry_delays(RETRY_DELAY, RETRY_DELAY);
        loop {
            let (target, own_name) = (target.clone(), name.clone());
            let installed = tokio::task::spawn_blocking(move || install(&target, &own_name)).await;
            let outcome =
                match installed.map_err(|error| Failure::new(Exit::Software, error.to_string()))? {
                    Ok(None) => Ok(None),
                    Ok(Some(settings)) => match serve(settings, &mut station).await {
                        Ok(Departure::Signalled) => return Ok(()),
                        Ok(Departure::Outdated) => Ok(Some(Duration::ZERO)),
                        Err(error) if is_hindered(&error) => Err(error.to_string()),
                        Err(error) => return Err(error.into()),
                    },
                    Err(failure) => Err(failure.message),
                };
            let pause = job.record(&outcome);
            if station.is_stopped_within(outcome.ok().flatten().unwrap_or(pause)).await {
                return Ok(());
            }
        }
    })
}

pub fn revert(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    Ok(Operation::revert_abandoned(&local_node::open(target, name)?)?)
}
