//! `litefs-py app serve`: keeps this machine's installations equal to the approved definitions, and starts their guards.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::cluster::Cluster;
use super::settings;
use crate::run::{self, application_name};
use crate::target::Target;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_base::applications::is_valid_name;
use litefs_py_base::approvals::{self, Approval, Approvals};
use litefs_py_base::procfs::own_program;
use litefs_py_guard::definition::{Definition, Installation, SERVICE};
use litefs_py_guard::{Installed, Settings, Workload, normalize};

/// The node's copy of the approvals is read this often.
const READ_INTERVAL: Duration = Duration::from_millis(500);

/// Until the cluster's version is raised, only a request brings the approvals that this node has missed.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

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
    let Cluster { config, dev, .. } = Cluster::open(target, "")?;
    if dev.is_some() {
        return Err(Failure::new(Exit::Usage, "litefs-py dev runs the guards of its nodes itself"));
    }
    logging::init(&config.log)?;
    let program = own_program().map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot find this program: {error}"))
    })?;
    let machine = Arc::new(Machine { target: target.clone(), program });
    // Each application has a thread, so that a slow pull delays no other one.
    let mut workers: BTreeMap<String, (Approval, mpsc::Sender<Approval>)> = BTreeMap::new();
    let mut exchanged = None::<Instant>;
    let mut trouble = None;
    loop {
        let all: Result<Approvals, String> =
            if exchanged.is_some_and(|at| at.elapsed() < EXCHANGE_INTERVAL) {
                approvals::read(&config.data_dir).map_err(|error| error.to_string())
            } else {
                let all = block_on(async { target.client().await?.get("/approvals").await });
                exchanged = all.is_ok().then(Instant::now);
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
    fn follow(&self, name: &str, mut approval: Approval, later: &mpsc::Receiver<Approval>) {
        let mut delay = RETRY_DELAY;
        let mut is_installed = false;
        loop {
            let outcome = self.apply(name, &approval, &mut is_installed);
            if let Err(failure) = &outcome {
                tracing::warn!("cannot install {name}, trying again: {}", failure.message);
            }
            match later.recv_timeout(if outcome.is_ok() { IMAGE_CHECK_INTERVAL } else { delay }) {
                Ok(next) => {
                    approval = later.try_iter().last().unwrap_or(next);
                    delay = RETRY_DELAY;
                    is_installed = false;
                }
                Err(RecvTimeoutError::Timeout) => delay = RETRY_DELAY_MAX.min(delay * 2),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Starts the guard once, so that an administrator can stop it, and fetches missing images each time.
    fn apply(
        &self,
        name: &str,
        approval: &Approval,
        is_installed: &mut bool,
    ) -> Result<(), Failure> {
        let cluster = Cluster::open(&self.target, name)?;
        let installation = Installation::new(name);
        installation.update(approval, &cluster.store())?;
        if approval.definition.is_none() {
            return Ok(());
        }
        if !*is_installed {
            if !cluster.give_head_start(approval)? {
                return Ok(());
            }
            installation.start_guard(&self.program, &normalize(&self.target.config))?;
            tracing::info!("revision {} of {name} is installed", approval.revision);
            *is_installed = true;
        }
        Ok(installation.fetch_images(&cluster.store())?)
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

/// The definition that this machine has installed, and the settings of its guard.
pub fn installed(
    cluster: &Cluster<'_>,
    approval: &Approval,
) -> Result<(Definition, Settings), Failure> {
    let definition = cluster.installation().definition()?;
    let mut settings = settings::of_definition(cluster.name, &definition, &cluster.config)?;
    let directory = cluster.installation().directory().to_owned();
    let version_file =
        definition.options.app_version.as_ref().map(|_| cluster.installation().version_file());
    settings.installation =
        Some(Installed { directory, config: normalize(&cluster.target.config), version_file });
    // A machine that has missed an update does not take over.
    settings.version = Some(approval.revision.to_string());
    if let Workload::Compose { original_file, .. } = &mut settings.workload {
        *original_file = definition.project.as_ref().and_then(|it| it.files.first().cloned());
    }
    Ok((definition, settings))
}

pub fn run_guard(GuardArgs { name, target }: &GuardArgs) -> Result<(), Failure> {
    let cluster = Cluster::open(target, name)?;
    // A `dev` cluster has no `app serve` that would have done this.
    if cluster.dev.is_some()
        && let Some(approval) = cluster.approval()?.filter(|it| it.definition.is_some())
    {
        cluster.barrier()?;
        cluster.installation().update(&approval, &cluster.store())?;
        cluster.give_head_start(&approval)?;
    }
    let approval = cluster.installation().approval().ok_or_else(|| {
        Failure::new(Exit::NoInput, format!("{name} is not installed here; {SERVICE} does that"))
    })?;
    let (_, settings) = installed(&cluster, &approval)?;
    let config = cluster.config;
    let data_dir = config.data_dir.clone();
    let name = name.clone();
    let is_outdated =
        move || approvals::read(&data_dir).is_ok_and(|all| all.get(&name) > Some(&approval));
    run::run_guard(settings, target, &config, is_outdated)
}
