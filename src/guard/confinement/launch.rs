//! Starts a command as its user and under its confinement, and tells which of its writes are refused.
//!
//! Landlock and seccomp apply to one thread and its children. So the watchdog gives up one thread for that, which then
//! lets the command's calls continue. Another one judges their paths, because that asks the disks and the mount.

use std::collections::HashSet;
use std::io;
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use rustix::thread::{CapabilitySet, capabilities, set_no_new_privs};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::attempts::Attempts;
use super::{Change, RefusedWrite, is_dispensable, landlock};
use crate::accounts::User;

/// How many attempts wait to be judged. Further ones are judged when they are repeated.
const WAITING_MAX: usize = 256;

/// An attempt is not judged again within this time, unless there have been more than `REMEMBERED_MAX` others.
const MEMORY_TIME: Duration = Duration::from_mins(1);
const REMEMBERED_MAX: usize = 4096;

/// How long the end of a command waits for the verdicts on its last attempts.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);

/// A program may open its output again, as `/dev/stdout`.
const OUTPUTS: [&str; 2] = ["/proc/self/fd/1", "/proc/self/fd/2"];

/// How a guard tells its watchdog to start a command.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Launch {
    #[arg(long)]
    pub user: Option<String>,
    /// Without any, the command is not confined.
    #[arg(long)]
    pub writable: Vec<PathBuf>,
}

enum Job {
    Judge(PathBuf, Change),
    Confirm(oneshot::Sender<()>),
}

/// A command that has been started.
pub struct Launched {
    pub pid: u32,
    jobs: SyncSender<Job>,
}

impl Launched {
    /// Returns when the writes that have been refused so far have been told.
    pub async fn settle(&self) {
        let (confirm, confirmed) = oneshot::channel();
        if self.jobs.try_send(Job::Confirm(confirm)).is_ok() {
            // The mount may be stuck.
            let _ = timeout(SETTLE_TIMEOUT, confirmed).await;
        }
    }
}

/// Confines the calling thread and all that it starts for good.
pub fn confine_thread(writable: &[PathBuf]) -> io::Result<()> {
    // With the capability, set-user-ID programs keep working.
    if !capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN) {
        set_no_new_privs(true)?;
    }
    landlock::restrict_thread(&[writable, &OUTPUTS.map(PathBuf::from)].concat())
        .map_err(|error| io::Error::other(format!("it cannot be confined: {error}")))
}

impl Launch {
    pub async fn start(
        &self,
        command: Command,
        tell: impl Fn(RefusedWrite) + Send + 'static,
    ) -> io::Result<Launched> {
        let (jobs, waiting) = sync_channel(WAITING_MAX);
        let writable = self.writable.clone();
        thread::Builder::new().spawn(move || judge(&waiting, &writable, tell))?;
        let (started, outcome) = oneshot::channel();
        let (launch, its_jobs) = (self.clone(), jobs.clone());
        thread::Builder::new().spawn(move || {
            let (pid, attempts) = match launch.spawn(command) {
                Ok((pid, attempts)) => (Ok(pid), attempts),
                Err(error) => (Err(error), None),
            };
            let _ = started.send(pid);
            if let Some(attempts) = attempts {
                launch.pass_on(&attempts, &its_jobs);
            }
            // The command is killed when the thread that has started it ends (`PR_SET_PDEATHSIG(2const)`).
            loop {
                thread::park();
            }
        })?;
        Ok(Launched { pid: outcome.await.map_err(io::Error::other)??, jobs })
    }

    /// Confines the calling thread for good.
    fn spawn(&self, mut command: Command) -> io::Result<(u32, Option<Attempts>)> {
        if let Some(name) = &self.user {
            User::named(name)?.run(&mut command);
        }
        let mut attempts = None;
        if !self.writable.is_empty() {
            confine_thread(&self.writable)?;
            // Without this, its writes are still refused, but only its own errors name them.
            attempts = Attempts::of_thread().ok();
        }
        Ok((command.spawn()?.id(), attempts))
    }

    fn pass_on(&self, attempts: &Attempts, jobs: &SyncSender<Job>) -> ! {
        let mut remembered = HashSet::new();
        let mut since = Instant::now();
        loop {
            attempts.next(|path, change| {
                if since.elapsed() > MEMORY_TIME || remembered.len() > REMEMBERED_MAX {
                    remembered.clear();
                    since = Instant::now();
                }
                let Some(key) = self.subject(&path).map(|it| (it.to_owned(), change)) else {
                    return;
                };
                if !remembered.contains(&key) && jobs.try_send(Job::Judge(path, change)).is_ok() {
                    remembered.insert(key);
                }
            });
        }
    }

    /// The part of a path on which the verdict depends. Returns `None` if it needs none.
    fn subject<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        // The links there mean something else in this process.
        if path.starts_with("/proc") || path.starts_with("/dev") || is_dispensable(path) {
            return None;
        }
        // Only a link can lead out of a writable directory, so one file stands for all in its directory.
        let is_within = |parent: &&Path| {
            self.writable.iter().any(|top| parent.starts_with(top))
                && !parent.components().any(|part| part == Component::ParentDir)
        };
        path.parent().filter(is_within).or(Some(path))
    }
}

fn judge(jobs: &Receiver<Job>, writable: &[PathBuf], tell: impl Fn(RefusedWrite)) {
    let outputs = OUTPUTS.map(PathBuf::from);
    for job in jobs {
        match job {
            Job::Judge(path, change) => {
                RefusedWrite::of(&path, change, writable.iter().chain(&outputs))
                    .into_iter()
                    .for_each(&tell);
            }
            Job::Confirm(confirm) => _ = confirm.send(()),
        }
    }
}
