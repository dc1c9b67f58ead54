//! The command that runs once for each release, such as a migration.
//!
//! It runs below a [watchdog](super::watchdog), as an instance does, and with the same user, data and confinement. So it
//! ends with the machine's grant, and its output is in the application's log.

use std::ffi::OsString;
use std::io;
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use super::compose::Project;
use super::error::GuardError;
use super::observation::list;

const SHELL: &str = "/bin/sh";

/// The values of `--release-command` and `--release-service`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReleaseCommand {
    /// What the shell runs.
    pub text: String,
    /// The service in whose image it runs, if the user has named one.
    pub service: Option<String>,
}

impl ReleaseCommand {
    /// The program and its arguments, for an application that is no Compose project.
    pub(super) fn words(&self) -> [OsString; 3] {
        [SHELL, "-c", &self.text].map(OsString::from)
    }

    /// The service of this project in whose image it runs.
    pub(super) fn service_in<'a>(&self, project: &'a Project) -> Result<&'a String, GuardError> {
        let services: Vec<_> = project.services().collect();
        let found = match (&self.service, &services[..]) {
            (Some(named), _) => services.iter().find(|service| **service == named),
            (None, [only]) => Some(only),
            (None, _) => None,
        };
        found.copied().ok_or_else(|| {
            GuardError::Usage(format!("give --release-service with one of {}", list(&services)))
        })
    }

    /// The command that runs it in a new container. Like `app exec`, that bypasses the entry point of the image.
    pub(super) fn in_container(&self, project: &Project) -> io::Result<Command> {
        let service = self.service_in(project).map_err(io::Error::other)?;
        let mut command = project.compose();
        command.args(["run", "--rm", "-T", "--entrypoint", SHELL, service, "-c", &self.text]);
        command.stdin(Stdio::null());
        Ok(command)
    }
}
