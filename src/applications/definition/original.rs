//! An application as it ran before `app add`: how to stop it, what its successor has to be, and how to bring it back.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Installation;
use super::kept_container::KeptContainer;
use litefs_py_base::accounts::Accounts;
use litefs_py_base::durable;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::compose::layer::{Layer, START_TIME};
use litefs_py_guard::compose::{Docker, Invocation, Started};
use litefs_py_guard::confinement::directory_to_choose;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::observation::Process;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::systemd::{Units, systemctl};
use litefs_py_guard::tool;
use litefs_py_guard::tree::unless_removed;

/// How often a new container is asked for a file that it has to write as it starts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) enum Original {
    /// The user stops a command.
    Command,
    Units {
        units: Units,
        active: Vec<String>,
        /// They are disabled when the application is removed.
        starters: BTreeSet<String>,
        uid: Option<u32>,
    },
    Project {
        docker: Docker,
        invocation: Invocation,
        started: Started,
        /// A Compose file that makes the same containers again.
        override_file: Vec<u8>,
        /// Those of its containers that had files of their own when they stopped.
        kept: OnceLock<Vec<KeptContainer>>,
    },
}

/// How an original is started again.
#[derive(Serialize, Deserialize)]
pub(super) enum Revival {
    Nothing,
    Units { active: Vec<String>, starters: BTreeSet<String>, was_running: bool },
    Project { invocation: Invocation, services: BTreeSet<String>, override_file: Vec<u8> },
}

/// What has been in the place of the original since it stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successor {
    None,
    /// A definition was approved, and has been removed again.
    Removed,
}

impl Revival {
    /// Returns whether the application itself was running.
    pub fn run(&self, application: &str, successor: Successor) -> io::Result<bool> {
        match self {
            Self::Nothing => Ok(false),
            Self::Units { active, starters, was_running } => {
                for starter in starters.iter().filter(|_| successor == Successor::Removed) {
                    systemctl(&["enable", "--", starter])?;
                }
                // A socket has to start before its service, which is listed first.
                active
                    .iter()
                    .rev()
                    .try_for_each(|unit| systemctl(&["start", "--", unit]).map(drop))?;
                Ok(*was_running)
            }
            Self::Project { invocation, services, .. } if successor == Successor::None => {
                tool::output(invocation.command().arg("start").args(services)).map(|_| true)
            }
            Self::Project { invocation, services, override_file } => {
                let directory = guard_directory(application);
                std::fs::create_dir_all(&directory)?;
                let file = "original.json";
                durable::write_with_mode(&directory, file, 0o600, override_file)?;
                let mut again = invocation.clone();
                again.files.push(directory.join(file));
                let up = |how: &[&str]| {
                    tool::output(
                        again
                            .command()
                            .args(["up", "--pull=never", "--no-build"])
                            .args(how)
                            .args(services),
                    )
                };
                let outcome = up(&["--no-start", "--force-recreate"])
                    .and_then(|_| put_files_back(&Installation::new(application), services))
                    .and_then(|()| up(&["--detach", "--no-recreate"]));
                std::fs::remove_dir_all(directory)?;
                outcome.map(|_| true)
            }
        }
    }
}

/// Gives the new containers of these services what the original ones had outside their volumes.
fn put_files_back(installation: &Installation, services: &BTreeSet<String>) -> io::Result<()> {
    let Some(bytes) = unless_removed(fs::read(installation.kept_containers_file()))? else {
        return Ok(());
    };
    let kept: Vec<KeptContainer> = serde_json::from_slice(&bytes)?;
    let mut wanted = kept.iter().filter(|it| services.contains(&it.service));
    wanted.try_for_each(|it| it.put_back(&installation.scratch_directory()))
}

/// Stops a project, and keeps each container that has files of its own.
fn stop_and_keep(invocation: &Invocation, started: &Started) -> io::Result<Vec<KeptContainer>> {
    let layers: Vec<_> = started.0.iter().map(Layer::of).collect();
    tool::output(invocation.command().arg("stop"))?;
    let mut kept = Vec::new();
    for (container, layer) in started.0.iter().zip(layers) {
        let files = layer.files()?;
        if !files.is_empty() {
            let lasting = files.into_iter().filter(|file| file.matters(&[])).map(|file| file.path);
            kept.push(KeptContainer::keep(
                container,
                lasting.filter(|it| it.to_str().is_some()).collect(),
            )?);
        }
    }
    Ok(kept)
}

/// The first file of an original container that its successor among `now` does not write as it starts. Blocks.
fn first_lost_file(kept: &KeptContainer, now: &Started, decided: &[PathBuf]) -> Option<String> {
    let successor = now.running().find(|it| it.name() == kept.original)?;
    let root = PathBuf::from(format!("/proc/{}/root", successor.state.pid));
    let deadline = Instant::now() + START_TIME;
    let is_lost = |file: &&PathBuf| {
        let path = root.join(file.strip_prefix("/").unwrap_or(Path::new("")));
        while path.symlink_metadata().is_err() {
            if Instant::now() > deadline {
                return true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        false
    };
    let lost = kept
        .files
        .iter()
        .filter(|file| !decided.iter().any(|it| file.starts_with(it)))
        .find(is_lost)?;
    Some(format!(
        "{} had {} outside its volumes; give --replicate or --local for {}",
        kept.service,
        lost.display(),
        directory_to_choose(lost).display()
    ))
}

fn main_uid(units: &Units) -> Option<u32> {
    let uid = Process::of(units.main_state().ok()?.pid)?.uid;
    // systemd may give a dynamic user another number.
    Accounts::users().numbered(uid).map(|_| uid)
}

impl Original {
    pub async fn of(payload: &Payload, started: &Started) -> Result<Self, GuardError> {
        if let Some(units) = payload.units() {
            let active =
                units.all().filter(|unit| unit.is_active()).map(|unit| unit.0.clone()).collect();
            let starters = units.starters().map_err(GuardError::system("ask systemd"))?;
            return Ok(Self::Units {
                units: units.clone(),
                active,
                starters,
                uid: main_uid(units),
            });
        }
        let Some((project, (model, layout))) = payload.planned_project() else {
            return Ok(Self::Command);
        };
        let mut replaced_images = BTreeSet::new();
        for container in &started.0 {
            let named =
                Image::find(&project.docker, &model.config.image(container.service())).await?;
            if named.is_none_or(|image| image.id != container.image) {
                replaced_images.insert(container.service().to_owned());
            }
        }
        let override_file =
            serde_json::to_vec(&started.override_file(model, layout, &replaced_images))
                .unwrap_or_default();
        Ok(Self::Project {
            docker: project.docker.clone(),
            invocation: model.invocation.clone(),
            started: started.clone(),
            override_file,
            kept: OnceLock::new(),
        })
    }

    pub fn was_running(&self) -> bool {
        match self {
            Self::Command => false,
            Self::Units { units, active, .. } => active.contains(&units.main.0),
            Self::Project { started, .. } => started.running().next().is_some(),
        }
    }

    pub fn stop(&self, installation: &Installation) -> io::Result<()> {
        match self {
            Self::Command => Ok(()),
            Self::Units { units, .. } => units.systemctl(&["stop"]),
            Self::Project { invocation, started, kept, .. } => {
                let all = stop_and_keep(invocation, started)?;
                // Only a project that was running has a way back, beside which the list is stored.
                if self.was_running() {
                    durable::write(
                        &installation.kept_containers_file(),
                        &serde_json::to_vec(&all)?,
                    )?;
                }
                kept.get_or_init(|| all);
                Ok(())
            }
        }
    }

    /// It is empty until the stop.
    pub fn kept(&self) -> &[KeptContainer] {
        if let Self::Project { kept, .. } = self {
            kept.get().map_or(&[], Vec::as_slice)
        } else {
            &[]
        }
    }

    pub fn revival(&self) -> Revival {
        match self {
            Self::Units { active, starters, .. } => Revival::Units {
                active: active.clone(),
                starters: starters.clone(),
                was_running: self.was_running(),
            },
            Self::Project { invocation, started, override_file, .. } if self.was_running() => {
                Revival::Project {
                    invocation: invocation.clone(),
                    services: started.running().map(|one| one.service().to_owned()).collect(),
                    override_file: override_file.clone(),
                }
            }
            Self::Command | Self::Project { .. } => Revival::Nothing,
        }
    }

    /// How the instance that runs on this machine now differs from it. `decided` are the paths in its containers that are
    /// replicated or local.
    pub async fn first_change(
        &self,
        hostnames: &BTreeMap<String, String>,
        decided: &[PathBuf],
    ) -> Result<Option<String>, GuardError> {
        Ok(match self {
            Self::Command => None,
            Self::Units { units, uid, .. } => {
                let changed = uid.zip(main_uid(units)).filter(|(before, now)| before != now);
                changed
                    .map(|(before, now)| format!("it runs as the user {now} instead of {before}"))
            }
            Self::Project { docker, started, .. } => match started.running().next() {
                Some(one) => {
                    let now = Started::find(docker, one.label("project")).await?;
                    let mut kept = self
                        .kept()
                        .iter()
                        .filter(|it| started.running().any(|one| one.name() == it.original));
                    started
                        .first_change(&now, hostnames)
                        .or_else(|| kept.find_map(|it| first_lost_file(it, &now, decided)))
                }
                None => None,
            },
        })
    }
}
