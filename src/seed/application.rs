//! An application of a seed, as the user describes it and as a machine adds it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::compose;
use crate::error::SeedError;
use crate::project::Project;
use litefs_py_applications::definition::Claims;
use litefs_py_guard::compose::Model;
use litefs_py_guard::{GuardError, OptionTexts, Options};

/// A seed stores the options as the user has typed them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "OptionTexts", into = "OptionTexts")]
pub struct StoredOptions {
    texts: OptionTexts,
    parsed: Options,
}

impl TryFrom<OptionTexts> for StoredOptions {
    type Error = GuardError;

    fn try_from(texts: OptionTexts) -> Result<Self, GuardError> {
        Ok(Self { parsed: Options::of_texts(&texts)?, texts })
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

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Application {
    /// The paths of a project are relative to its directory.
    pub options: StoredOptions,
    pub command: Vec<String>,
    pub(crate) project: Project,
    /// What it takes on each machine. This and the next are known only while a description is read.
    #[serde(skip)]
    pub(crate) claims: Claims,
    /// What a blank machine does not provide.
    #[serde(skip)]
    pub(crate) lacking: Vec<String>,
}

impl Application {
    /// Takes in the directory of the first Compose file. `locate` finds a path that the user has given.
    pub(crate) fn read_project(
        &mut self,
        locate: impl Fn(&Path) -> PathBuf,
        excluded: &[PathBuf],
        mount: &Path,
        room_bytes: &mut u64,
    ) -> Result<(), SeedError> {
        self.claims = Claims::of_options(&self.options);
        self.lacking =
            self.options.unit.iter().map(|unit| format!("the unit {}", unit.0)).collect();
        self.lacking.extend(self.command.first().map(|program| format!("the program {program}")));
        let given = self.options.compose.iter().map(|one| find_compose_file(&locate(one)));
        let given = given.collect::<Result<Vec<_>, _>>()?;
        let Some(root) = given.first().and_then(|first| first.parent()) else { return Ok(()) };
        let checked = compose::check(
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

    /// The names at the top of the project.
    pub fn project_names(&self) -> Vec<String> {
        self.project.top_names()
    }
}

/// The directory of the result is canonical.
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
