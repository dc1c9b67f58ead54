//! Starts a command so that it can change files only below some paths, with Landlock (`landlock(7)`). That needs no
//! privileges.
//!
//! The *guard*, the process that supervises an application, does not start the command itself. It spawns a *watchdog*
//! process, and passes it the [`Writable`] paths as a [`Launch`]. The watchdog calls [`Launch::start`].
//!
//! Landlock's rules cannot be changed afterwards, and each belongs to a file and not to its path. If somebody mounts a
//! share at a writable path, the command cannot write to it. So the guard watches the [`RuleTargets`], and restarts the
//! command when a path comes to lead to another file.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::Duration;

use landlock::{
    ABI, AccessFs, CompatLevel, Compatible, Ruleset, RulesetAttr, RulesetCreatedAttr, RulesetError,
    path_beneath_rules,
};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::thread::{CapabilitySet, capabilities};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::Writable;
use crate::accounts::User;

/// These are writable too, because a program may open its output again, as `/dev/stdout`.
const OUTPUTS: [&str; 2] = ["/proc/self/fd/1", "/proc/self/fd/2"];

/// `STATX_MNT_ID_UNIQUE` of `linux/stat.h`. Before Linux 6.8, `statx` gives only an id that later mounts can reuse.
const UNIQUE_MOUNT_ID: StatxFlags = StatxFlags::from_bits_retain(0x4000);

/// How often the targets of the rules are compared.
const TARGETS_INTERVAL: Duration = Duration::from_millis(250);

/// Whether the kernel has the second version of Landlock, which came with Linux 5.19. The first one refuses every move
/// of a file to another directory, which would break applications.
pub fn is_available() -> bool {
    let required = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    required.handle_access(AccessFs::from_write(ABI::V2)).and_then(Ruleset::create).is_ok()
}

/// Limits the writes of the calling thread, and of all that it starts, for good. A path that this process cannot reach
/// is skipped.
pub fn confine_thread(writable: &[PathBuf]) -> io::Result<()> {
    // Without `CAP_SYS_ADMIN`, Landlock requires `no_new_privs`. A privileged thread leaves that flag off, so that
    // set-user-ID programs keep working.
    let is_privileged = capabilities(None)?.effective.contains(CapabilitySet::SYS_ADMIN);
    // An output that is a pipe or a socket has no path, and is skipped. Landlock takes no rule for those
    // (`landlock_add_rule(2)`).
    let outputs = OUTPUTS.iter().filter_map(|link| Path::new(link).canonicalize().ok());
    // Version 3 of Landlock adds truncation. Version 5 would add the `ioctl` calls of devices, which change no file.
    let writes = AccessFs::from_write(ABI::V3);
    let rules = path_beneath_rules(writable.iter().cloned().chain(outputs), writes);
    let restrict = || -> Result<_, RulesetError> {
        let ruleset = Ruleset::default().handle_access(writes)?.create()?;
        ruleset.no_new_privs(!is_privileged).add_rules(rules)?.restrict_self()
    };
    restrict().map(drop).map_err(|why| io::Error::other(format!("it cannot be confined: {why}")))
}

/// The files that some writable paths lead to when a command starts. A rule belongs to a file and not to its path, so
/// it does not hold for a share that is mounted there later, or for a replacement (`is_access_to_paths_allowed` in
/// `security/landlock/fs.c`). A path that leads nowhere has `None`.
#[derive(Default)]
pub struct RuleTargets(Vec<(PathBuf, Option<Target>)>);

/// Identifies a file together with the mount through which it is reached.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Target {
    mount_id: u64,
    inode: u64,
}

/// The file that a path leads to, if there is one. It triggers an automount, but does not wait for a share's server.
fn target_of(path: &Path) -> Option<Target> {
    let wanted = StatxFlags::INO | StatxFlags::MNT_ID | UNIQUE_MOUNT_ID;
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, wanted).ok()?;
    Some(Target { mount_id: found.stx_mnt_id, inode: found.stx_ino })
}

impl RuleTargets {
    /// Notes the targets of the paths that the user has made writable with `--local`. One that is within another
    /// writable path needs no rule of its own, and is left out. This call blocks.
    pub fn from_writable(writable: &Writable) -> Self {
        let needs_rule = |path: &&PathBuf| {
            let real = path.canonicalize().unwrap_or_else(|_| (*path).clone());
            !real.parent().is_some_and(|parent| writable.includes(parent))
        };
        let paths = writable.local.iter().filter(needs_rule);
        Self(paths.map(|path| (path.clone(), target_of(path))).collect())
    }

    /// Waits until one of the paths leads to another file, and returns that path. A path that leads nowhere does not
    /// count. Without paths, it never returns.
    pub async fn until_replaced(&self) -> PathBuf {
        while !self.0.is_empty() {
            sleep(TARGETS_INTERVAL).await;
            let mut targets = self.0.clone().into_iter();
            let find_replaced = move || {
                targets.find(|(path, at_start)| {
                    target_of(path).is_some_and(|now| Some(now) != *at_start)
                })
            };
            if let Ok(Some((path, _))) = spawn_blocking(find_replaced).await {
                return path;
            }
        }
        std::future::pending().await
    }
}

/// How a guard tells its watchdog to start an instance.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Launch {
    // The user that the command runs as. With `None`, it is the watchdog's.
    #[arg(long)]
    pub user: Option<String>,
    /// Without any, the instance is not confined.
    #[arg(long)]
    pub writable: Vec<PathBuf>,
}

impl Launch {
    /// Starts the command as its user and under its confinement, and returns its process id. Landlock applies to one
    /// thread and its children, so this uses a thread that then stays idle.
    pub async fn start(&self, command: Command) -> io::Result<u32> {
        let (started, outcome) = oneshot::channel();
        let launch = self.clone();
        thread::Builder::new().spawn(move || {
            let _ = started.send(launch.spawn(command));
            // The command is killed when the thread that has started it ends (`PR_SET_PDEATHSIG(2const)`).
            loop {
                thread::park();
            }
        })?;
        outcome.await.map_err(io::Error::other)?
    }

    /// Confines the calling thread for good, and starts the command from it.
    fn spawn(&self, mut command: Command) -> io::Result<u32> {
        if let Some(name) = &self.user {
            // This runs nothing yet. It only sets the command up to switch to the user.
            User::named(name)?.run(&mut command);
        }
        if !self.writable.is_empty() {
            confine_thread(&self.writable)?;
        }
        Ok(command.spawn()?.id())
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
        let watched: Vec<_> =
            RuleTargets::from_writable(&writable).0.into_iter().map(|it| it.0).collect();
        assert_eq!(watched, [Path::new("/srv/share")]);
    }
}
