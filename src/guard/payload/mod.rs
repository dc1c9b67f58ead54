//! The *payload* is what a guard runs: a command, some systemd units or a Docker Compose project.
//!
//! A *guard* is the process that supervises one application on one machine. It may run the application only while it has
//! the cluster's permission, the *grant*. [`Payload`] hides the differences between the three kinds from the rest of it.
//!
//! The application's data is in its *places*. A [`Place`] is a directory or a file that the application expects at a
//! *usual path*, such as `/var/lib/gitea`, but that is kept on the replicated mount.
//!
//! This file has the type, and the questions that the guard asks of it. The steps of a payload's life are in the modules:
//!
//! 1. [`resolve`] examines the application on this machine, and finds its places.
//! 2. [`install`] keeps it from starting without a grant, and stores the payload in a file for other processes.
//! 3. [`mounts`] mounts the places before each start and unmounts them after each run. [`ownership`] sets their owners.
//! 4. [`packages`] records which software has run on the data.
//!
//! The [`Mode`] says how the application has come here. The user may have started a guard by hand. Or `litefs-py app add`
//! has taken the application over, and has an *observation* of how it ran then: its users, ports and packages. Or it is
//! a *clone*, a copy of such an application for tests.

mod install;
mod mounts;
mod ownership;
mod packages;
mod resolve;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::accounts::User;
use crate::blocking;
use crate::compose::{Docker, Layout, Model, Project, needs_of};
use crate::confinement::Confinement;
use crate::health::{Condition, ConditionQuery};
use crate::isolation::SealedTree;
use crate::mode::Mode;
use crate::needs::Need;
use crate::places::Place;
use crate::processes::{kill_descendants, sample_descendants};
use crate::settings::Settings;
use crate::systemd::Units;

pub use install::own_service;

/// The three kinds of application that a guard can run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PayloadKind {
    /// A program with its arguments.
    Command(Vec<OsString>),
    Units(Units),
    Compose(Box<Project>),
}

/// An application, with all that the guard has found out about it on this machine. The fields with `serde(skip)` are
/// empty in a payload that was read from its file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Payload {
    pub kind: PayloadKind,
    /// The directories and files that are kept on the mount.
    pub places: Vec<Place>,
    /// The paths, as the application sees them, that the user has left unreplicated with `--local`.
    #[serde(rename = "accepted")]
    pub local_paths: Vec<PathBuf>,
    /// Whether the application was started by hand, added or cloned, with its observation if it has one.
    #[serde(skip)]
    pub mode: Mode,
    /// The user that it runs as, if that is known.
    #[serde(skip)]
    pub user: Option<User>,
    /// The paths to which its writes are limited.
    #[serde(skip)]
    pub confinement: Confinement,
    /// If `app add` has taken the application over, it owns its usual paths even while it runs elsewhere, and this local
    /// directory has their list. It is `None` in a `litefs-py dev` cluster, whose nodes share one machine and its paths.
    #[serde(default, rename = "installation")]
    pub takeover_directory: Option<PathBuf>,
    /// It is a clone, so the places appear only in its own mount namespace. The machine's usual paths are the original's.
    #[serde(default, rename = "is_isolated")]
    is_clone: bool,
    /// The read-only copy of the machine's files that is mounted while a cloned service or project runs.
    #[serde(default)]
    sealed_tree: Option<SealedTree>,
    /// The application's directory on the mount.
    #[serde(default)]
    data: PathBuf,
    /// The configuration of a Compose project, and what becomes of each of its volumes. It is `None` for other kinds.
    #[serde(skip)]
    pub compose_layout: Option<Box<(Model, Layout)>>,
}

impl Payload {
    /// A payload that is only this command, without places or confinement.
    pub fn from_command(command: Vec<OsString>) -> Self {
        Self {
            kind: PayloadKind::Command(command),
            places: Vec::new(),
            local_paths: Vec::new(),
            mode: Mode::ByHand,
            user: None,
            confinement: Confinement::Unwanted,
            takeover_directory: None,
            is_clone: false,
            sealed_tree: None,
            data: PathBuf::new(),
            compose_layout: None,
        }
    }

    /// Whether it is a command without places. Such a command is only some processes below the guard, with nothing to
    /// install or clean up.
    pub fn is_plain(&self) -> bool {
        matches!(self.kind, PayloadKind::Command(_)) && self.places.is_empty()
    }

    pub fn project(&self) -> Option<&Project> {
        if let PayloadKind::Compose(project) = &self.kind { Some(project) } else { None }
    }

    /// The Compose project with its [`Self::compose_layout`]. Returns `None` for other kinds, and for a payload that
    /// was read from its file.
    pub fn project_with_layout(&self) -> Option<(&Project, &(Model, Layout))> {
        self.project().zip(self.compose_layout.as_deref())
    }

    pub fn units(&self) -> Option<&Units> {
        if let PayloadKind::Units(units) = &self.kind { Some(units) } else { None }
    }

    pub fn docker(&self) -> Option<&Docker> {
        self.project().map(|project| &project.docker)
    }

    /// What each machine needs to have according to a project's Compose files, such as devices. It is empty for other
    /// kinds.
    pub fn needs_of_compose_files(&self, settings: &Settings) -> Vec<Need> {
        let Some((project, (model, layout))) = self.project_with_layout() else {
            return Vec::new();
        };
        needs_of(
            model,
            layout,
            &project.directories().collect::<Vec<_>>(),
            settings.floating_address.map(|floating| floating.ip),
        )
    }

    /// Kills the descendants of this process, and then calls [`Self::kill`]. Returns when no process of the application is
    /// left. This call blocks.
    pub fn kill_with_descendants(&self) {
        kill_descendants();
        self.kill();
    }

    /// Kills the units or containers, which do not run below the guard, and keeps them from starting again. Then it
    /// unmounts the data from the usual paths. This call blocks.
    pub fn kill(&self) {
        match &self.kind {
            PayloadKind::Command(_) => {}
            PayloadKind::Units(units) => units.kill(),
            PayloadKind::Compose(project) => project.kill(),
        }
        self.unbind();
        self.sealed_tree.iter().for_each(SealedTree::unmount);
    }

    /// The ids of the application's processes. For a command, these are the caller's descendants. This call blocks.
    pub fn processes(&self) -> Vec<u32> {
        match &self.kind {
            PayloadKind::Command(_) => sample_descendants(),
            PayloadKind::Units(units) => units.processes(),
            PayloadKind::Compose(project) => project.processes(),
        }
    }

    /// The TCP port at which clients reach the application from other machines, if one is known.
    pub fn port(&self, settings: &Settings) -> Option<u16> {
        // The guard's own port, which it forwards to the application.
        let forwarded = settings.listen_addresses.first();
        // With a floating IP address and no --listen, clients connect to the application's own port.
        let direct =
            if settings.floating_address.is_some() { settings.app_addresses.first() } else { None };
        let published_by_compose =
            self.compose_layout.as_deref().and_then(|(model, _)| model.likely_web_port());
        forwarded.or(direct).map(std::net::SocketAddr::port).or(published_by_compose)
    }

    /// How long the application may take to stop: `--stop-timeout`, or more if its units or its Compose files allow more.
    /// A service that is stopped during its start may hang, so it gets its units' time only if it `was_ready`.
    pub fn stop_timeout(&self, settings: &Settings, was_ready: bool) -> Duration {
        let allowed = match (self.project(), self.mode.observation()) {
            (Some(project), _) => project.stop_timeout,
            (None, Some(observed)) if was_ready => {
                Duration::from_secs(observed.deactivation_seconds)
            }
            (None, _) => Duration::ZERO,
        };
        settings.stop_timeout.max(allowed)
    }

    /// What systemd, Docker and the kernel say about the running application. A command always counts as up.
    pub async fn condition(&self, query: ConditionQuery) -> Condition {
        match &self.kind {
            PayloadKind::Command(_) => Condition::Up,
            PayloadKind::Compose(project) => {
                project.condition(self.mode.observation(), query).await
            }
            PayloadKind::Units(units) => {
                let units = units.clone();
                let mode = self.mode.clone();
                match blocking::run(move || units.condition(mode.observation(), query)).await {
                    Ok(condition) => condition,
                    Err(error) => Condition::Unknown(error.to_string()),
                }
            }
        }
    }
}
