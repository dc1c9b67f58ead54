//! Derives the definition of a clone from that of its original, for `app clone`.
//!
//! A *definition* is the stored description from which each machine's *guard* (its supervisor) runs an application. A
//! clone is a second application with a copy of the data, for tests. It must not affect the original, so it loses the
//! floating address, the health checks and the links to other applications, and by default runs in a network of its own.
//!
//! [`Cloning::plan`] makes the definition, which gets an [`Origin`], the part that marks it as a clone. [`ports`] decides
//! how clients reach the clone. For a Compose project, [`ProjectCloner`] rewrites the configuration, and
//! [`Cloning::store_project`] stores the files and images.

mod ports;

use self::ports::{ClonePorts, ports_of_original};

use std::path::{Path, PathBuf};

use super::capture::pack_image;
use super::cloned_project::ProjectCloner;
use super::content::PinnedImage;
use super::{Definition, Installation, Store};
use litefs_py_guard::compose::Docker;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::{CloneSpec, InnerPort, Outbound, units};
use litefs_py_guard::needs::Need;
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

    /// Fails if `--without` or `--image` names an unknown service, and drops those of `--without` from a project.
    fn select_services(&self, config: Option<&mut Config>) -> Result<(), GuardError> {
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

impl Cloning {
    /// Makes the clone's definition on the machine of `node`. `free_ports` yields unused ports of the machine.
    pub async fn plan(
        original: &Definition,
        pair: &ClonePair<'_>,
        clone_options: &CloneOptions,
        node: &str,
        free_ports: impl Iterator<Item = u16>,
    ) -> Result<Self, GuardError> {
        clone_options.check(original)?;

        // `config` is the Compose configuration, and `None` for a command or units.
        let config = original.project.as_ref().map(super::ProjectCopy::config).transpose();
        let mut config = config
            .map_err(|error| GuardError::Input(format!("cannot read the project: {error}")))?;
        let original_ports = ports_of_original(original, config.as_ref());
        clone_options.select_services(config.as_mut())?;
        let ports =
            ClonePorts::choose(clone_options, &original_ports, config.as_ref(), free_ports)?;

        // Start from the original's definition, and replace what the clone must not share.
        let mut definition = original.clone();
        node.clone_into(&mut definition.node);
        definition.options = Options {
            data: Some(pair.clone_directory.clone()),
            listen: clone_options.listen.clone(),
            proxy_protocol: original.options.proxy_protocol && !ports.on_machine.is_empty(),
            to: ports.on_machine.into_iter().map(Endpoint::from_port).collect(),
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
        let mut origin = CloneSpec {
            name: pair.original_name.to_owned(),
            directory: pair.original_directory.to_owned(),
            units: Vec::new(),
            ports: ports.inner,
            outbound: clone_options.outbound(),
        };
        let installation = Installation::new(pair.clone_name);
        let mut cloning = Self { definition, notes: Vec::new(), installation, images: Vec::new() };
        if let Some(config) = config {
            cloning.plan_project(config, pair, clone_options).await?;
        } else {
            cloning.drop_local_paths();
            origin.units = cloning.rename_units(pair.clone_name)?;
        }
        cloning.definition.origin = Some(origin);
        // `given` normally has the options as the user typed them. The original's would be wrong here.
        cloning.definition.given_options = cloning.definition.options.clone();
        Ok(cloning)
    }

    /// Drops the original's `--local` paths, which are writable but not replicated. The clone of a command or a service
    /// has no copy of them, and must not write there.
    fn drop_local_paths(&mut self) {
        let read_only = std::mem::take(&mut self.definition.options.local);
        self.notes.extend(read_only.iter().map(|path| {
            format!("it cannot write to {}, because the original has that too", path.display())
        }));
    }

    /// Gives the clone's systemd units names of their own. Returns the original's units that are cloned: the main one,
    /// and the services that keep running beside it. For a command, there are none.
    fn rename_units(
        &mut self,
        name: &str,
    ) -> Result<Vec<litefs_py_guard::systemd::Unit>, GuardError> {
        let Definition { options, observed, .. } = &mut self.definition;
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

    /// Rewrites the Compose project in the clone's definition, whose stored `model` becomes the rewritten `config`.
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
        let original_directory = Installation::new(pair.original_name).project_directory();
        let clone_directory = self.installation.project_directory();
        let cloner = ProjectCloner {
            // Compose allows neither capitals nor dots.
            name: &pair.clone_name.to_lowercase().replace('.', "-"),
            original_directory: &original_directory,
            clone_directory: &clone_directory,
            replicated_on_mount: places,
            replicated_host_paths: &options.replicate.clone(),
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

        keep_mounted_paths(options, &config, &cloner);

        // A clone has no directory of the user's, and cannot be updated. Its only Compose file is the installed one.
        options.compose = vec![self.installation.compose_file()];
        project.files.clone_from(&options.compose);
        project.invocation = None;
        project.model = serde_json::to_value(&config).unwrap_or_default();

        self.find_images(clone_options).await
    }

    /// Looks up the images of `--image` on this machine.
    async fn find_images(&mut self, clone_options: &CloneOptions) -> Result<(), GuardError> {
        for (service, name) in &clone_options.image {
            let image = Image::find(&Docker::find().await?, name).await?;
            let image = image.ok_or_else(|| GuardError::MissingImage(name.clone()))?;
            self.images.push((service.clone(), image));
            self.notes.push(format!("{service} runs the image {name}"));
        }
        Ok(())
    }

    /// Gives the clone's store the files and the images of its project, and completes the definition.
    pub fn store_project(
        &mut self,
        original_store: &Store,
        store: &Store,
    ) -> Result<(), GuardError> {
        let Some(project) = &mut self.definition.project else { return Ok(()) };
        // Hard-link the original's archives, and export the images of `--image`.
        project.stored_files().try_for_each(|id| store.share(original_store, id))?;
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

/// Drops the values of `--replicate` and the volume names of `--local` that no remaining service mounts, which the guard
/// would refuse as typing errors. Absolute paths of `--local` stay, because they may be paths inside a container.
fn keep_mounted_paths(options: &mut Options, config: &Config, cloner: &ProjectCloner<'_>) {
    let is_mounted = |choice: &PathBuf| {
        config
            .mounts()
            .filter_map(|(_, entry)| entry.source.as_ref())
            .any(|source| source.path().starts_with(choice))
    };
    options.replicate =
        options.replicate.iter().map(|path| cloner.relocate(path)).filter(is_mounted).collect();
    options.local.retain(|choice| choice.is_absolute() || is_mounted(choice));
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
        // The clone need not run on the same machine as any other application, whether that was named (`--with`) or
        // would be found automatically (unless `--apart`).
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
