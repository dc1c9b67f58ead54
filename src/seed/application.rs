//! An application in a seed, the file from which blank machines form a cluster and start its applications.
//!
//! An [`Application`] has the options of `litefs-py app add`, and for Docker Compose a copy of the project's directory.
//! When the seed is made, [`Application::read_project`] checks that project and takes it in. On a machine,
//! [`Application::unpack`] writes it to the disk again, so that it can be added to the cluster.

use std::collections::BTreeMap;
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
    pub command: Vec<String>,
    /// The files of the Compose project. It is empty for other applications.
    pub(crate) project: Project,
    /// The resources that it occupies on each machine, such as ports, so that two applications cannot take the same
    /// ones. This field and the next are filled only while the seed is being made.
    #[serde(skip)]
    pub(crate) claims: HostResources,
    /// What it needs and a blank machine does not provide, for a warning to the user.
    #[serde(skip)]
    pub(crate) lacking: Vec<String>,
}

impl Application {
    /// Checks the Compose project, if there is one, and reads the directory of its first file into the seed.
    ///
    /// `locate` resolves a path that the user has given. The `excluded` files are left out. The project's size is
    /// subtracted from `room_bytes`, which is what the seed has left for projects.
    pub(crate) fn read_project(
        &mut self,
        locate: impl Fn(&Path) -> PathBuf,
        excluded: &[PathBuf],
        mount: &Path,
        room_bytes: &mut u64,
    ) -> Result<(), SeedError> {
        self.claims = HostResources::from_options(&self.options);
        self.lacking =
            self.options.unit.iter().map(|unit| format!("the unit {}", unit.0)).collect();
        self.lacking.extend(self.command.first().map(|program| format!("the program {program}")));
        let given = self.options.compose.iter().map(|one| find_compose_file(&locate(one)));
        let given = given.collect::<Result<Vec<_>, _>>()?;
        let Some(root) = given.first().and_then(|first| first.parent()) else { return Ok(()) };
        let checked = check_project(
            &Options { compose: given.clone(), ..self.options.parsed.clone() }.within(root),
            mount,
        )?;
        self.claims.add_project(&checked.config);
        self.lacking.extend(checked.lacking);
        self.project = Project::read(root, excluded, room_bytes)?;
        let within = |file: &PathBuf| match file.strip_prefix(root) {
            Ok(within) if self.project.contains(within) => Ok(format!("./{}", within.display())),
            _ => {
                Err(SeedError::Input(format!("{} has to be in {}", file.display(), root.display())))
            }
        };
        let files: Vec<_> = given.iter().map(within).collect::<Result<_, _>>()?;
        self.options.parsed.compose = files.iter().map(PathBuf::from).collect();
        self.options.texts.insert("compose".to_owned(), files);
        Ok(())
    }

    /// Returns the names at the top of the project, so that the user sees what the seed carries.
    pub fn project_names(&self) -> Vec<String> {
        self.project.top_names()
    }

    /// Writes the project to `root`, and returns the options with the paths that it has there. It writes only once for
    /// each seed, so that the user can correct the project in place. A stamp file beside `root` identifies that seed by
    /// its time of expiry.
    pub fn unpack(&self, root: &Path, seed: &Seed) -> Result<Options, SeedError> {
        let stamp = root.with_added_extension("seed-expiry");
        let version = seed.expires_seconds.to_string();
        let is_there = root.exists() && fs::read_to_string(&stamp).is_ok_and(|it| it == version);
        if !self.options.compose.is_empty() && !is_there {
            self.project.write(root)?;
            durable::write(&stamp, version.as_bytes()).map_err(failed("write", &stamp))?;
        }
        Ok(self.options.within(root))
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

/// The result of [`check_project`].
struct CheckedProject {
    config: Config,
    /// What the project needs, and a blank machine does not provide.
    lacking: Vec<String>,
}

/// Applies the checks of `litefs-py app add` to a Compose project, as far as they need no Docker. It also requires all
/// files of the project to be within its directory. The paths in `options` are absolute.
fn check_project(options: &Options, mount: &Path) -> Result<CheckedProject, SeedError> {
    let first = options.compose.first().cloned().unwrap_or_default();
    let refuse = |why: String| SeedError::Input(format!("{}: {why}", first.display()));
    let invocation = Invocation::from_files(options.compose.clone(), options.env_file.clone());
    let Reading { model, files, relative_paths } =
        read(&invocation).map_err(|error| SeedError::Input(error.to_string()))?;
    let root = model.directory();
    let contexts = model
        .config
        .services
        .values()
        .filter_map(|service| Some(service.build.as_ref()?.context.path()));
    let carried =
        files.into_iter().chain(contexts.filter(|it| it.is_absolute())).chain(relative_paths);
    if let Some(outside) = carried.into_iter().find(|path| !path.starts_with(root)) {
        return Err(refuse(format!(
            "{} is outside the project's directory, which is all that a seed carries; move it there",
            outside.display()
        )));
    }
    let mut choices = Choices {
        replicate: options.replicate.clone(),
        local: options.local.clone(),
        ..Choices::default()
    };
    choose_written_files(&model, &mut choices);
    // The errors name options of the command line, for which the user's description of the cluster has keys.
    let as_described = |error: GuardError| {
        refuse(error.to_string().replace("--replicate", "replicate:").replace("--local", "local:"))
    };
    let layout = Layout::plan(&model, &BTreeMap::new(), &choices, mount).map_err(as_described)?;
    let is_lacking = |need: &Need| {
        !need.is_provided()
            && !matches!(need, Need::Path(path) if PATHS_ON_EVERY_MACHINE.iter().any(|it| path.starts_with(it)))
    };
    let needs = needs_of(&model, &layout, &[root], options.address.map(|address| address.ip));
    let describe = |need: Need| match need {
        Need::Network { .. } => {
            format!("{need}, which becomes a plain bridge unless you create it")
        }
        _ => need.to_string(),
    };
    let mut lacking: Vec<_> = needs.into_iter().filter(is_lacking).map(describe).collect();
    lacking.extend(model.unset_variables.iter().map(|name| format!("the variable {name}")));
    Ok(CheckedProject { config: model.config, lacking })
}
