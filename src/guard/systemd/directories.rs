//! Derives from the settings of its units where an application keeps its data (`systemd.exec(5)`).
//!
//! A failover takes along only the *places*, the directories that are kept on the replicated mount. The user's
//! [`Choices`] can name more of them (`--replicate`), or say that each machine has its own copy of a path (`--local`).
//! [`derive_places`] sorts the paths in the units' settings:
//!
//! | Setting | Result, unless the path is local or on the mount already |
//! |---|---|
//! | `StateDirectory` | A place |
//! | `WorkingDirectory` | A place if the service's user owns it, except for root, a home, and paths such as `/tmp` |
//! | `ReadWritePaths`, `BindPaths` | An error that asks for a choice, unless the path is replicated or like `/tmp` |
//!
//! [`own_writable`] lists paths from the same settings for the code that restricts where the service may write.
//! [`create_tmpfiles`] makes the subdirectories that a package expects in a place.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::properties::{Properties, first_path_of, split_unit_list};
use super::units::Units;
use crate::accounts::User;
use crate::error::GuardError;
use crate::places::{Choices, Place, is_machine_specific, normalize, refuse_undecided};
use crate::tool;

/// The properties that say where a service can write.
pub(super) const PROPERTIES: &str = "StateDirectory,ConfigurationDirectory,DynamicUser,User,WorkingDirectory,ReadWritePaths,BindPaths";

/// Returns two lists: the directories that hold a service's state, and the others that it may write. `is_its_own` says
/// whether a directory belongs to the service's user. Devices, temporary files, logs and caches are *machine-specific*,
/// and count neither as a working directory with state, nor for the second list.
fn state_and_other_writable(
    properties: &Properties,
    is_its_own: impl Fn(&Path) -> bool,
) -> [Vec<PathBuf>; 2] {
    let named = split_unit_list(properties.get("StateDirectory"));
    let mut state = properties.state_directories();
    // With a dynamic user, `/var/lib/NAME` is a link to the state in `/var/lib/private/NAME`, and counts as state too.
    let is_state = |path: &Path| {
        named.iter().any(|one| path.starts_with(Path::new("/var/lib").join(first_path_of(one))))
    };
    let working = properties.working_directory();
    let is_home = working.parent() == Some(Path::new("/home"));
    let is_data = !is_state(working) && !is_home && !is_machine_specific(working);
    if working.is_absolute() && is_data && is_its_own(working) {
        state.push(normalize(working));
    }
    let writable = [
        split_unit_list(properties.get("ReadWritePaths")),
        split_unit_list(properties.get("BindPaths")),
    ]
    .concat();
    let writable = writable.iter().map(|one| normalize(first_path_of(one)));
    [state, writable.filter(|path| !is_state(path) && !is_machine_specific(path)).collect()]
}

/// What a service can write even if all else is read-only, apart from its logs, caches and runtime files.
pub(super) fn own_writable(properties: &Properties) -> Vec<PathBuf> {
    let settings = split_unit_list(properties.get("ConfigurationDirectory"));
    let settings = settings.iter().map(|name| Path::new("/etc").join(first_path_of(name)));
    // The working directory is not writable merely because the user owns it, so no owner is tested.
    state_and_other_writable(properties, |_| false).into_iter().flatten().chain(settings).collect()
}

/// Creates what packages expect below a directory (`tmpfiles.d(5)`). At boot, their rules reach only the local disk.
pub fn create_tmpfiles(directory: &Path) {
    let mut command = tool::command("systemd-tmpfiles");
    if let Err(error) = tool::output(command.args(["--create", "--prefix"]).arg(directory)) {
        tracing::warn!("cannot apply the tmpfiles rules for {}: {error}", directory.display());
    }
}

/// The places that the units name. Fails if they may write somewhere else, about which the user has not decided.
pub fn derive_places(
    units: &Units,
    choices: &Choices,
    mount: &Path,
) -> Result<Vec<Place>, GuardError> {
    let mut state = Vec::new();
    let mut writable = Vec::new();
    for unit in units.all().filter(|unit| unit.is_service()) {
        // Read the unit's own settings, without the restrictions that litefs-py adds in a drop-in file.
        let properties =
            unit.show_unconfined(PROPERTIES).map_err(|error| unit.failure(error.to_string()))?;
        let uid = User::named(properties.get("User")).map_or(0, |user| user.uid);
        let is_its_own = |path: &Path| uid != 0 && path.metadata().is_ok_and(|it| it.uid() == uid);
        let [its_state, its_writable] = state_and_other_writable(&properties, is_its_own);
        state.extend(its_state);
        writable.extend(its_writable);
    }
    let is_neither_local_nor_on_mount =
        |path: &PathBuf| !choices.is_local(path) && !path.starts_with(mount);
    state.retain(is_neither_local_nor_on_mount);
    let is_covered = |path: &Path| state.iter().any(|it| path.starts_with(it));
    writable.retain(|path| {
        is_neither_local_nor_on_mount(path) && !is_covered(path) && !choices.is_replicated(path)
    });
    refuse_undecided(&units.main.0, writable.into_iter().collect())?;
    Ok(state.iter().map(|path| Place::from_host_path(path)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn derived(properties: &[(&str, &str)]) -> [Vec<PathBuf>; 2] {
        let properties =
            properties.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        state_and_other_writable(&Properties(properties.collect()), |path| {
            !path.starts_with("/usr")
        })
    }

    fn paths<const N: usize>(all: [&str; N]) -> Vec<PathBuf> {
        all.map(PathBuf::from).into()
    }

    #[test]
    fn a_dynamic_user_has_its_state_in_the_private_directory() {
        let properties = [
            ("DynamicUser", "yes"),
            ("StateDirectory", "kuma kuma/logs:link"),
            ("WorkingDirectory", "/var/lib/kuma"),
            ("ReadWritePaths", "/var/lib/kuma/data -/run/kuma"),
        ];
        let state = paths(["/var/lib/private/kuma", "/var/lib/private/kuma/logs"]);
        assert_eq!(derived(&properties), [state, Vec::new()]);
    }

    #[test]
    fn the_working_directory_is_state_only_if_it_belongs_to_the_service() {
        assert_eq!(derived(&[("WorkingDirectory", "!/srv/grafana")])[0], paths(["/srv/grafana"]));
        for other in ["/usr/share/grafana", "/home/ada", "~", "", "/tmp"] {
            assert_eq!(derived(&[("WorkingDirectory", other)])[0], paths([]), "{other}");
        }
    }

    #[test]
    fn other_writable_paths_are_listed() {
        let properties =
            [("ReadWritePaths", r#""/srv/my media" /a\"b"#), ("BindPaths", "/b:/c:rbind")];
        assert_eq!(derived(&properties)[1], paths(["/srv/my media", "/a\"b", "/b"]));
    }
}
