//! Rule 167: a command or a service writes only where a failover loses nothing, or where the user has accepted the loss.
//!
//! [`Writable`] lists those paths. The watchdog [`launch`]es a command under [`landlock`], and learns the paths of refused
//! writes from its [`attempts`]. A service gets a [drop-in](super::systemd::sandbox), and its journal has the paths.
//! Containers are not confined: their own [layer](super::compose::layer) is watched instead.

mod attempts;
mod landlock;
pub mod launch;
mod policy;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::accounts::User;
use super::places::is_of_the_system;

pub use policy::Confinement;

/// A refused write is reported for this long, so that an alert fires.
const REPORT_TIME: Duration = Duration::from_mins(20);

/// The paths at and below which an instance can write.
#[derive(Debug, Clone, Default)]
pub struct Writable {
    /// The application's directory, and the usual paths of its places.
    pub replicated: Vec<PathBuf>,
    /// The values of `--local`.
    pub local: Vec<PathBuf>,
    /// The rest of the mount, and the machine's directories for temporary files, logs and caches.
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

/// What a program was about to do to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// It fails anyway unless the file exists.
    Write,
    /// It writes or replaces the file, or creates it.
    Create,
    /// It fails anyway if the directory exists.
    MakeDirectory,
}

/// A write that the confinement has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedWrite {
    path: PathBuf,
    /// What would have to be writable.
    directory: PathBuf,
}

impl RefusedWrite {
    /// Returns `None` if the path is `writable`, or if the change would have failed anyway. Blocks.
    pub fn of<'a>(
        path: &Path,
        change: Change,
        mut writable: impl Iterator<Item = &'a PathBuf>,
    ) -> Option<Self> {
        let path = match (path.canonicalize(), change) {
            (Ok(_), Change::MakeDirectory) | (Err(_), Change::Write) => return None,
            (Ok(real), _) => real,
            (Err(_), _) => path.parent()?.canonicalize().ok()?.join(path.file_name()?),
        };
        if is_dispensable(&path)
            || writable.any(|top| top.canonicalize().is_ok_and(|top| path.starts_with(top)))
        {
            return None;
        }
        let is_directory = change == Change::MakeDirectory || path.is_dir();
        let directory = if is_directory { &path } else { directory_to_choose(&path) }.to_owned();
        Some(Self { path, directory })
    }
}

/// Python does without its compiled modules if it cannot store them (PEP 3147).
fn is_dispensable(path: &Path) -> bool {
    path.iter().any(|name| name == "__pycache__")
}

/// What to give to `--replicate` or `--local` for a file. Programs also create files beside theirs.
pub fn directory_to_choose(file: &Path) -> &Path {
    file.parent().filter(|parent| !is_of_the_system(parent)).unwrap_or(file)
}

impl std::fmt::Display for RefusedWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [path, directory] = [&self.path, &self.directory].map(|it| it.display());
        write!(f, "it may not write {path}; give --replicate or --local for {directory}")
    }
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
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_a_change_that_the_confinement_has_stopped_is_reported() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        for directory in ["data", "other/__pycache__"] {
            fs::create_dir_all(top.join(directory)).unwrap();
        }
        fs::write(top.join("other/old"), "").unwrap();
        symlink(top.join("other"), top.join("data/out")).unwrap();
        symlink(top.join("data"), top.join("other/in")).unwrap();
        for (path, change, wanted) in [
            ("data/new", Change::Create, None),
            ("other/in/new", Change::Create, None),
            ("other/new", Change::Create, Some("other")),
            ("other/old", Change::Write, Some("other")),
            ("data/out/new", Change::Create, Some("other")),
            ("data/../other/new", Change::Create, Some("other")),
            ("other/new", Change::MakeDirectory, Some("other/new")),
            ("other", Change::Write, Some("other")),
            ("other", Change::MakeDirectory, None),
            ("other/new", Change::Write, None),
            ("missing/new", Change::Create, None),
            ("other/__pycache__/a.pyc", Change::Create, None),
        ] {
            let refused = RefusedWrite::of(&top.join(path), change, [top.join("data")].iter());
            assert_eq!(
                refused.map(|it| it.directory),
                wanted.map(|it| top.join(it)),
                "{path} {change:?}"
            );
        }
    }

    #[test]
    fn no_directory_of_the_system_is_proposed() {
        assert_eq!(directory_to_choose("/etc/a.conf".as_ref()), Path::new("/etc/a.conf"));
        assert_eq!(directory_to_choose("/etc/a/b.conf".as_ref()), Path::new("/etc/a"));
    }
}
