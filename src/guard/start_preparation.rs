//! Prepares the machine for a start of the application: its environment, the removal of what an earlier guard has left,
//! and its directory on the replicated mount.

use std::ffi::OsString;
use std::io;

use super::app_version;
use super::incomplete_copy;
use super::isolation;
use super::paths::is_mounted;
use super::payload::Payload;
use super::processes::{MARKER_VARIABLE, kill_marked};
use super::programs;
use super::settings::Settings;

/// The value of [`MARKER_VARIABLE`], which identifies the processes of this application on this node.
fn marker(settings: &Settings) -> String {
    format!("{}/{}/{}:{}", settings.cluster, settings.node, settings.name, settings.mount.display())
}

/// The environment variables of the instance and of its health command. `epoch` is the number of the grant.
pub fn environment(settings: &Settings, epoch: u64) -> [(&'static str, OsString); 5] {
    [
        (MARKER_VARIABLE, marker(settings).into()),
        ("LITEFS_PY_APP", settings.name.clone().into()),
        ("LITEFS_PY_APP_DATA", settings.app_directory().into()),
        ("LITEFS_PY_APP_NODE", settings.node.clone().into()),
        ("LITEFS_PY_APP_EPOCH", epoch.to_string().into()),
    ]
}

/// Kills the units or containers that the last guard of an application has left, and unmounts their data.
/// This call blocks.
pub fn clean_up(application: &str) -> io::Result<()> {
    if let Some(payload) = Payload::load_installed(application)? {
        payload.kill();
    }
    Ok(())
}

/// Kills whatever an earlier guard on this machine has left running, which would otherwise write under the next grant.
/// This call blocks.
pub fn kill_leftovers(settings: &Settings) {
    kill_marked(&marker(settings));
    // In a `litefs-py dev` cluster, which shares its machine, the units or containers of this name are another cluster's.
    if !settings.shares_machine {
        // If the file that describes them cannot be read, they are still killed later, once this guard has written its own.
        let _ = clean_up(&settings.name);
    }
}

/// Prepares the application's directory on the mount for a start, mounts its parts where the application expects them,
/// and records there which version runs on it. This call blocks.
pub fn prepare_data_directory(settings: &Settings, payload: &Payload) -> io::Result<()> {
    // Otherwise the instance would begin with an empty directory on the local disk.
    if !is_mounted(&settings.mount) {
        return Err(io::Error::other("the node's mount is gone"));
    }
    if settings.mode.policy().has_copied_data {
        // `litefs-py app add` has copied the data here, and its copy is marked as incomplete until this first start.
        incomplete_copy::finish(&settings.app_directory())?;
    }
    payload.prepare(&settings.app_directory())?;
    // This does nothing unless the application is a clone for tests.
    isolation::prepare(settings)?;
    // These records keep a machine with an older version from taking over.
    app_version::record(settings).map_err(io::Error::other)?;
    programs::record(settings).map_err(io::Error::other)
}
