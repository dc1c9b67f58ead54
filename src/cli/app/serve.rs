//! `litefs-py app serve`: starts a guard for each approved definition, fetches its images, and removes what is no longer approved.
//! A guard installs its definitions itself, so that it keeps its ports.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::local_node;
use crate::run::{self, application_name};
use crate::target::Target;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_applications::definition::{Installation, StoredWayBack};
use litefs_py_applications::operation::{self, Operation};
use litefs_py_applications::settings::installed;
use litefs_py_applications::{Cluster, original};
use litefs_py_base::applications::is_valid_name;
use litefs_py_base::approvals::{self, Approval, Approvals};
use litefs_py_base::procfs::own_program;
use litefs_py_base::releases::{OperationPhase, OperationStatus};
use litefs_py_guard::{Departure, GuardError, Settings, normalize};

/// The node's copy of the approvals is read this often.
const READ_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// A guard that has nothing to run looks again this soon.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);

/// `docker image prune --all` removes the images of a standby.
const IMAGE_CHECK_INTERVAL: Duration = Duration::from_mins(2);

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    target: Target,
}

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

struct Machine {
    target: Target,
    /// The path of this program when it started. An upgrade puts the new one there.
    program: PathBuf,
}

pub fn run(Args { target }: &Args) -> Result<(), Failure> {
    let Cluster { config, dev, .. } = local_node::open_as_root(target, "")?;
    if dev.is_some() {
        return Err(Failure::new(Exit::Usage, "litefs-py dev runs the guards of its nodes itself"));
    }
    logging::init(&config.log)?;
    let program = own_program().map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot find this program: {error}"))
    })?;
    let machine = Arc::new(Machine { target: target.clone(), program });
    for chore in [Machine::fetch_offered, Machine::settle_additions] {
        let machine = Arc::clone(&machine);
        std::thread::spawn(move || machine.repeat(chore));
    }
    // Each application has a thread, so that a slow pull delays no other one.
    let mut workers: BTreeMap<String, (Approval, mpsc::Sender<Approval>)> = BTreeMap::new();
    // The copy may be out of date until the node has answered once.
    let mut is_copy_current = false;
    let mut trouble = None;
    loop {
        let all: Result<Approvals, String> = if is_copy_current {
            approvals::read(&config.data_dir).map_err(|error| error.to_string())
        } else {
            let all = block_on(async { target.client().await?.get("/approvals").await });
            is_copy_current = all.is_ok();
            all.map_err(|failure| failure.message)
        };
        if let Some(why) = all.as_ref().err().filter(|why| trouble.as_ref() != Some(*why)) {
            tracing::warn!("cannot read the approvals: {why}");
        }
        trouble = all.as_ref().err().cloned();
        for (name, approval) in all.into_iter().flatten().filter(|(name, _)| is_valid_name(name)) {
            if let Some((last, worker)) = workers.get_mut(&name) {
                if std::mem::replace(last, approval.clone()) != approval {
                    // The thread ends only with this process.
                    let _ = worker.send(approval);
                }
                continue;
            }
            let (worker, approvals) = mpsc::channel();
            let machine = Arc::clone(&machine);
            workers.insert(name.clone(), (approval.clone(), worker));
            std::thread::spawn(move || machine.follow(&name, approval, &approvals));
        }
        std::thread::sleep(READ_INTERVAL);
    }
}

impl Machine {
    fn repeat(&self, chore: fn(&Self) -> Result<(), Failure>) -> ! {
        let mut trouble = None;
        loop {
            let failure = chore(self).err();
            if let Some(failure) = failure.as_ref().filter(|_| failure != trouble) {
                tracing::warn!("{}", failure.message);
            }
            std::thread::sleep(if failure.is_some() { RETRY_DELAY } else { READ_INTERVAL });
            trouble = failure;
        }
    }

    /// Fetches the images of the definitions that root has offered, so that no update waits for them after its stop.
    fn fetch_offered(&self) -> Result<(), Failure> {
        let all: BTreeMap<String, OperationStatus> =
            block_on(async { self.target.client().await?.get("/operations").await })?;
        for (name, status) in all.iter().filter(|(_, it)| it.phase == OperationPhase::Preparing) {
            let Some(id) = &status.definition else { continue };
            let cluster = local_node::open_as_root(&self.target, name)?;
            if status.fetched.contains(&cluster.config.node.name)
                || cluster.installation().approval().is_none()
            {
                continue;
            }
            cluster.barrier()?;
            let store = cluster.store();
            if let Err(error) =
                store.read(id).and_then(|it| cluster.installation().fetch_images_of(&it, &store))
            {
                tracing::warn!("cannot fetch the new images of {name}: {error}");
            }
            // It is refused if the operation has ended meanwhile. Otherwise the next round repeats it.
            let _ = operation::report_fetched(&cluster);
        }
        Ok(())
    }

    fn settle_additions(&self) -> Result<(), Failure> {
        let settle = |name: &String| {
            Ok(original::settle_earlier(&local_node::open_as_root(&self.target, name)?)?)
        };
        StoredWayBack::applications().iter().try_for_each(settle)
    }

    fn follow(&self, name: &str, mut approval: Approval, later: &mpsc::Receiver<Approval>) {
        let mut delay = RETRY_DELAY;
        let mut is_started = false;
        loop {
            let outcome = self.apply(name, &approval, &mut is_started);
            if let Err(failure) = &outcome {
                tracing::warn!("cannot install {name}, trying again: {}", failure.message);
            }
            match later.recv_timeout(if outcome.is_ok() { IMAGE_CHECK_INTERVAL } else { delay }) {
                Ok(next) => {
                    approval = later.try_iter().last().unwrap_or(next);
                    delay = RETRY_DELAY;
                    is_started = false;
                }
                Err(RecvTimeoutError::Timeout) => delay = RETRY_DELAY_MAX.min(delay * 2),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Starts the guard once, so that an administrator can stop it, and fetches missing images each time.
    fn apply(&self, name: &str, approval: &Approval, is_started: &mut bool) -> Result<(), Failure> {
        let cluster = local_node::open_as_root(&self.target, name)?;
        let installation = Installation::new(name);
        let store = cluster.store();
        if approval.definition.is_none() {
            return Ok(installation.update(approval, &store)?);
        }
        if !*is_started {
            installation.start_guard(&self.program, &normalize(&self.target.config))?;
            *is_started = true;
        }
        let is_installed =
            || installation.approval().is_some_and(|it| it.revision >= approval.revision);
        let is_replaced = || cluster.approval().is_ok_and(|it| it.as_ref() != Some(approval));
        while !is_installed() {
            if is_replaced() {
                return Ok(());
            }
            // The guard says in its own log what keeps it.
            std::thread::sleep(IDLE_INTERVAL);
        }
        Ok(installation.fetch_images(&store)?)
    }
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
pub fn run_guard(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    let Cluster { config, dev, .. } = local_node::open_as_root(target, name)?;
    if dev.is_some() {
        logging::init_plain(config.log.level)?;
    } else {
        logging::init_as(name, &config.log)?;
    }
    block_on(async {
        let mut station = run::open_station(target, name).await?;
        station.tell_systemd();
        let mut trouble = None;
        loop {
            let (target, own_name) = (target.clone(), name.clone());
            let installed = tokio::task::spawn_blocking(move || install(&target, &own_name)).await;
            let pause =
                match installed.map_err(|error| Failure::new(Exit::Software, error.to_string()))? {
                    Ok(None) => Ok(IDLE_INTERVAL),
                    Ok(Some(settings)) => match run::serve(settings, &mut station).await {
                        Ok(Departure::Signalled) => return Ok(()),
                        Ok(Departure::Outdated) => Ok(Duration::ZERO),
                        Err(error) if is_hindered(&error) => Err(error.to_string()),
                        Err(error) => return Err(error.into()),
                    },
                    Err(failure) => Err(failure.message),
                };
            if let Some(why) = pause.as_ref().err().filter(|why| trouble.as_ref() != Some(*why)) {
                tracing::warn!("cannot install {name}, trying again: {why}");
            }
            trouble = pause.as_ref().err().cloned();
            if station.is_stopped_within(pause.unwrap_or(READ_INTERVAL)).await {
                return Ok(());
            }
        }
    })
}

pub fn revert(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    Ok(Operation::revert_abandoned(&local_node::open(target, name)?)?)
}
