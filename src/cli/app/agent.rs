//! `litefs-py app serve`: the agent, a daemon that keeps this machine's applications in line with what the cluster wants.
//!
//! A *definition* is the options, files and images of an application, and is stored on the mount. An *approval* is the
//! cluster's record that root allows all machines to run one definition. A *guard* is the process that supervises one
//! application on one machine. The agent runs three periodic jobs, each on its own thread:
//!
//! - It watches the approvals, and gives each application a [`Worker`] thread. The worker starts the guard, keeps the
//!   container images present, and uninstalls the application once it is no longer approved.
//! - It fetches the images of an update that is still being prepared.
//! - It completes or undoes an `app add` that was interrupted on this machine.
//!
//! The agent does not install a new definition. The guard does that itself, so that its listening ports stay open.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::child_guards::ChildGuards;
use super::local_node;
use crate::target::Target;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_api::requests::{ListApprovals, ListOperations};
use litefs_py_applications::definition::StoredUndoPlan;
use litefs_py_applications::{Cluster, operation, original};
use litefs_py_base::applications::is_valid_name;
use litefs_py_base::approvals::{self, Approval, Approvals};
use litefs_py_base::procfs::own_program;
use litefs_py_base::releases::OperationPhase;
use litefs_py_guard::normalize;
use litefs_py_supervision::Job;

/// How often the approvals are read from the node's data directory.
const READ_INTERVAL: Duration = Duration::from_millis(200);

/// How often the agent looks for updates that are being prepared, and for interrupted additions.
const OPERATIONS_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// How often the images are checked and fetched again, because `docker image prune --all` removes those of a standby.
const IMAGE_CHECK_INTERVAL: Duration = Duration::from_mins(2);

/// The arguments of `litefs-py app serve`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    target: Target,
}

/// How the guards are run.
enum Guards {
    /// Each guard is a systemd service. `program` is the path of this executable when it started, which is also where a
    /// package upgrade puts the new one.
    Services { program: PathBuf },
    /// The nodes of a `dev` cluster have no systemd, so each guard is a child of the agent.
    Children(ChildGuards),
}

/// What the threads of the agent share.
struct Agent {
    target: Target,
    data_dir: PathBuf,
    /// The directory with a subdirectory for each application that is installed on this machine.
    installations: PathBuf,
    guards: Guards,
}

/// The handle of the thread that serves one application. Each has its own, so that a slow image pull delays no other.
struct Worker {
    /// The last approval that the thread was given.
    approval: Approval,
    changes: mpsc::Sender<Approval>,
}

/// Runs the agent until the process is terminated.
pub fn run(Args { target }: &Args) -> Result<(), Failure> {
    let cluster = local_node::open_as_root(target, "")?;
    logging::init(&cluster.config.log)?;
    let failed = |error| Failure::new(Exit::OsError, format!("cannot start the agent: {error}"));
    let installations = cluster.installations().to_owned();
    let Cluster { config, dev, .. } = cluster;
    block_on(async {
        let guards = match dev {
            Some(_) => Guards::Children(ChildGuards::new(
                installations.clone(),
                normalize(&target.config),
            )?),
            None => Guards::Services { program: own_program().map_err(failed)? },
        };
        let agent = Arc::new(Agent {
            target: target.clone(),
            data_dir: config.data_dir,
            installations,
            guards,
        });
        agent.start_jobs().map_err(failed)?;
        match &agent.guards {
            Guards::Children(guards) => guards.run_until_signal().await,
            Guards::Services { .. } => std::future::pending().await,
        }
        Ok(())
    })
}

impl Agent {
    /// Starts the threads of the three periodic jobs.
    fn start_jobs(self: &Arc<Self>) -> std::io::Result<()> {
        let job = |name, period| Job::new(name, period).with_retry_delays(period, RETRY_DELAY);
        let agent = Arc::clone(self);
        let fetch = move || Some(agent.fetch_offered().map_err(|failure| failure.message));
        job("fetching offered images", OPERATIONS_INTERVAL).spawn_thread("fetch", fetch)?;
        let agent = Arc::clone(self);
        let settle = move || Some(agent.settle_additions().map_err(|failure| failure.message));
        job("ending an interrupted addition", OPERATIONS_INTERVAL)
            .spawn_thread("settle", settle)?;
        let agent = Arc::clone(self);
        let mut workers = None;
        let follow = move || Some(agent.follow_approvals(&mut workers));
        Job::new("reading the approvals", READ_INTERVAL).spawn_thread("approvals", follow)
    }

    /// Passes each changed approval to its worker, and starts a worker for each new application. `workers` is `None`
    /// until the node has answered once over its API, because the file of approvals may be out of date before that.
    fn follow_approvals(
        self: &Arc<Self>,
        workers: &mut Option<BTreeMap<String, Worker>>,
    ) -> Result<(), String> {
        let all: Approvals = match workers {
            Some(_) => approvals::read(&self.data_dir).map_err(|error| error.to_string())?,
            None => {
                self.target.send_blocking(&ListApprovals {}).map_err(|failure| failure.message)?
            }
        };
        let workers = workers.get_or_insert_default();
        for (name, approval) in all.into_iter().filter(|(name, _)| is_valid_name(name)) {
            if let Some(worker) = workers.get_mut(&name) {
                if worker.approval != approval {
                    worker.approval = approval.clone();
                    // The thread ends only with this process.
                    let _ = worker.changes.send(approval);
                }
                continue;
            }
            let (changes, receiver) = mpsc::channel();
            workers.insert(name.clone(), Worker { approval: approval.clone(), changes });
            let agent = Arc::clone(self);
            std::thread::spawn(move || agent.follow(&name, approval, &receiver));
        }
        Ok(())
    }

    /// Fetches the images of the updates that are being prepared, and reports that to the cluster. An update then does
    /// not have to wait for a download while the application is stopped.
    fn fetch_offered(&self) -> Result<(), Failure> {
        if !self.installations.exists() {
            return Ok(());
        }
        let all = self.target.send_blocking(&ListOperations {})?;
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
            // The report is refused if the update has ended meanwhile. After any other failure, the next round repeats
            // it.
            let _ = operation::report_fetched(&cluster);
        }
        Ok(())
    }

    /// Completes or undoes each `app add` that has left its undo information on this machine.
    fn settle_additions(&self) -> Result<(), Failure> {
        let settle = |name: &String| {
            Ok(original::settle_earlier(&local_node::open_as_root(&self.target, name)?)?)
        };
        StoredUndoPlan::applications(&self.installations).iter().try_for_each(settle)
    }

    /// The loop of a [`Worker`] thread: applies the newest approval when it arrives, after a failure, and periodically.
    fn follow(&self, name: &str, mut approval: Approval, receiver: &mpsc::Receiver<Approval>) {
        let job = Job::new(format!("installing {name}"), IMAGE_CHECK_INTERVAL);
        let mut job = job.with_retry_delays(RETRY_DELAY, RETRY_DELAY_MAX);
        let mut is_started = false;
        loop {
            let outcome =
                self.apply(name, &approval, &mut is_started).map_err(|failure| failure.message);
            match receiver.recv_timeout(job.record(&outcome)) {
                Ok(next) => {
                    approval = receiver.try_iter().last().unwrap_or(next);
                    is_started = false;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Brings this machine in line with an approval. One without a definition means that the application was removed.
    ///
    /// Otherwise this starts the guard, waits until the guard has installed the definition, and fetches missing images.
    /// `is_started` ensures that the guard is started only once for each approval, so that an administrator can stop it.
    fn apply(&self, name: &str, approval: &Approval, is_started: &mut bool) -> Result<(), Failure> {
        let cluster = local_node::open_as_root(&self.target, name)?;
        let installation = cluster.installation();
        let store = cluster.store();
        if approval.definition.is_none() {
            if let Guards::Children(guards) = &self.guards {
                guards.stop(name);
            }
            return Ok(installation.update(approval, &store)?);
        }
        if !*is_started {
            match &self.guards {
                Guards::Services { program } => {
                    installation.start_guard(program, &normalize(&self.target.config))?;
                }
                Guards::Children(guards) => guards.start(name)?,
            }
            *is_started = true;
        }
        // The definitions are compared too, because an instance that a failed update never reached keeps its older
        // revision.
        let is_current =
            |it: Approval| it.revision >= approval.revision || it.definition == approval.definition;
        let is_installed = || installation.approval().is_some_and(is_current);
        let is_replaced = || cluster.approval().is_ok_and(|it| it.as_ref() != Some(approval));
        while !is_installed() {
            if is_replaced() {
                return Ok(());
            }
            // The guard's own log says why the installation is delayed.
            std::thread::sleep(READ_INTERVAL);
        }
        Ok(installation.fetch_images(&store)?)
    }
}
