//! Checks before each start with `--every-machine` that the application can share its directory with the instances on
//! other machines. All functions here block the calling thread.

use std::io;
use std::path::Path;

use super::error::GuardError;
use super::owners;
use super::payload::Payload;
use super::places::Place;
use super::settings::Settings;

/// The files that mark the directory of a server which has to be that directory's only user.
const SERVER_FILES: [(&str, &str); 5] = [
    ("PG_VERSION", "PostgreSQL"),
    ("ibdata1", "MySQL or MariaDB"),
    ("WiredTiger", "MongoDB"),
    ("dump.rdb", "Redis"),
    ("appendonlydir", "Redis"),
];

/// Debian's PostgreSQL has its files two levels below its directory, as in `17/main`.
const SERVER_DEPTH_MAX: usize = 2;

/// A directory with more entries is one of uploads, and reading all of it would delay each start.
const ENTRIES_MAX: usize = 32;

/// The server whose files are in this directory, or at most `depth` levels below it.
fn server_in(directory: &Path, depth: usize) -> Option<&'static str> {
    let known = SERVER_FILES.iter().find(|(file, _)| directory.join(file).exists());
    known.map(|(_, server)| *server).or_else(|| {
        let depth = depth.checked_sub(1)?;
        let entries = directory.read_dir().ok()?.flatten().take(ENTRIES_MAX);
        let mut below = entries.filter(|entry| entry.file_type().is_ok_and(|it| it.is_dir()));
        below.find_map(|entry| server_in(&entry.path(), depth))
    })
}

/// Fails if the application has the files of a database server, on the mount or at their usual path. A volume that only
/// services of `--once` use may have those.
pub fn check_servers(settings: &Settings, payload: &Payload) -> Result<(), GuardError> {
    let is_shared = |place: &&Place| {
        let Some((_, layout)) = payload.compose_layout.as_deref() else { return true };
        let mut users = layout
            .moved
            .iter()
            .filter(|it| it.place.path_on_mount.starts_with(&place.path_on_mount));
        users.any(|it| !settings.once.contains(&it.service))
    };
    let data = settings.app_directory();
    let mut directories = Vec::from_iter(payload.is_plain().then(|| data.clone()));
    for place in payload.places.iter().filter(is_shared) {
        directories.push(data.join(&place.path_on_mount));
        directories.extend(place.usual_path.clone());
    }
    for directory in directories {
        if let Some(server) = server_in(&directory, SERVER_DEPTH_MAX) {
            return Err(GuardError::Input(format!(
                "several machines would corrupt the files of {server} in {}; add that server as an application of its own, without --every-machine",
                directory.display()
            )));
        }
    }
    Ok(())
}

/// Fails if [`Payload::prepare`] would give the files to another number than the other machines have for their owner.
pub(super) fn check_owners(settings: &Settings, payload: &Payload) -> io::Result<()> {
    let data = settings.app_directory();
    if let Some(observed) = payload.observation_with_owners() {
        return owners::check_nothing_to_adopt(&data, observed);
    }
    for place in &payload.places {
        let user = match (payload.units(), &place.usual_path) {
            (Some(units), Some(path)) => units.owner_of(path)?,
            _ => payload.other_user().cloned(),
        };
        user.iter()
            .try_for_each(|user| owners::check_can_give(&data.join(&place.path_on_mount), user))?;
    }
    match payload.other_user() {
        Some(user) if payload.is_plain() => owners::check_can_give(&data, user),
        _ => Ok(()),
    }
}
