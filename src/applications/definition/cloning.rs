//! Derives the definition of a clone from that of its original, for `app clone`.
//!
//! A *definition* is the stored description from which each machine's *guard* (its supervisor) runs an application. A
//! clone is a second application with a copy of the data, for tests. It must not affect the original, so it loses the
//! floating address, the health checks and the links to other applications, and by default runs in a network of its own.
//!
//! Clients then reach it in two hops. With `app clone --listen 127.0.0.1:3000 --to web:8080`:
//!
//! 1. As for any application, the guard forwards from `--listen` to the definition's option `to`. For a clone, that is a
//!    free port of the machine, the *bridge port*.
//! 2. From there, the connection goes into the clone's network, to the [`InnerPort`] `web:8080`. So the user's `--to`
//!    does not become the definition's `to`, but is stored in its [`Origin`], the part that makes it a clone.
//!
//! [`Cloning::plan`] makes the definition. For a Compose project, [`ProjectCloner`] rewrites the configuration, and
//! [`Cloning::store_project`] stores the files and images.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::capture::pack_image;
use super::cloned_project::ProjectCloner;
use super::content::PinnedImage;
use super::{Definition, Installation, Store};
use litefs_py_guard::compose::Docker;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::{InnerPort, Origin, Outbound, units};
use litefs_py_guard::needs::Need;
use litefs_py_guard::observation::{Protocol, list};
use litefs_py_guard::options::{Endpoint, Options};

/// What the user can choose about a clone.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct CloneOptions {
    /// Accept clients of the clone here, such as 127.0.0.1:3000. Repeat it for several ports.
    #[arg(long, value_name = "ADDRESS", value_parser = Endpoint::from_text)]
    listen: Vec<Endpoint>,
    /// The port inside the clone that --listen leads to, such as 8080, or web:8080 for a project. By default, it is the
    /// original's.
    #[arg(long, value_name = "PORT", requires = "listen")]
    to: Vec<InnerPort>,
    /// Run a service of a project with this image of this machine, such as web=shop:2.
    #[arg(long, value_name = "SERVICE=IMAGE", value_parser = service_and_image)]
    image: Vec<(String, String)>,
    /// Leave out this service of a project.
    #[arg(long, value_name = "SERVICE")]
    without: Vec<String>,
    /// Let the clone connect to other machines, with the original's passwords. It can then send mail.
    #[arg(long)]
    allow_outbound: bool,
    /// Run this instead of the original's command.
    #[arg(last = true)]
    command: Vec<String>,
}

fn service_and_image(text: &str) -> Result<(String, String), &'static str> {
    let (service, image) = text.split_once('=').ok_or("write it as web=shop:2")?;
    Ok((service.to_owned(), image.to_owned()))
}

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
    pub original: &'a str,
    /// The original's directory, relative to the mount.
    pub directory: &'a Path,
    /// The clone's name.
    pub name: &'a str,
    /// The absolute path of the clone's directory on the mount.
    pub data: PathBuf,
}

fn usage<T>(why: String) -> Result<T, GuardError> {
    Err(GuardError::Usage(why))
}

/// The TCP ports on which the original accepts clients, numbered as inside its containers. They are those behind its
/// `--to`, in that order, or else the published ones, or else those on which it was seen listening. `config` is its
/// Compose configuration, if it is a project.
fn served_ports(original: &Definition, config: Option<&Config>) -> Vec<InnerPort> {
    // Both iterators yield pairs of a service's name and a port. The name is empty unless the original is a project.
    let services = config.iter().flat_map(|config| &config.services);
    let published =
        services.flat_map(|(name, service)| service.ports.iter().map(move |port| (name, port)));
    let published = published.filter(|(_, port)| port.protocol == Protocol::Tcp);
    let listening = original.observed.iter().flat_map(|observed| &observed.ports);
    let listening = listening.flat_map(|(name, ports)| ports.iter().map(move |port| (name, port)));
    let listening = listening.filter(|(_, port)| port.protocol == Protocol::Tcp);

    let inner_port = |service: &String, number| InnerPort {
        service: (!service.is_empty()).then(|| service.clone()),
        number,
    };
    // An endpoint is a port of the machine. Either a container publishes it, or a process listens on it directly.
    let inner_port_behind = |endpoint: &Endpoint| {
        let publisher = published
            .clone()
            .find(|(_, entry)| entry.port().is_some_and(|on_host| on_host.number == endpoint.port));
        if let Some((name, entry)) = publisher {
            return inner_port(name, entry.target);
        }
        match listening.clone().find(|(_, port)| port.number == endpoint.port) {
            Some((name, _)) => inner_port(name, endpoint.port),
            None => InnerPort { service: None, number: endpoint.port },
        }
    };
    if !original.options.to.is_empty() {
        return original.options.to.iter().map(inner_port_behind).collect();
    }
    let mut ports: BTreeSet<_> =
        published.map(|(name, entry)| inner_port(name, entry.target)).collect();
    if ports.is_empty() {
        ports.extend(listening.map(|(name, port)| inner_port(name, port.number)));
    }
    ports.into_iter().collect()
}

impl CloneOptions {
    pub fn command(&self) -> &[String] {
        &self.command
    }

    fn outbound(&self) -> Outbound {
        if self.allow_outbound { Outbound::Allowed } else { Outbound::Blocked }
    }

    /// Fails if these options do not apply to this kind of application, or if the clone could not be isolated.
    fn check(&self, original: &Definition) -> Result<(), GuardError> {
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

    /// Returns the port inside the clone for each `--listen`. The default is the ports that the original has `served`.
    fn inner_ports(
        &self,
        served: Vec<InnerPort>,
        config: Option<&Config>,
    ) -> Result<Vec<InnerPort>, GuardError> {
        if self.listen.is_empty() {
            return Ok(Vec::new());
        }
        let advice = format!(
            "give one --to for each --listen; the original has {}",
            if served.is_empty() { "no known port".to_owned() } else { list(&served) }
        );
        let ports = if self.to.is_empty() { served } else { self.to.clone() };
        // In a project, a port has to name one of the services, unless there is only one. Otherwise it must name none.
        let is_known = |port: &InnerPort| match (config, &port.service) {
            (Some(config), Some(service)) => config.services.contains_key(service),
            (Some(config), None) => config.services.len() == 1,
            (None, service) => service.is_none(),
        };
        if ports.len() == self.listen.len() && ports.iter().all(is_known) {
            Ok(ports)
        } else {
            usage(advice)
        }
    }
}

impl Cloning {
    /// Makes the clone's definition on the machine of `node`. `free_ports` yields unused ports, for use as bridge ports.
    pub async fn plan(
        original: &Definition,
        pair: &ClonePair<'_>,
        clone_options: &CloneOptions,
        node: &str,
        free_ports: impl Iterator<Item = u16>,
    ) -> Result<Self, GuardError> {
        clone_options.check(original)?;

        // `config` is the Compose configuration, and `None` for a command or units. Drop the services of `--without`.
        let config = original.project.as_ref().map(super::ProjectCopy::config).transpose();
        let mut config = config
            .map_err(|error| GuardError::Input(format!("cannot read the project: {error}")))?;
        let served = served_ports(original, config.as_ref());
        for service in clone_options
            .without
            .iter()
            .chain(clone_options.image.iter().map(|(service, _)| service))
        {
            if !config.as_ref().is_some_and(|config| config.services.contains_key(service)) {
                return usage(format!("the project has no service {service:?}"));
            }
        }
        if let Some(config) = &mut config {
            config.services.retain(|name, _| !clone_options.without.contains(name));
        }

        // Choose an inner port for each `--listen`, and the port of the machine to which the guard forwards.
        let mut inner_ports = clone_options.inner_ports(served.clone(), config.as_ref())?;
        let mut forwarded_ports: Vec<_> = free_ports.take(inner_ports.len()).collect();
        if clone_options.allow_outbound && config.is_none() {
            // Such a command runs in the machine's network. The guard forwards directly to its ports, without a bridge.
            if let Some(taken) = inner_ports.iter().find(|port| served.contains(port)) {
                return usage(format!(
                    "the port {taken} is the original's; give another with --to"
                ));
            }
            forwarded_ports = inner_ports.drain(..).map(|port| port.number).collect();
        }

        // Start from the original's definition, and replace what the clone must not share.
        let mut definition = original.clone();
        node.clone_into(&mut definition.node);
        definition.options = Options {
            data: Some(pair.data.clone()),
            listen: clone_options.listen.clone(),
            proxy_protocol: original.options.proxy_protocol && !forwarded_ports.is_empty(),
            to: forwarded_ports.into_iter().map(Endpoint::from_port).collect(),
            ..standalone_options(&original.options)
        };
        if !clone_options.command.is_empty() {
            definition.command.clone_from(&clone_options.command);
        }
        // `observed` is what `app add` has seen of the original. The clone need not share a machine with any other
        // application (`ties`), and needs none of the machine's ports, Docker networks and interfaces.
        let observed = definition.observed.get_or_insert_default();
        observed.ties.clear();
        observed.needs.retain(|need| {
            !matches!(need, Need::FreePort(_) | Need::Network { .. } | Need::Interface(_))
        });
        let mut origin = Origin {
            name: pair.original.to_owned(),
            directory: pair.directory.to_owned(),
            units: Vec::new(),
            ports: inner_ports,
            outbound: clone_options.outbound(),
        };
        let installation = Installation::new(pair.name);
        let mut cloning = Self { definition, notes: Vec::new(), installation, images: Vec::new() };
        match config {
            Some(config) => cloning.plan_project(config, pair, clone_options).await?,
            None => origin.units = cloning.plan_units(pair.name)?,
        }
        cloning.definition.origin = Some(origin);
        // `given` normally has the options as the user typed them. The original's would be wrong here.
        cloning.definition.given = cloning.definition.options.clone();
        Ok(cloning)
    }

    /// Gives the clone's systemd units names of their own. Returns the original's units that are cloned: the main one, and
    /// the services that keep running beside it. For a command, there are none.
    fn plan_units(
        &mut self,
        name: &str,
    ) -> Result<Vec<litefs_py_guard::systemd::Unit>, GuardError> {
        let Definition { options, observed, .. } = &mut self.definition;
        // The original's `--local` paths are writable but not replicated. The clone has no copy of them, and must not
        // write.
        let read_only = std::mem::take(&mut options.local);
        self.notes.extend(read_only.iter().map(|path| {
            format!("it cannot write to {}, because the original has that too", path.display())
        }));
        let observed = observed.get_or_insert_default();
        // `observed.lasting` names the units that had running processes when the original was added.
        let main = options.unit.first().cloned();
        let (cloned, others): (Vec<_>, Vec<_>) = options.unit.drain(..).partition(|unit| {
            Some(unit) == main.as_ref() || (unit.is_service() && observed.lasting.contains(&unit.0))
        });
        cloned.iter().try_for_each(units::check)?;
        self.notes.extend(others.iter().map(|unit| format!("{} is not cloned", unit.0)));
        let lasting = cloned.iter().filter(|unit| observed.lasting.contains(&unit.0));
        observed.lasting = lasting.map(|unit| units::name_of_clone(name, unit).0).collect();
        options.unit = cloned.iter().map(|unit| units::name_of_clone(name, unit)).collect();
        Ok(cloned)
    }

    /// Rewrites the Compose project in the clone's definition, and looks up the images that the user has chosen.
    async fn plan_project(
        &mut self,
        mut config: Config,
        pair: &ClonePair<'_>,
        clone_options: &CloneOptions,
    ) -> Result<(), GuardError> {
        let Definition { options, places, project: Some(project), observed, .. } =
            &mut self.definition
        else {
            return Ok(());
        };
        let original_directory = Installation::new(pair.original).project_directory();
        let clone_directory = self.installation.project_directory();
        let cloner = ProjectCloner {
            // Compose allows neither capitals nor dots.
            name: &pair.name.to_lowercase().replace('.', "-"),
            original_directory: &original_directory,
            clone_directory: &clone_directory,
            places,
            replicated: &options.replicate.clone(),
            outbound: clone_options.outbound(),
        };
        // Remove what refers to the services that were left out.
        for service in config.services.values_mut() {
            service.depends_on.retain(|name, _| !clone_options.without.contains(name));
        }
        if let Some(observed) = observed {
            observed.ports.retain(|name, _| config.services.contains_key(name));
        }
        self.notes = cloner.rewrite(&mut config)?;

        // The guard would refuse a `--replicate` or `--local` that no remaining service mounts, as a typing error.
        let is_used = |choice: &PathBuf| {
            config
                .mounts()
                .filter_map(|(_, entry)| entry.source.as_ref())
                .any(|source| source.path().starts_with(choice))
        };
        options.replicate =
            options.replicate.iter().map(|path| cloner.relocate(path)).filter(is_used).collect();
        // A value of `--local` that is not absolute is the name of a volume.
        options.local.retain(|choice| choice.is_absolute() || is_used(choice));

        // A clone has no directory of the user's, and cannot be updated. Its only Compose file is the installed one.
        options.compose = vec![self.installation.compose_file()];
        project.files.clone_from(&options.compose);
        project.invocation = None;
        project.model = serde_json::to_value(&config).unwrap_or_default();

        for (service, name) in &clone_options.image {
            let image = Image::find(&Docker::find().await?, name).await?;
            let image = image.ok_or_else(|| GuardError::MissingImage(name.clone()))?;
            self.images.push((service.clone(), image));
            self.notes.push(format!("{service} runs the image {name}"));
        }
        Ok(())
    }

    /// Gives the clone's store the files and the images of its project, and completes the definition.
    pub fn store_project(&mut self, original: &Store, store: &Store) -> Result<(), GuardError> {
        let Some(project) = &mut self.definition.project else { return Ok(()) };
        // Hard-link the original's archives, and export the images of `--image`.
        project.stored_files().try_for_each(|id| store.share(original, id))?;
        for (service, image) in &self.images {
            let pinned = pack_image(service, image, store, &self.installation)?;
            project.model["services"][service]["image"] = pinned.reference.clone().into();
            project.images.push(pinned);
        }
        // Drop the images that no service uses any more.
        let model = &project.model;
        let services = || model["services"].as_object().into_iter().flatten();
        project
            .images
            .retain(|image| services().any(|(_, service)| service["image"] == image.reference));
        for PinnedImage { name, reference, .. } in &mut project.images {
            // `name` is a tag from the user's Compose file, such as `shop:latest`. That tag belongs to the original, so
            // the clone knows each image only by its unique `reference`.
            name.clone_from(reference);
        }
        Ok(())
    }
}

/// Returns the options without those that lead to the original, or that link it to other applications. A clone runs on
/// one machine at a time.
fn standalone_options(options: &Options) -> Options {
    Options {
        address: None,
        interface: None,
        health: None,
        health_command: None,
        prefer: None,
        app_version: None,
        // `--with` names applications to share a machine with, and `--apart` turns off the automatic choice of such
        // ones.
        with: Vec::new(),
        apart: true,
        every_machine: false,
        // The last three apply only with `--every-machine`.
        once: Vec::new(),
        release_command: None,
        release_service: None,
        ..options.clone()
    }
}
