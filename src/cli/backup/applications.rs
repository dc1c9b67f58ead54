//! Stops the applications whose directories a restore changes, and starts them again afterwards.
//!
//! An empty file marks each application until it is started again. So the repetition of an interrupted restore can tell
//! it from one that the operator has stopped.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::application_control::request_with_progress;
use crate::output::tell;
use crate::target::Target;
use crate::{Exit, Failure, block_on, file_failure};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::Status;
use litefs_py_restore::{name_for, private_directory};

/// The applications that were stopped for a restore.
pub struct Stopped<'a> {
    node: &'a Target,
    applications: Vec<Application>,
}

struct Application {
    name: String,
    mark: PathBuf,
    /// An earlier attempt has stopped it, and may have changed a part of its directory.
    is_inherited: bool,
}

impl<'a> Stopped<'a> {
    /// `root` is the path on the mount that will be written.
    pub fn stop_for(node: &'a Target, mount: &Path, root: &Path) -> Result<Self, Failure> {
        let status: Status = block_on(async { node.client().await?.get("/cluster").await })?;
        let mut stopped = Self { node, applications: Vec::new() };
        let marks = private_directory()?;
        for application in status.applications {
            let directory = Path::new(&application.options.directory);
            if directory.starts_with(root) || root.starts_with(directory) {
                // A mark is void once the application has run again.
                let key = name_for(&(mount, root, &application.name, application.grants));
                let mark = marks.join(format!("stopped-{key}"));
                stopped.stop(application, mark).inspect_err(|_| stopped.take_back())?;
            }
        }
        Ok(stopped)
    }

    fn stop(&mut self, status: ApplicationStatus, mark: PathBuf) -> Result<(), Failure> {
        let name = status.name;
        let is_inherited = mark.exists();
        if status.state == ApplicationState::Stopped && !is_inherited {
            tell(&format!("{name} is stopped, and stays so; litefs-py app start {name} starts it"));
            return Ok(());
        }
        File::create(&mark).map_err(|error| file_failure("make", &mark, &error))?;
        self.applications.push(Application { name: name.clone(), mark, is_inherited });
        tell(&format!("stopping {name} for the restore"));
        match self.control(&name, "stop")?.state {
            ApplicationState::Stopped => Ok(()),
            _ => Err(Failure::new(Exit::TryAgain, format!("{name} has not stopped in time"))),
        }
    }

    fn control(&self, name: &str, verb: &str) -> Result<ApplicationStatus, Failure> {
        block_on(request_with_progress(self.node, name, verb, None))
    }

    fn start(&self, Application { name, mark, .. }: &Application) -> Result<(), Failure> {
        tell(&format!("{name} is {}", self.control(name, "start")?.state.word()));
        // Best effort: the next grant makes it void.
        let _ = fs::remove_file(mark);
        Ok(())
    }

    /// Tries each application, and returns the first failure.
    pub fn start_all(&self) -> Result<(), Failure> {
        let mut outcome = Ok(());
        for application in &self.applications {
            outcome = outcome.and(self.start(application));
        }
        outcome
    }

    /// After a restore that has changed nothing, starts the applications that ran before it.
    pub fn take_back(&self) {
        for application in &self.applications {
            if application.is_inherited || self.start(application).is_err() {
                tell_stopped(application);
            }
        }
    }

    /// After a restore that stopped halfway, the applications must not run on a mixture of two states.
    pub fn leave_stopped(&self) {
        self.applications.iter().for_each(tell_stopped);
    }
}

fn tell_stopped(Application { name, .. }: &Application) {
    tell(&format!(
        "{name} stays stopped until you repeat the restore, or run litefs-py app start {name}"
    ));
}
