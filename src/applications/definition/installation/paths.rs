//! Names the files that an [`Installation`], an application's local directory, has inside and beside that directory.

use super::{GUARD_UNIT_DIRECTORY, Installation};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use litefs_py_guard::app_version;
use litefs_py_guard::error::{GuardError, failed};

/// The extension of [`Installation::kept_containers_file`].
pub(in crate::definition) const KEPT_CONTAINERS_EXTENSION: &str = "containers";

/// The directory beside the installations with what is needed to undo an addition or an update.
pub(in crate::definition) const UNDO_DIRECTORY: &str = ".undo";

impl Installation {
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The directory of all installations.
    pub(in crate::definition) fn root(&self) -> &Path {
        self.directory.parent().unwrap_or(&self.directory)
    }

    /// The path for a local copy of the data from before the update with the number `release`. An update makes that
    /// copy on its machine if the cluster has no backup, and keeps it until the new release has proven to work.
    pub fn undo_copy(&self, release: u64) -> PathBuf {
        self.undo_directory().join(release.to_string())
    }

    /// The directory of [`Self::undo_copy`], which holds one copy at most.
    pub fn undo_directory(&self) -> PathBuf {
        self.directory.with_file_name(UNDO_DIRECTORY).join(&self.name)
    }

    /// A temporary directory for unpacking the files of a container.
    pub(in crate::definition) fn scratch_directory(&self) -> PathBuf {
        self.undo_directory().with_added_extension("scratch")
    }

    /// `app add` keeps copies of the containers that it replaces. This file lists them while the addition can be undone.
    pub(in crate::definition) fn kept_containers_file(&self) -> PathBuf {
        self.undo_directory().with_added_extension(KEPT_CONTAINERS_EXTENSION)
    }

    /// `app update` creates this file as a marker. It stays if the update fails and the earlier release remains in
    /// effect.
    pub fn attempt_file(&self) -> PathBuf {
        self.directory.join("update-attempt")
    }

    /// The file with this machine's `--app-version`. It is outside the installation, because `app add` writes it before
    /// there is one.
    pub fn version_file(&self) -> PathBuf {
        self.directory.with_file_name(".versions").join(&self.name)
    }

    /// Keeps the `--app-version` that root has typed on this machine.
    pub fn record_app_version(&self, version: &str) -> Result<(), GuardError> {
        let path = self.version_file();
        let write = || {
            create_private_parent(&path)?;
            app_version::write(&path, version)
        };
        write().map_err(failed("write", &path))
    }

    /// The directory with the copy of the Compose project that the guard runs.
    pub fn project_directory(&self) -> PathBuf {
        self.directory.join("project")
    }

    /// The resolved Compose file that the guard runs.
    pub(in crate::definition) fn compose_file(&self) -> PathBuf {
        self.project_directory().join(".litefs-py-compose.json")
    }

    /// The name of the guard's systemd service.
    pub fn guard_unit(&self) -> String {
        format!("litefs-py-app-{}.service", self.name)
    }

    pub(super) fn unit_file(&self) -> PathBuf {
        Path::new(GUARD_UNIT_DIRECTORY).join(self.guard_unit())
    }
}

/// Creates the missing directories above `path`, so that only their owner can enter them.
pub(in crate::definition) fn create_private_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    DirBuilder::new().recursive(true).mode(0o700).create(parent)
}
