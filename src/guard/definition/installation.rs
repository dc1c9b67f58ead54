//! A definition on one machine: a local copy of it, its images, and a systemd service for its guard.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::capture::{PinnedImage, ProjectCopy};
use super::{Definition, Store, failed, remove_tree};
use crate::compose::Project;
use crate::error::GuardError;
use crate::payload::guard_directory;
use crate::systemd::{Unit, Units, quoted, systemctl, word, write_unit_file};
use crate::tool::{self, docker};
use litefs_py_base::approvals::Approval;
use litefs_py_base::durable;

/// A machine runs the defined applications while this service does.
pub const SERVICE: &str = "litefs-py-apps.service";

const ROOT: &str = "/var/lib/litefs-py-apps";
const UNITS: &str = "/run/systemd/system";
const DEFINITION_FILE: &str = "definition.json";
/// It is written last, so it names only a complete installation.
const APPROVAL_FILE: &str = "approval.json";

pub struct Installation {
    name: String,
    directory: PathBuf,
    has_service: bool,
}

fn units_of(definition: &Definition) -> Option<Units> {
    Units::new(
        definition
            .options
            .get("unit")?
            .iter()
            .map(|name| Unit::named(name).ok())
            .collect::<Option<_>>()?,
    )
}

impl ProjectCopy {
    pub fn model(&self) -> &serde_json::Value {
        &self.model
    }

    pub(super) fn name(&self) -> &str {
        self.model["name"].as_str().unwrap_or_default()
    }

    pub(super) fn unpack(&self, store: &Store, directory: &Path) -> Result<(), GuardError> {
        fs::create_dir_all(directory).map_err(failed("create", directory))?;
        let mut tar = tool::command("tar");
        tar.args(["--extract", "--file=-", "--numeric-owner", "--directory"]).arg(directory);
        tar.stdin(store.open(&self.archive, directory)?);
        tool::output(&mut tar).map(drop).map_err(failed("unpack the project in", directory))
    }
}

impl Installation {
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), directory: Path::new(ROOT).join(name), has_service: true }
    }

    /// An installation below `root` that touches nothing else on the machine. The caller runs its guard.
    pub fn without_service(root: &Path, name: &str) -> Self {
        Self { name: name.to_owned(), directory: root.join(name), has_service: false }
    }

    pub(super) fn project_directory(&self) -> PathBuf {
        self.directory.join("project")
    }

    pub(super) fn compose_file(&self) -> PathBuf {
        self.project_directory().join(".litefs-py-compose.json")
    }

    /// The service of the guard.
    pub fn unit(&self) -> String {
        format!("litefs-py-app-{}.service", self.name)
    }

    pub fn approval(&self) -> Option<Approval> {
        serde_json::from_slice(&fs::read(self.directory.join(APPROVAL_FILE)).ok()?).ok()
    }

    pub fn definition(&self) -> Result<Definition, GuardError> {
        let path = self.directory.join(DEFINITION_FILE);
        fs::read(&path).and_then(|bytes| Definition::decode(&bytes)).map_err(failed("read", &path))
    }

    /// Makes this machine have the approved definition, or none. A guard of another one is stopped.
    pub fn update(&self, approval: &Approval, store: &Store) -> Result<(), GuardError> {
        let is_absent = approval.definition.is_none() && !self.directory.exists();
        if is_absent || self.approval().as_ref() == Some(approval) {
            return Ok(());
        }
        let new = approval.definition.as_ref().map(|id| store.read(id)).transpose()?;
        let unit_file = Path::new(UNITS).join(self.unit());
        if self.has_service && unit_file.exists() {
            systemctl(&["stop", "--", &self.unit()])
                .map_err(GuardError::system("stop the guard"))?;
        }
        if let Ok(old) = self.definition() {
            Self::uninstall(&old, new.as_ref())
                .map_err(GuardError::system("remove the application"))?;
        }
        let Some(new) = new else {
            if self.has_service {
                // It is missing if no guard has run since the boot.
                let _ = fs::remove_file(unit_file);
                remove_tree(&guard_directory(&self.name))?;
            }
            return remove_tree(&self.directory);
        };
        let write = |name: &str, bytes: serde_json::Result<Vec<u8>>| {
            let written = durable::write_with_mode(&self.directory, name, 0o600, &bytes?);
            written.and_then(|()| Ok(rustix::fs::syncfs(fs::File::open(&self.directory)?)?))
        };
        let cannot_write = failed("write to", &self.directory);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .map_err(&cannot_write)?;
        write(APPROVAL_FILE, Ok(Vec::new())).map_err(&cannot_write)?;
        remove_tree(&self.project_directory())?;
        if let Some(project) = &new.project {
            project.unpack(store, &self.project_directory())?;
            fs::write(self.compose_file(), project.model.to_string()).map_err(&cannot_write)?;
        }
        write(DEFINITION_FILE, serde_json::to_vec(&new)).map_err(&cannot_write)?;
        write(APPROVAL_FILE, serde_json::to_vec(approval)).map_err(cannot_write)
    }

    /// Removes what the guards of `old` have left, and `new` has no use for.
    fn uninstall(old: &Definition, new: Option<&Definition>) -> io::Result<()> {
        if let Some(units) =
            units_of(old).filter(|old| new.and_then(units_of).as_ref() != Some(old))
        {
            units.uninstall()?;
        }
        let Some(project) = &old.project else { return Ok(()) };
        let next = new.and_then(|new| new.project.as_ref());
        if next.is_none_or(|next| next.name() != project.name()) {
            Project::uninstall(
                project.name(),
                project.files.first().map_or(Path::new(""), |it| it),
            )?;
        }
        let is_kept = |image: &PinnedImage| next.is_some_and(|next| next.images.contains(image));
        for image in project.images.iter().filter(|it| it.archive.is_some() && !is_kept(it)) {
            // It fails while a container has the image, which then stays until `docker image prune --all`.
            let _ = docker(&["image", "rm", &image.reference]);
        }
        Ok(())
    }

    /// `config` is the node's configuration file.
    pub fn start_guard(&self, program: &Path, config: &Path) -> Result<(), GuardError> {
        let (name, program, config) = (&self.name, quoted(program), quoted(config));
        let search = std::env::var("PATH").unwrap_or_default();
        let search = word(format!("PATH={search}").as_ref());
        let text = format!(
            "[Unit]\nDescription=The guard of {name}\nRequires={SERVICE}\n\
             After={SERVICE} litefs-py.target docker.service\nStartLimitIntervalSec=0\n\n\
             [Service]\nType=notify\nEnvironment={search}\n\
             ExecStart={program} app guard {name} --config {config}\n\
             ExecStopPost=-{program} cleanup {name}\nSyslogIdentifier={name}\n\
             WatchdogSec=10\nKillMode=mixed\nRestart=always\nRestartSec=1\nTimeoutStopSec=10min\n"
        );
        let start = || {
            write_unit_file(&Path::new(UNITS).join(self.unit()), &text)?;
            Unit(self.unit()).load(&self.unit())?;
            systemctl(&["start", "--no-block", "--", &self.unit()]).map(drop)
        };
        start().map_err(GuardError::system("start the guard"))
    }

    /// Pulls or loads the images that this machine lacks.
    pub fn fetch_images(&self, store: &Store) -> Result<(), GuardError> {
        let images = self.definition()?.project.into_iter().flat_map(|project| project.images);
        for PinnedImage { name, reference, archive } in images {
            if docker(&["image", "inspect", "--format={{.Id}}", &reference]).is_ok() {
                continue;
            }
            tracing::info!("fetching the image {name} of {}", self.name);
            let mut command = tool::command("docker");
            match archive {
                Some(id) => {
                    command.args(["load", "--quiet"]).stdin(store.open(&id, &self.directory)?)
                }
                None => command.args(["pull", "--quiet", &reference]),
            };
            tool::output(&mut command).map_err(failed("fetch the image", name.as_ref()))?;
        }
        Ok(())
    }
}
