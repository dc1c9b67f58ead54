//! Stops the applications whose directories a restore changes, and starts them again afterwards.

use std::path::Path;

use crate::cli::output::tell;
use crate::cli::target::Target;
use crate::cli::{Exit, Failure, block_on};
use crate::core::applications::{ApplicationState, ApplicationStatus};
use crate::core::engine::Status;
use crate::mesh::http::percent_encode;

/// The applications that were stopped for a restore.
pub struct Stopped<'a> {
    node: &'a Target,
    pub names: Vec<String>,
}

impl<'a> Stopped<'a> {
    /// `root` is the path on the mount that will be written.
    pub fn stop_for(node: &'a Target, root: &Path) -> Result<Self, Failure> {
        let status: Status = block_on(async { node.client().await?.get("/cluster").await })?;
        let mut stopped = Self { node, names: Vec::new() };
        for application in status.applications {
            let directory = Path::new(&application.options.directory);
            let is_down = application.state == ApplicationState::Stopped;
            if is_down || !(directory.starts_with(root) || root.starts_with(directory)) {
                continue;
            }
            tell(&format!("stopping {} for the restore", application.name));
            let outcome = stopped.control(&application.name, "stop").and_then(|status| {
                let late = || {
                    Failure::new(Exit::TryAgain, format!("{} has not stopped in time", status.name))
                };
                (status.state == ApplicationState::Stopped).then_some(()).ok_or_else(late)
            });
            stopped.names.push(application.name);
            if let Err(failure) = outcome {
                return stopped.start().and(Err(failure));
            }
        }
        Ok(stopped)
    }

    fn control(&self, name: &str, verb: &str) -> Result<ApplicationStatus, Failure> {
        let path = format!("/applications/{}/{verb}?timeout=60s", percent_encode(name));
        block_on(async { self.node.client().await?.post(&path, None).await })
    }

    pub fn start(&self) -> Result<(), Failure> {
        for name in &self.names {
            tell(&format!("{name} is {}", self.control(name, "start")?.state.word()));
        }
        Ok(())
    }

    /// After a restore that stopped halfway, the applications must not run on a mixture of two states.
    pub fn leave_stopped(&self) {
        for name in &self.names {
            tell(&format!(
                "{name} stays stopped; repeat the restore, and then run litefs-py app start {name}"
            ));
        }
    }
}
