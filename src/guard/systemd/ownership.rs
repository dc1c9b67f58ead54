//! Gives a replicated directory to the user of the service that works in it. All functions here block the calling thread.

use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use super::Units;
use super::properties::Properties;
use crate::accounts::User;
use crate::owners;
use crate::places::HOST_DIRECTORY;

impl Units {
    /// The user that should own the files which the units see at `path`. Returns `None` if that is root, or
    /// if systemd sets the owner itself, as it does for a state directory.
    pub(crate) fn owner_of(&self, path: &Path) -> io::Result<Option<User>> {
        let services = self.all().filter(|unit| unit.is_service());
        let properties =
            services.map(|unit| unit.show("User,DynamicUser,StateDirectory,WorkingDirectory"));
        let properties = properties.collect::<io::Result<Vec<_>>>()?;
        if properties.iter().flat_map(Properties::state_directories).any(|state| state == path) {
            return Ok(None);
        }
        // The deciding service is the one whose working directory is at or below `path`, or else the main one.
        let works_there = |service: &&Properties| service.working_directory().starts_with(path);
        let Some(service) = properties.iter().find(works_there).or(properties.first()) else {
            return Ok(None);
        };
        if service.get("User").is_empty() || service.get("DynamicUser") == "yes" {
            return Ok(None);
        }
        User::named(service.get("User")).map(Some)
    }

    /// Changes the owner of `directory` on the replicated mount, which the units see at `path`, to their user.
    /// Distributions number their system users in the order of installation, so the user's id can differ from that on the
    /// previous machine. This is for an application without an observation, which would list the owners of its files.
    pub fn chown_to_service_user(&self, directory: &Path, path: &Path) -> io::Result<()> {
        let Some(User { uid, gid, .. }) = self.owner_of(path)? else { return Ok(()) };
        let metadata = directory.metadata()?;
        // A directory of root gets a new owner only while it is empty, because the files in it may be meant to be root's.
        if metadata.uid() == 0 {
            // The application's top directory still counts as empty if it has only `HOST_DIRECTORY`, in which the other
            // replicated directories are stored.
            let mut entries = directory.read_dir()?.flatten();
            let is_new = entries.all(|entry| entry.file_name() == HOST_DIRECTORY);
            return if is_new { chown(directory, Some(uid), Some(gid)) } else { Ok(()) };
        }
        owners::chown_tree(directory, uid, gid)
    }
}
