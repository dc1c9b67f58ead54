//! An application as it ran before `app add`: how to stop it, what its successor has to be, and how to bring it back.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde::{Deserialize, Serialize};

use litefs_py_base::durable;
use litefs_py_guard::accounts::Accounts;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::compose::{Docker, Invocation, Started};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::observation::Process;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::systemd::{Units, systemctl};
use litefs_py_guard::tool;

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
                let up = ["up", "--detach", "--pull=never", "--no-build", "--force-recreate"];
                let outcome = tool::output(again.command().args(up).args(services));
                std::fs::remove_dir_all(directory)?;
                outcome.map(|_| true)
            }
        }
    }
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
        })
    }

    pub fn was_running(&self) -> bool {
        match self {
            Self::Command => false,
            Self::Units { units, active, .. } => active.contains(&units.main.0),
            Self::Project { started, .. } => started.running().next().is_some(),
        }
    }

    pub fn stop(&self) -> io::Result<()> {
        match self {
            Self::Command => Ok(()),
            Self::Units { units, .. } => units.systemctl(&["stop"]),
            Self::Project { invocation, .. } => {
                tool::output(invocation.command().arg("stop")).map(drop)
            }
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

    /// How the instance that runs on this machine now differs from it.
    pub async fn first_change(
        &self,
        hostnames: &BTreeMap<String, String>,
    ) -> Result<Option<String>, GuardError> {
        Ok(match self {
            Self::Command => None,
            Self::Units { units, uid, .. } => {
                let changed = uid.zip(main_uid(units)).filter(|(before, now)| before != now);
                changed
                    .map(|(before, now)| format!("it runs as the user {now} instead of {before}"))
            }
            Self::Project { docker, started, .. } => match started.running().next() {
                Some(one) => started
                    .first_change(&Started::find(docker, one.label("project")).await?, hostnames),
                None => None,
            },
        })
    }
}
