//! An application in a seed, the file from which blank machines form a cluster and start its applications.
//!
//! An [`Application`] has the options of `litefs-py app add`, and for Docker Compose a copy of the project's directory.
//! When the seed is made, [`Application::prepare_for_seed`] checks that project and embeds its files. On a machine,
//! [`Application::unpack`] writes it to the disk again, so that it can be added to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::error::{SeedError, failed};
use crate::project::Project;
use crate::seed::Seed;
use litefs_py_applications::definition::HostResources;
use litefs_py_base::durable;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::compose::reader::{Reading, read};
use litefs_py_guard::compose::{Invocation, Layout, Model, choose_written_files, needs_of};
use litefs_py_guard::{Choices, GuardError, Need, OptionTexts, Options};

/// The options of an application. They are stored as the user has typed them, and parsed when the seed is read.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "OptionTexts", into = "OptionTexts")]
pub struct StoredOptions {
    texts: OptionTexts,
    parsed: Options,
}

impl TryFrom<OptionTexts> for StoredOptions {
    type Error = GuardError;

    fn try_from(texts: OptionTexts) -> Result<Self, GuardError> {
        Ok(Self { parsed: Options::from_texts(&texts)?, texts })
    }
}

impl From<StoredOptions> for OptionTexts {
    fn from(options: StoredOptions) -> Self {
        options.texts
    }
}

impl std::ops::Deref for StoredOptions {
    type Target = Options;

    fn deref(&self) -> &Options {
        &self.parsed
    }
}

/// One application of a seed, which is a Compose project, some systemd units or a command.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Application {
    /// The options of `litefs-py app add`. The paths of a project are relative to its directory.
    pub options: StoredOptions,
    /// The program and its arguments, if the application is a command.
    pub command: Vec<String>,
    /// The files of the Compose project. It is empty for other applications.
    pub(crate) project: Project,
    /// The resources that the application occupies on each machine, such as ports, so that two applications cannot take
    /// the same ones. This field and the next are filled only while the seed is being made.
    #[serde(skip)]
    pub(crate) host_resources: HostResources,
    /// What the application needs and a blank machine does not provide, for a warning to the user.
    #[serde(skip)]
    pub(crate) unmet_needs: Vec<String>,
}

impl Application {
    /// Notes what the application occupies and needs. If it is a Compose project, this also checks that, and embeds the
    /// directory of its first Compose file in the seed.
    ///
    /// `locate` resolves a path that the user has given. The `excluded` files are left out. `mount` is the path of the
    /// replicated mount on the machines. The project's size is subtracted from `room_bytes`, which is what the seed has
    /// left for projects.
    pub(crate) fn prepare_for_seed(
        &mut self,
        locate: impl Fn(&Path) -> PathBuf,
        excluded: &[PathBuf],
        mount: &Path,
        room_bytes: &mut u64,
    ) -> Result<(), SeedError> {
        self.note_needs_of_options();

        // Find the Compose files. If there are none, the application is no Compose project.
        let compose_files =
            self.options.compose.iter().map(|given| find_compose_file(&locate(given)));
        let compose_files = compose_files.collect::<Result<Vec<_>, _>>()?;
        let Some(root) = compose_files.first().and_then(|first| first.parent()) else {
            return Ok(());
        };

        let options = Options { compose: compose_files.clone(), ..self.options.parsed.clone() };
        let checked = check_project(&options.resolved_against(root), mount)?;
        self.host_resources.add_project(&checked.config);
        self.unmet_needs.extend(checked.unmet_needs);
        self.project = Project::read(root, excluded, room_bytes)?;
        self.store_relative_paths(&compose_files, root)
    }

    /// A seed carries neither systemd units nor programs, so the machines must get those in some other way.
    fn note_needs_of_options(&mut self) {
        self.host_resources = HostResources::from_options(&self.options);
        self.unmet_needs =
            self.options.unit.iter().map(|unit| format!("the unit {}", unit.0)).collect();
        self.unmet_needs
            .extend(self.command.first().map(|program| format!("the program {program}")));
    }

    /// Stores the paths of the Compose files relative to `root`, because the project will be elsewhere on the machines.
    fn store_relative_paths(
        &mut self,
        compose_files: &[PathBuf],
        root: &Path,
    ) -> Result<(), SeedError> {
        let to_relative = |file: &PathBuf| match file.strip_prefix(root) {
            Ok(relative) if self.project.contains(relative) => {
                Ok(format!("./{}", relative.display()))
            }
            _ => {
                Err(SeedError::Input(format!("{} has to be in {}", file.display(), root.display())))
            }
        };
        let files: Vec<_> = compose_files.iter().map(to_relative).collect::<Result<_, _>>()?;
        self.options.parsed.compose = files.iter().map(PathBuf::from).collect();
        self.options.texts.insert("compose".to_owned(), files);
        Ok(())
    }

    /// Returns the names at the top of the project, so that the user sees what the seed carries.
    pub fn project_names(&self) -> Vec<String> {
        self.project.top_names()
    }

    /// Writes the project to `root`, and returns the options with the paths that it has there. The project is written
    /// only once for each seed, so that the user can correct it in place and try again.
    pub fn unpack(&self, root: &Path, seed: &Seed) -> Result<Options, SeedError> {
        // A seed has no id, so its time of expiry serves as one. A stamp file beside `root` says which seed was
        // unpacked.
        let stamp = root.with_added_extension("seed-expiry");
        let seed_id = seed.expires_seconds.to_string();
        let is_unpacked =
            root.exists() && fs::read_to_string(&stamp).is_ok_and(|text| text == seed_id);
        if !self.options.compose.is_empty() && !is_unpacked {
            self.project.write(root)?;
            durable::write(&stamp, seed_id.as_bytes()).map_err(failed("write", &stamp))?;
        }
        Ok(self.options.resolved_against(root))
    }
}

/// Returns the Compose file that `given` names, directly or as its directory. The directory of the result is canonical.
fn find_compose_file(given: &Path) -> Result<PathBuf, SeedError> {
    let missing = || SeedError::Input(format!("there is no Compose file {}", given.display()));
    let Ok(files) = Model::files(&[given.to_owned()]) else { return Err(missing()) };
    let file = files.first().ok_or_else(missing)?;
    let name = file.file_name().ok_or_else(missing)?;
    match file.parent().map(Path::canonicalize) {
        Some(Ok(directory)) => Ok(directory.join(name)),
        _ => Err(missing()),
    }
}

/// The paths that every machine has, so that a project may mount them without a warning.
const PATHS_ON_EVERY_MACHINE: [&str; 5] =
    ["/usr", "/lib", "/etc/passwd", "/etc/group", "/etc/machine-id"];

fn is_on_every_machine(path: &Path) -> bool {
    PATHS_ON_EVERY_MACHINE.iter().any(|common| path.starts_with(common))
}

/// The result of [`check_project`].
struct CheckedProject {
    /// The parsed Compose configuration.
    config: Config,
    /// What the project needs, and a blank machine does not provide.
    unmet_needs: Vec<String>,
}

/// Applies the checks of `litefs-py app add` to a Compose project, as far as they need no Docker. It also requires all
/// files of the project to be within its directory. The paths in `options` are absolute.
fn check_project(options: &Options, mount: &Path) -> Result<CheckedProject, SeedError> {
    let first = options.compose.first().cloned().unwrap_or_default();
    let refuse = |why: String| SeedError::Input(format!("{}: {why}", first.display()));

    let invocation = Invocation::from_files(options.compose.clone(), options.env_file.clone());
    let Reading { model, files, relative_paths } =
        read(&invocation).map_err(|error| SeedError::Input(error.to_string()))?;

    check_self_contained(&model, files, relative_paths).map_err(refuse)?;
    let layout = plan_volumes(&model, options, mount).map_err(refuse)?;
    let unmet_needs = list_unmet_needs(&model, &layout, options);
    Ok(CheckedProject { config: model.config, unmet_needs })
}

/// Fails unless all that has to travel in the seed is within the project's directory: the `files` that Compose reads, the
/// local build contexts, and the sources of bind mounts and secrets that are given by `relative_paths`.
fn check_self_contained(
    model: &Model,
    files: BTreeSet<PathBuf>,
    relative_paths: BTreeSet<PathBuf>,
) -> Result<(), String> {
    let root = model.directory();
    let build_contexts = model
        .config
        .services
        .values()
        .filter_map(|service| Some(service.build.as_ref()?.context.path()));
    // A context that is not an absolute path by now is a URL.
    let local_contexts = build_contexts.filter(|context| context.is_absolute());
    let mut needed_paths = files.into_iter().chain(local_contexts).chain(relative_paths);
    if let Some(outside) = needed_paths.find(|path| !path.starts_with(root)) {
        return Err(format!(
            "{} is outside the project's directory, which is all that a seed carries; move it there",
            outside.display()
        ));
    }
    Ok(())
}

/// Decides for each volume whether it is replicated, or stays on each machine. Fails if the user still has to choose.
fn plan_volumes(model: &Model, options: &Options, mount: &Path) -> Result<Layout, String> {
    let mut choices = Choices {
        replicate: options.replicate.clone(),
        local: options.local.clone(),
        ..Choices::default()
    };
    // The single files that the containers can write are replicated too.
    choose_written_files(model, &mut choices);
    // The errors name options of the command line, but the user has written keys in a YAML file.
    let with_yaml_keys = |error: GuardError| {
        error.to_string().replace("--replicate", "replicate:").replace("--local", "local:")
    };
    // Only Docker knows the volumes that the images declare.
    let image_volumes = BTreeMap::new();
    Layout::plan(model, &image_volumes, &choices, mount).map_err(with_yaml_keys)
}

/// Describes what the project needs and a blank machine lacks, such as paths, devices and networks.
fn list_unmet_needs(model: &Model, layout: &Layout, options: &Options) -> Vec<String> {
    let is_unmet = |need: &Need| {
        let is_common_path = matches!(need, Need::Path(path) if is_on_every_machine(path));
        !need.is_met_by_new_machine() && !is_common_path
    };
    let floating_ip = options.address.map(|address| address.ip);
    let needs = needs_of(model, layout, &[model.directory()], floating_ip);
    let describe = |need: Need| match need {
        Need::Network { .. } => {
            format!("{need}, which becomes a plain bridge unless you create it")
        }
        _ => need.to_string(),
    };
    let mut unmet_needs: Vec<_> = needs.into_iter().filter(is_unmet).map(describe).collect();
    unmet_needs.extend(model.unset_variables.iter().map(|name| format!("the variable {name}")));
    unmet_needs
}
