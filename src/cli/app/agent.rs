//! `litefs-py app serve`: the agent, a daemon that keeps this machine's applications in line with what the cluster wants.
//!
//! A *definition* is the options, files and images of an application, and is stored on the mount. An *approval* is the
//! cluster's record that root allows all machines to run one definition. A *guard* is the process that supervises one
//! application on one machine. The agent runs three periodic jobs, each on its own thread:
//!
//! - [`Agent::follow_approvals`] watches the approvals, and gives each application a [`Worker`] thread. The worker starts
//!   the guard, keeps the container images present, and uninstalls the application once it is no longer approved.
//! - [`Agent::fetch_update_images`] downloads the images of an update before that stops the application.
//! - [`Agent::finish_interrupted_additions`] cleans up after an `app add` whose process has died on this machine.
//!
//! The agent does not install a new definition. The guard does that itself, so that its listening ports stay open.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::child_guards::ChildGuards;
use super::local_node;
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on, logging};
use litefs_py_api::requests::{ListApprovals, ListOperations};
use litefs_py_applications::definition::StoredUndoPlan;
use litefs_py_applications::{AppContext, operation, original};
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

/// The first and the longest delay before a worker retries after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// How often a worker checks the images, and fetches those that are missing. On a machine that does not run the
/// application at present, no container uses them, so `docker image prune --all` removes them.
const IMAGE_CHECK_INTERVAL: Duration = Duration::from_mins(2);

/// The arguments of `litefs-py app serve`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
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
    /// How to reach this machine's node.
    target: NodeArgs,
    /// The node's data directory, in which the node keeps a copy of the approvals.
    data_dir: PathBuf,
    /// The directory with a subdirectory for each application that is installed on this machine.
    installations: PathBuf,
    guards: Guards,
}

/// The handle of the thread that serves one application. Each has its own, so that a slow image pull delays no other.
struct Worker {
    /// The last approval that the thread was given.
    approval: Approval,
    /// Passes a changed approval to the thread.
    changes: mpsc::Sender<Approval>,
}

/// Runs the agent until the process is terminated.
pub fn run(Args { target }: &Args) -> Result<(), Failure> {
    // An `AppContext` belongs to one application. Only the node's settings are needed here, so the name is empty.
    let cluster = local_node::open_as_root(target, "")?;
    logging::init(&cluster.config.log)?;
    let failed = |error| Failure::new(Exit::OsError, format!("cannot start the agent: {error}"));
    let installations = cluster.installations().to_owned();
    let AppContext { config, dev, .. } = cluster;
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
        // The jobs run on their own threads. This one only waits for the end, and stops the guards if they are its children.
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
        // `spawn_thread` repeats a closure until that returns `None`, so these jobs never end.
        let job = |name, period| Job::new(name, period).with_retry_delays(period, RETRY_DELAY);

        let agent = Arc::clone(self);
        let fetch = move || Some(agent.fetch_update_images().map_err(|failure| failure.message));
        job("fetching offered images", OPERATIONS_INTERVAL).spawn_thread("fetch", fetch)?;

        let agent = Arc::clone(self);
        let finish =
            move || Some(agent.finish_interrupted_additions().map_err(|failure| failure.message));
        job("ending an interrupted addition", OPERATIONS_INTERVAL)
            .spawn_thread("settle", finish)?;

        let agent = Arc::clone(self);
        let mut workers = None;
        let follow = move || Some(agent.follow_approvals(&mut workers));
        Job::new("reading the approvals", READ_INTERVAL).spawn_thread("approvals", follow)
    }

    /// Passes each changed approval to its worker, and starts a worker for each new application.
    ///
    /// `workers` is `None` until the first success. That first time, the approvals are requested from the node's API,
    /// because the copy in the data directory may be out of date until the node has caught up. Later calls read the copy.
    fn follow_approvals(
        self: &Arc<Self>,
        workers: &mut Option<BTreeMap<String, Worker>>,
    ) -> Result<(), String> {
        let current: Approvals = match workers {
            Some(_) => approvals::read(&self.data_dir).map_err(|error| error.to_string())?,
            None => {
                self.target.send_blocking(&ListApprovals {}).map_err(|failure| failure.message)?
            }
        };
        let workers = workers.get_or_insert_default();
        for (name, approval) in current.into_iter().filter(|(name, _)| is_valid_name(name)) {
            if let Some(worker) = workers.get_mut(&name) {
                if worker.approval != approval {
                    worker.approval = approval.clone();
                    // Sending does not fail, because the worker's thread ends only with this process.
                    let _ = worker.changes.send(approval);
                }
                continue;
            }
            let (changes, receiver) = mpsc::channel();
            workers.insert(name.clone(), Worker { approval: approval.clone(), changes });
            let agent = Arc::clone(self);
            std::thread::spawn(move || agent.run_worker(&name, approval, &receiver));
        }
        Ok(())
    }

    /// Fetches the images of the updates that are being prepared, and reports that to the cluster. An update then does
    /// not have to wait for a download while the application is stopped.
    fn fetch_update_images(&self) -> Result<(), Failure> {
        if !self.installations.exists() {
            return Ok(());
        }
        let operations = self.target.send_blocking(&ListOperations {})?;
        for (name, update) in &operations {
            if update.phase != OperationPhase::Preparing {
                continue;
            }
            let Some(definition_id) = &update.definition else { continue };
            // Skip the update if this machine has reported already, or has not installed the application.
            let cluster = local_node::open_as_root(&self.target, name)?;
            if update.fetched.contains(&cluster.config.node.name)
                || cluster.installation().approval().is_none()
            {
                continue;
            }
            // The new definition is read from `store`, its directory on the mount. The barrier waits until this node has
            // all that was committed there.
            cluster.barrier()?;
            let store = cluster.definition_store();
            let fetched = store
                .read(definition_id)
                .and_then(|definition| cluster.installation().fetch_images_of(&definition, &store));
            if let Err(error) = fetched {
                tracing::warn!("cannot fetch the new images of {name}: {error}");
            }
            // A failed download is reported too, so that the update does not wait for this machine. The report is refused if
            // the update has ended meanwhile. After any other failure, the next round repeats it.
            let _ = operation::report_fetched(&cluster);
        }
        Ok(())
    }

    /// Finishes each `app add` that has left its undo plan on this machine.
    ///
    /// `app add` stores that plan before it stops the *original*, the application as it ran outside the cluster. If the
    /// cluster has undone the addition, the original is started again. If the addition has succeeded, the plan is removed.
    fn finish_interrupted_additions(&self) -> Result<(), Failure> {
        for name in StoredUndoPlan::applications(&self.installations) {
            original::finish_interrupted_addition(&local_node::open_as_root(&self.target, &name)?)?;
        }
        Ok(())
    }

    /// The loop of a [`Worker`] thread: applies the newest approval when it arrives, after a failure, and periodically.
    fn run_worker(&self, name: &str, mut approval: Approval, receiver: &mpsc::Receiver<Approval>) {
        let job = Job::new(format!("installing {name}"), IMAGE_CHECK_INTERVAL);
        let mut job = job.with_retry_delays(RETRY_DELAY, RETRY_DELAY_MAX);
        let mut is_started = false;
        loop {
            let outcome =
                self.apply(name, &approval, &mut is_started).map_err(|failure| failure.message);
            let pause = job.record(&outcome);
            match receiver.recv_timeout(pause) {
                Ok(next) => {
                    // Of several approvals that have arrived meanwhile, only the newest matters.
                    approval = receiver.try_iter().last().unwrap_or(next);
                    is_started = false;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Brings this machine in line with an approval. An approval without a definition means that the application was
    /// removed, so it is uninstalled. Otherwise this starts the guard, waits until the guard has installed the definition,
    /// and fetches missing images.
    ///
    /// `is_started` records that the guard was started for this approval. The periodic calls do not start it again, so
    /// that it stays stopped if an administrator stops it.
    fn apply(&self, name: &str, approval: &Approval, is_started: &mut bool) -> Result<(), Failure> {
        let cluster = local_node::open_as_root(&self.target, name)?;
        let installation = cluster.installation();
        let store = cluster.definition_store();
        if approval.definition.is_none() {
            if let Guards::Children(guards) = &self.guards {
                guards.stop(name);
            }
            // For an approval without a definition, `update` uninstalls, and also stops a guard that is a service.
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
        // Each approval has a higher revision than the one before. When an update fails, the earlier definition is
        // approved again under a new revision. A guard that the update never reached keeps that definition under its old
        // revision, so an equal definition counts as installed too.
        let is_current = |installed: Approval| {
            installed.revision >= approval.revision || installed.definition == approval.definition
        };
        let is_installed = || installation.approval().is_some_and(is_current);
        let is_superseded =
            || cluster.approval().is_ok_and(|newest| newest.as_ref() != Some(approval));
        while !is_installed() {
            if is_superseded() {
                return Ok(());
            }
            // The guard's own log says why the installation is delayed.
            std::thread::sleep(READ_INTERVAL);
        }
        Ok(installation.fetch_images(&store)?)
    }
}
