//! The options of `app clone`, which makes an isolated test copy of an application, and their checks.

use super::usage;
use crate::definition::Definition;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::{InnerPort, Outbound};
use litefs_py_guard::options::Endpoint;

/// What the user can choose about a clone.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct CloneOptions {
    /// Accept clients of the clone here, such as 127.0.0.1:3000. Repeat it for several ports.
    #[arg(long, value_name = "ADDRESS", value_parser = Endpoint::from_text)]
    pub(super) listen: Vec<Endpoint>,
    /// The port inside the clone that --listen leads to, such as 8080, or web:8080 for a project. By default, it is the
    /// original's.
    #[arg(long, value_name = "PORT", requires = "listen")]
    pub(super) to: Vec<InnerPort>,
    /// Run a service of a project with this image of this machine, such as web=shop:2.
    #[arg(long, value_name = "SERVICE=IMAGE", value_parser = service_and_image)]
    pub(super) image: Vec<(String, String)>,
    /// Leave out this service of a project.
    #[arg(long, value_name = "SERVICE")]
    pub(super) without: Vec<String>,
    /// Let the clone connect to other machines, with the original's passwords. It can then send mail.
    #[arg(long)]
    pub(super) allow_outbound: bool,
    /// Run this instead of the original's command.
    #[arg(last = true)]
    pub(super) command: Vec<String>,
}

fn service_and_image(text: &str) -> Result<(String, String), &'static str> {
    let (service, image) = text.split_once('=').ok_or("write it as web=shop:2")?;
    Ok((service.to_owned(), image.to_owned()))
}

impl CloneOptions {
    pub fn command(&self) -> &[String] {
        &self.command
    }

    pub(super) fn outbound(&self) -> Outbound {
        if self.allow_outbound { Outbound::Allowed } else { Outbound::Blocked }
    }

    /// Fails if these options do not apply to this kind of application, or if the clone could not be isolated.
    pub(super) fn check(&self, original: &Definition) -> Result<(), GuardError> {
        let is_project = original.project.is_some();
        if original.origin.is_some() {
            usage("a clone cannot be cloned; clone its original".into())
        } else if !is_project && (!self.image.is_empty() || !self.without.is_empty()) {
            usage("--image and --without are only for a Compose project".into())
        } else if original.command.is_empty() && !self.command.is_empty() {
            usage("only the clone of a command takes another command".into())
        } else if self.allow_outbound && !is_project && self.command.is_empty() {
            usage("in the machine's network, the clone would take the ports of the original; --allow-outbound needs a project, or a command after -- that uses others".into())
        } else if !self.allow_outbound && !rustix::process::geteuid().is_root() {
            usage("only root can cut a clone off from the machine's sockets; run the cluster as root, or give --allow-outbound and a command".into())
        } else {
            Ok(())
        }
    }

    /// Fails if `--without` or `--image` names an unknown service, and drops those of `--without` from a project.
    pub(super) fn select_services(&self, config: Option<&mut Config>) -> Result<(), GuardError> {
        for service in self.without.iter().chain(self.image.iter().map(|(service, _)| service)) {
            if !config.as_ref().is_some_and(|config| config.services.contains_key(service)) {
                return usage(format!("the project has no service {service:?}"));
            }
        }
        if let Some(config) = config {
            config.services.retain(|name, _| !self.without.contains(name));
        }
        Ok(())
    }
}
