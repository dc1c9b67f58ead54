//! Completes, installs and removes a project's *override*: the Compose file that the guard adds to the user's.
//!
//! The *guard* is the process that lets the project run on only one machine at a time. The override begins with the
//! volumes that have moved to the replicated mount ([`Layout::override_file`]). This file adds to each service:
//!
//! - a bind mount of the *permit*, a file that exists only while this machine may run the project, and without which
//!   Docker refuses to start the container;
//! - the project's control group, by which the guard can kill it without Docker;
//! - for a test clone, read-only replacements for its other bind mounts.
//!
//! The override is stored in [`OVERRIDES`], and linked beside the user's Compose file, so that the user's own
//! `docker compose up` loads it too.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use super::config::{Config, Resource, Text, Volume};
use super::containers::GUARDED_LABEL;
use super::layout::Layout;
use super::model::{Model, OVERRIDES, override_link};
use super::project::{ACTIVE_ONLY_PERMIT_FILE, PERMIT_FILE, Project};
use crate::isolation::SealedTree;
use crate::settings::Settings;
use crate::tool::docker;

/// Where the containers mount their permit.
const PERMIT_TARGET: &str = "/.litefs-py-permit";

impl Project {
    /// Adds the permit, the control group and the guard's label to each service in the override. The restart policies
    /// stay, so Docker restarts a container that crashes, as long as the permit exists.
    pub(super) fn add_permit_and_cgroup(&mut self, model: &Model, settings: &Settings) {
        for name in model.config.services.keys() {
            let file = if self.active_only_services.contains(name) {
                ACTIVE_ONLY_PERMIT_FILE
            } else {
                PERMIT_FILE
            };
            let permit =
                Volume::strict_bind(&self.guard_directory.join(file), Text::new(PERMIT_TARGET));
            let service = self.override_file.services.entry(name.clone()).or_default();
            service.cgroup_parent = Some(self.cgroup.parent.clone());
            service.labels = [(GUARDED_LABEL.to_owned(), Text::new(&settings.name))].into();
            service.volumes.push(Volume { read_only: true, ..permit });
            // Keep the host name that the service's container had when `app add` looked at it.
            service.hostname =
                settings.mode.observation().and_then(|it| it.hostnames.get(name).cloned());
        }
    }

    /// Isolates a test clone, which is a second instance of an application for trying things out. `sealed_tree` is a
    /// read-only view of the machine's files in which no Unix socket can be connected. The override takes the clone's
    /// bind mounts, secrets and configs from there, so that it cannot reach what the real application uses.
    pub(super) fn isolate_clone(
        &mut self,
        model: &Model,
        layout: &Layout,
        sealed_tree: &SealedTree,
    ) {
        // Returns the sealed replacement of a path. It returns `None` within the clone's own project directory, whose paths
        // stay as they are. `sealed_path_of` resolves symbolic links, so both paths are compared after it.
        let project_directory = sealed_tree.sealed_path_of(model.directory());
        let sealed_path = |path: PathBuf| {
            let sealed = sealed_tree.sealed_path_of(&path);
            if sealed.starts_with(&project_directory) { None } else { Some(sealed) }
        };
        for (name, entry) in model.config.mounts() {
            // A volume that has moved to the replicated mount is in the override already.
            let is_moved =
                layout.moved.iter().any(|moved| moved.service == *name && moved.entry == *entry);
            if !is_moved && let Some(source) = entry.bind_source().and_then(sealed_path) {
                let bind = Volume::strict_bind(&source, entry.target.clone());
                let service = self.override_file.services.entry(name.clone()).or_default();
                service.volumes.push(Volume { read_only: true, ..bind });
            }
        }
        let Config { secrets, configs, .. } = &mut self.override_file;
        for (declared, overrides) in
            [(&model.config.secrets, secrets), (&model.config.configs, configs)]
        {
            for (key, resource) in declared {
                if let Some(file) = &resource.file
                    && let Some(sealed) = sealed_path(file.path())
                {
                    let file = Some(Text::from_path(&sealed));
                    overrides.insert(key.clone(), Resource { file, ..Resource::default() });
                }
            }
        }
    }

    pub(super) fn override_path(&self) -> PathBuf {
        Path::new(OVERRIDES).join(format!("{}.yaml", self.name))
    }

    /// Creates the control group, and writes and links the override. This call blocks.
    pub fn install(&self) -> io::Result<()> {
        self.cgroup.create()?;
        DirBuilder::new().recursive(true).mode(0o755).create(OVERRIDES)?;
        // Users of the group `docker` read it too. It has only paths.
        fs::write(self.override_path(), serde_json::to_vec_pretty(&self.override_file)?)?;
        fs::set_permissions(self.override_path(), fs::Permissions::from_mode(0o644))?;
        self.link_override();
        Ok(())
    }

    /// Links the override into the project's directories, so that the user's own `docker compose` commands load it.
    /// This call blocks.
    pub fn link_override(&self) {
        let links = self.main_files().filter_map(|file| override_link(file));
        for link in links.filter(|link| fs::read_link(link).ok() != Some(self.override_path())) {
            // Without the link, `docker compose up` starts unguarded containers, which the guard then stops.
            let _ = fs::remove_file(&link);
            let _ = symlink(self.override_path(), &link);
        }
    }

    /// Removes the override, and the containers and volumes that the guards have made for the project `name`. The
    /// volumes on the mount keep their files. This call blocks.
    pub fn uninstall(name: &str, user_file: &Path) -> io::Result<()> {
        // The link and the override may be missing.
        let _ = override_link(user_file).map(fs::remove_file);
        let _ = fs::remove_file(Path::new(OVERRIDES).join(format!("{name}.yaml")));
        let project = format!("--filter=label=com.docker.compose.project={name}");
        let guarded = format!("--filter=label={GUARDED_LABEL}");
        let containers = match docker(&["ps", "--all", "--quiet", &project, &guarded]) {
            // Docker is not installed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed?,
        };
        for container in containers.lines() {
            docker(&["rm", "--force", container])?;
        }
        for volume in docker(&["volume", "ls", "--quiet", &project])?.lines() {
            if volume.starts_with(&format!("{name}_litefs-py-")) {
                docker(&["volume", "rm", volume])?;
            }
        }
        Ok(())
    }

    /// Removes the networks and the volumes of a project that has no containers any more. This call blocks.
    pub fn remove_resources(name: &str) -> io::Result<()> {
        let project = format!("--filter=label=com.docker.compose.project={name}");
        for kind in ["network", "volume"] {
            let listed = match docker(&[kind, "ls", "--quiet", &project]) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                listed => listed?,
            };
            listed.lines().try_for_each(|one| docker(&[kind, "rm", one]).map(drop))?;
        }
        Ok(())
    }
}
