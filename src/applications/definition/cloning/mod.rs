//! Derives the definition of a clone from that of its original, for `app clone`.
//!
//! A *definition* is the stored description from which each machine's *guard* (its supervisor) runs an application. A
//! clone is a second application with a copy of the data, for tests, and must not affect the original.
//! [`Cloning::plan`] therefore copies the original's definition, and changes it like this:
//!
//! - The clone gets its own directory and [`ports`]. It loses the floating address, the health checks and the links to
//!   other applications.
//! - A systemd service gets units with other names. A Compose [`project`] is rewritten.
//! - The definition gets an `origin`. That names the original, and tells the guard to isolate the clone, by default in
//!   a network of its own.

mod options;
mod ports;
mod project;

pub use self::options::CloneOptions;
use self::ports::{ClonePorts, ports_of_original};

use std::path::{Path, PathBuf};

use super::{Definition, Installation, ProjectCopy};
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::{CloneSpec, units};
use litefs_py_guard::needs::Need;
use litefs_py_guard::observation::Observed;
use litefs_py_guard::options::{Endpoint, Options};
use litefs_py_guard::systemd::Unit;

/// A clone that is about to be made. Planning it changes nothing.
pub struct Cloning {
    /// The clone's definition. For a project, [`Self::store_project`] completes it.
    pub definition: Definition,
    /// Remarks for the user on how the clone differs from the original.
    pub notes: Vec<String>,
    /// The clone's local directory, which has the same path on each machine.
    installation: Installation,
    /// The services for which the user has chosen another image, each with that image.
    images: Vec<(String, Image)>,
}

/// The names and the directories of the original and of its clone.
pub struct ClonePair<'a> {
    /// The original's name.
    pub original_name: &'a str,
    /// The original's directory, relative to the mount.
    pub original_directory: &'a Path,
    /// The clone's name.
    pub clone_name: &'a str,
    /// The absolute path of the clone's directory on the mount.
    pub clone_directory: PathBuf,
}

fn usage<T>(why: String) -> Result<T, GuardError> {
    Err(GuardError::Usage(why))
}

impl Cloning {
    /// Makes the clone's definition on the machine of `node`, as the user's `request` says. `free_ports` yields unused
    /// ports of the machine.
    pub async fn plan(
        original: &Definition,
        pair: &ClonePair<'_>,
        request: &CloneOptions,
        node: &str,
        free_ports: impl Iterator<Item = u16>,
    ) -> Result<Self, GuardError> {
        request.check(original)?;

        // This is `None` for a command or a systemd service.
        let compose_config = original.project.as_ref().map(ProjectCopy::config).transpose();
        let mut compose_config = compose_config
            .map_err(|error| GuardError::Input(format!("cannot read the project: {error}")))?;
        let original_ports = ports_of_original(original, compose_config.as_ref());
        request.select_services(compose_config.as_mut())?;
        // The guard forwards clients to ports of the machine, which lead to ports in the clone's network.
        let ClonePorts { on_machine: machine_ports, inner: ports_in_clone } =
            ClonePorts::choose(request, &original_ports, compose_config.as_ref(), free_ports)?;

        let mut definition = original.clone();
        node.clone_into(&mut definition.node);
        definition.options = guard_options(&original.options, pair, request, machine_ports);
        if !request.command.is_empty() {
            definition.command.clone_from(&request.command);
        }
        drop_shared_requirements(definition.observed.get_or_insert_default());

        let installation = Installation::new(pair.clone_name);
        let mut cloning = Self { definition, notes: Vec::new(), installation, images: Vec::new() };
        let original_units = if let Some(config) = compose_config {
            cloning.plan_project(config, pair, request).await?;
            Vec::new()
        } else {
            cloning.drop_local_paths();
            cloning.clone_units(pair.clone_name)?
        };

        let definition = &mut cloning.definition;
        definition.origin = Some(CloneSpec {
            name: pair.original_name.to_owned(),
            directory: pair.original_directory.to_owned(),
            units: original_units,
            ports: ports_in_clone,
            outbound: request.outbound(),
        });
        // These would still be the options that the user has typed for the original.
        definition.given_options = definition.options.clone();
        Ok(cloning)
    }

    /// Drops the original's `--local` paths, to which it may write although they are not replicated. The clone of a
    /// command or a service has no copy of them, and must not write there.
    fn drop_local_paths(&mut self) {
        let local_paths = std::mem::take(&mut self.definition.options.local);
        self.notes.extend(local_paths.iter().map(|path| {
            format!("it cannot write to {}, because the original has that too", path.display())
        }));
    }

    /// Replaces the original's systemd units by the clone's, which have other names. Only the main unit and the services
    /// that keep running beside it are cloned. Returns those under their original names, and none for a command.
    fn clone_units(&mut self, clone_name: &str) -> Result<Vec<Unit>, GuardError> {
        let Definition { options, observed, .. } = &mut self.definition;
        let long_running = &mut observed.get_or_insert_default().lasting;
        let main = options.unit.first().cloned();
        let (cloned, others): (Vec<_>, Vec<_>) = options.unit.drain(..).partition(|unit| {
            Some(unit) == main.as_ref() || (unit.is_service() && long_running.contains(&unit.0))
        });
        cloned.iter().try_for_each(units::check_clonable)?;
        self.notes.extend(others.iter().map(|unit| format!("{} is not cloned", unit.0)));

        let rename = |unit: &Unit| units::name_of_clone(clone_name, unit);
        let long_running_clones = cloned.iter().filter(|unit| long_running.contains(&unit.0));
        *long_running = long_running_clones.map(|unit| rename(unit).0).collect();
        options.unit = cloned.iter().map(rename).collect();
        Ok(cloned)
    }
}

/// Removes what the original requires of its machine, and the clone does not: other applications on the same machine
/// (*ties*), free ports, Docker networks and network interfaces.
fn drop_shared_requirements(requirements: &mut Observed) {
    requirements.ties.clear();
    requirements.needs.retain(|need| {
        !matches!(need, Need::FreePort(_) | Need::Network { .. } | Need::Interface(_))
    });
}

/// The options of the clone's guard, which forwards from `--listen` to `machine_ports`. They lack all that leads to the
/// original, or that links it to other applications. A clone runs on one machine at a time.
fn guard_options(
    original: &Options,
    pair: &ClonePair<'_>,
    request: &CloneOptions,
    machine_ports: Vec<u16>,
) -> Options {
    Options {
        data: Some(pair.clone_directory.clone()),
        listen: request.listen.clone(),
        // The PROXY protocol applies only to connections that the guard forwards.
        proxy_protocol: original.proxy_protocol && !machine_ports.is_empty(),
        to: machine_ports.into_iter().map(Endpoint::from_port).collect(),
        address: None,
        interface: None,
        health: None,
        health_command: None,
        prefer: None,
        app_version: None,
        // The clone need not run on the same machine as any other application, whether that was named (`--with`) or
        // would be found automatically (unless `--apart`).
        with: Vec::new(),
        apart: true,
        every_machine: false,
        // The last three apply only with `--every-machine`.
        once: Vec::new(),
        release_command: None,
        release_service: None,
        ..original.clone()
    }
}
