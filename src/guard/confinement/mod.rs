//! Rule 167: a command or a service writes only where a failover loses nothing, or where the user has accepted the loss.
//!
//! [`Writable`] lists those paths. The watchdog [`launch`]es a command under [`landlock`], and a service gets a
//! [drop-in](super::systemd::sandbox). For both, the watchdog learns the [`refusals`] from the [`kernel`].
//! Containers are not confined: their own [layer](super::compose::layer) is watched instead.

mod kernel;
mod landlock;
pub mod launch;
mod mail;
mod policy;
mod refusals;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::accounts::User;
use super::places::is_of_the_system;

pub(crate) use self::landlock::{RuleTargets, confine_thread};
pub(crate) use kernel::IGNORED_ANCESTOR;
pub use mail::mailboxes_of;
pub use policy::Confinement;
pub(crate) use refusals::Refusals;

/// A refused write is reported for this long, so that an alert fires.
const REPORT_TIME: Duration = Duration::from_mins(20);

/// The paths at and below which an instance can write.
#[derive(Debug, Clone, Default)]
pub struct Writable {
    /// The application's directory, and the usual paths of its places.
    pub replicated: Vec<PathBuf>,
    /// The values of `--local`.
    pub local: Vec<PathBuf>,
    /// The rest of the mount, and the machine's directories for temporary files, logs, caches and outgoing mail.
    pub common: Vec<PathBuf>,
}

impl Writable {
    pub fn all(&self) -> impl Iterator<Item = &PathBuf> {
        self.replicated.iter().chain(&self.local).chain(&self.common)
    }

    /// It goes by the names alone, and asks no disk.
    pub fn includes(&self, path: &Path) -> bool {
        self.all().any(|writable| path.starts_with(writable))
    }

    /// Creates the local directories and the cache that this machine lacks, because the instance could not. A name with
    /// an extension is taken for that of a file. Blocks.
    pub fn create_missing(&self, user: Option<&User>) -> io::Result<()> {
        let has_home = |user: &&User| {
            user.home
                .as_ref()
                .is_some_and(|home| home.metadata().is_ok_and(|it| it.uid() == user.uid))
        };
        let create = |path: &Path| {
            fs::create_dir_all(path)?;
            user.map_or(Ok(()), |user| chown(path, Some(user.uid), Some(user.gid)))
        };
        let is_missing = |path: &&PathBuf| path.symlink_metadata().is_err();
        if let Some(cache) = user.filter(has_home).and_then(User::cache).iter().find(is_missing) {
            // Most programs need none, and the home may be read-only.
            let _ = create(cache);
        }
        self.local.iter().filter(is_missing).filter(|path| path.extension().is_none()).try_for_each(
            |path| {
                create(path).map_err(|error| {
                    io::Error::other(format!("--local {}: {error}", path.display()))
                })
            },
        )
    }
}

/// What to give to `--replicate` or `--local` for a file. Programs also create files beside theirs.
pub fn directory_to_choose(file: &Path) -> &Path {
    file.parent().filter(|parent| !is_of_the_system(parent)).unwrap_or(file)
}

/// The last refused write of one instance, as it is reported.
#[derive(Clone, Default)]
pub struct LastRefusal(watch::Sender<Option<(String, Instant)>>);

impl LastRefusal {
    pub fn set(&self, refusal: String) {
        if self.recent().as_ref() != Some(&refusal) {
            tracing::warn!("a write of the application has failed: {refusal}");
        }
        self.0.send_replace(Some((refusal, Instant::now())));
    }

    pub fn recent(&self) -> Option<String> {
        self.0
            .borrow()
            .clone()
            .filter(|(_, at)| at.elapsed() < REPORT_TIME)
            .map(|(refusal, _)| refusal)
    }

    /// Adds the refusal to the reason for a failure, which it may well have caused.
    pub fn explain(&self, why: String) -> String {
        match self.recent() {
            Some(refusal) => format!("{why}; {refusal}"),
            None => why,
        }
    }

    /// Calls `on_refusal` after each one.
    pub async fn follow(&self, mut on_refusal: impl FnMut()) -> std::convert::Infallible {
        let mut refusals = self.0.subscribe();
        loop {
            // The sender lives as long as `self`.
            let _ = refusals.changed().await;
            on_refusal();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_directory_of_the_system_is_proposed() {
        assert_eq!(directory_to_choose("/etc/a.conf".as_ref()), Path::new("/etc/a.conf"));
        assert_eq!(directory_to_choose("/etc/a/b.conf".as_ref()), Path::new("/etc/a"));
    }
}
