//! Takes from a thread, and from all that it starts, the right to change files outside some paths (`landlock(7)`). That
//! needs no privileges.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landlock::{
    ABI, AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    path_beneath_rules,
};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Writable;

/// A program may open its output again, as `/dev/stdout`.
const OUTPUTS: [&str; 2] = ["/proc/self/fd/1", "/proc/self/fd/2"];

/// `STATX_MNT_ID_UNIQUE` of `linux/stat.h`. Before Linux 6.8, a mount has only a number that is used again.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

const TARGETS_INTERVAL: Duration = Duration::from_millis(250);

/// The first version of Landlock refuses every move of a file to another directory, which would break applications.
/// Linux 5.19 has the second.
pub fn is_available() -> bool {
    let required = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    required.handle_access(AccessFs::from_write(ABI::V2)).and_then(Ruleset::create).is_ok()
}

/// Confines the calling thread and all that it starts for good. A path that this process cannot reach is skipped.
pub fn confine_thread(writable: &[PathBuf]) -> io::Result<()> {
    // With the capability, set-user-ID programs keep working.
    let is_privileged = capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN);
    // A pipe or a socket has no path, and Landlock takes no rule for it (`landlock_add_rule(2)`).
    let outputs = OUTPUTS.iter().filter_map(|link| Path::new(link).canonicalize().ok());
    // The third version adds truncation. The fifth would add the `ioctl` calls of devices, which change no file.
    let writes = AccessFs::from_write(ABI::V3);
    let rules = path_beneath_rules(writable.iter().cloned().chain(outputs), writes);
    let restrict = || -> Result<_, RulesetError> {
        let ruleset = Ruleset::default().handle_access(writes)?.create()?;
        ruleset.no_new_privs(!is_privileged).add_rules(rules)?.restrict_self()
    };
    restrict().map(drop).map_err(|why| io::Error::other(format!("it cannot be confined: {why}")))
}

/// What some paths lead to when a command starts. A rule belongs to a file and not to its path, so it does not hold for
/// a share that is mounted there later, or for a replacement (`is_access_to_paths_allowed` in `security/landlock/fs.c`).
#[derive(Default)]
pub struct RuleTargets(Vec<(PathBuf, Option<(u64, u64)>)>);

/// The numbers of the mount and of the inode. It triggers an automount, but asks no server.
fn target_of(path: &Path) -> Option<(u64, u64)> {
    let wanted = StatxFlags::INO | StatxFlags::MNT_ID | UNIQUE_MOUNT_ID;
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, wanted).ok()?;
    Some((found.stx_mnt_id, found.stx_ino))
}

impl RuleTargets {
    /// Takes the `--local` paths. One that is within another writable path needs no rule of its own. Blocks.
    pub fn of(writable: &Writable) -> Self {
        let needs_rule = |path: &&PathBuf| {
            let real = path.canonicalize().unwrap_or_else(|_| (*path).clone());
            !real.parent().is_some_and(|parent| writable.includes(parent))
        };
        let paths = writable.local.iter().filter(needs_rule);
        Self(paths.map(|path| (path.clone(), target_of(path))).collect())
    }

    /// Returns the first path that comes to lead to something else.
    pub async fn until_replaced(&self) -> PathBuf {
        while !self.0.is_empty() {
            sleep(TARGETS_INTERVAL).await;
            let mut targets = self.0.clone().into_iter();
            let find = move || {
                targets.find(|(path, then)| target_of(path).is_some_and(|now| Some(now) != *then))
            };
            if let Ok(Some((path, _))) = spawn_blocking(find).await {
                return path;
            }
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A program may remove and make such a directory itself, and must not be restarted for that.
    #[test]
    fn a_local_path_within_a_writable_one_is_not_watched() {
        let local = ["/srv/share", "/srv/share/a", "/var/cache/a"].map(PathBuf::from).into();
        let writable = Writable { local, common: vec!["/var/cache".into()], ..Writable::default() };
        let watched: Vec<_> = RuleTargets::of(&writable).0.into_iter().map(|it| it.0).collect();
        assert_eq!(watched, [Path::new("/srv/share")]);
    }
}
