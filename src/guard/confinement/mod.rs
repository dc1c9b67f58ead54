//! Limits where a command or a service can write, so that it cannot keep data that a failover would lose.
//!
//! An application may write to the replicated mount, to the paths that the user has left unreplicated with `--local`,
//! and to the machine's directories for temporary files, logs, caches and outgoing mail. The *guard*, the process that
//! supervises the application, derives that list as a [`Confinement`]. A command is then started under [`landlock`],
//! and a service gets a systemd [drop-in](super::systemd::sandbox).
//!
//! A refused write would only show as an obscure error of the application. So the [`kernel`] module collects the writes
//! that fail, [`refusals`] picks those that the confinement has caused, and [`LastRefusal`] keeps the last such path
//! for the reports to the user.
//!
//! Containers are not confined: their writable [layer](super::compose::layer) is watched instead.

mod kernel;
mod landlock;
mod mail;
mod refusals;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::accounts::User;
use super::places::{DIRECTORIES_OF_THE_MACHINE, Place, is_system_directory};
use super::settings::{Settings, Workload};

pub use self::landlock::Launch;
pub(crate) use self::landlock::{RuleTargets, confine_thread};
pub(crate) use kernel::UNREPORTED_PROCESS_NAME;
pub use mail::mailboxes_of;
pub(crate) use refusals::Refusals;

/// A refused write is reported for this long, so that an alert fires.
const REPORT_TIME: Duration = Duration::from_mins(20);

/// The paths at and below which an application can write.
#[derive(Debug, Clone, Default)]
pub struct Writable {
    /// The application's directory on the mount, and the paths at which its replicated directories are bind-mounted.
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

    /// Whether the path is at or below a writable one. It goes by the names alone, and asks no disk.
    pub fn includes(&self, path: &Path) -> bool {
        self.all().any(|writable| path.starts_with(writable))
    }

    /// Creates the user's cache directory and the `--local` directories that this machine lacks, because the confined
    /// application could not. `user` is the one that it runs as, and gets the directories. This call blocks.
    pub fn create_missing(&self, user: Option<&User>) -> io::Result<()> {
        let owns_home = |user: &User| {
            user.home.as_ref().is_some_and(|home| {
                home.metadata().is_ok_and(|metadata| metadata.uid() == user.uid)
            })
        };
        let create = |path: &Path| {
            fs::create_dir_all(path)?;
            user.map_or(Ok(()), |user| chown(path, Some(user.uid), Some(user.gid)))
        };
        let is_missing = |path: &Path| path.symlink_metadata().is_err();
        if let Some(user) = user
            && owns_home(user)
            && let Some(cache) = user.cache()
            && is_missing(&cache)
        {
            // A failure is ignored, because most programs need no cache, and the home may be read-only.
            let _ = create(&cache);
        }
        for path in &self.local {
            // A name with an extension is taken for that of a file.
            if is_missing(path) && path.extension().is_none() {
                create(path).map_err(|error| {
                    io::Error::other(format!("--local {}: {error}", path.display()))
                })?;
            }
        }
        Ok(())
    }
}

/// The path that the user should give to `--replicate` or `--local` for a file. That is its directory, because programs
/// also create files beside theirs, unless that directory belongs to the system.
pub fn directory_to_choose(file: &Path) -> &Path {
    file.parent().filter(|parent| !is_system_directory(parent)).unwrap_or(file)
}

/// The message about the last refused write of one run of the application, with its time. All clones share one value.
#[derive(Clone, Default)]
pub struct LastRefusal(watch::Sender<Option<(String, Instant)>>);

impl LastRefusal {
    /// Stores a refusal, and logs it unless it repeats the recent one.
    pub fn set(&self, refusal: String) {
        if self.recent().as_ref() != Some(&refusal) {
            tracing::warn!("a write of the application has failed: {refusal}");
        }
        self.0.send_replace(Some((refusal, Instant::now())));
    }

    /// The last refusal, unless that is older than [`REPORT_TIME`].
    pub fn recent(&self) -> Option<String> {
        self.0
            .borrow()
            .clone()
            .filter(|(_, at)| at.elapsed() < REPORT_TIME)
            .map(|(refusal, _)| refusal)
    }

    /// Appends the recent refusal to `why`, the reason for a failure of the application, which it may well have caused.
    pub fn explain(&self, why: String) -> String {
        match self.recent() {
            Some(refusal) => format!("{why}; {refusal}"),
            None => why,
        }
    }

    /// Calls `on_refusal` after each refusal, for ever.
    pub async fn on_each(&self, mut on_refusal: impl FnMut()) -> std::convert::Infallible {
        let mut refusals = self.0.subscribe();
        loop {
            // The sender lives as long as `self`.
            let _ = refusals.changed().await;
            on_refusal();
        }
    }
}

/// Whether an application is confined, and to which paths.
#[derive(Debug, Clone, Default)]
pub enum Confinement {
    /// The user has given `--local /`. A Compose project gets this value too, without a call of the functions below.
    #[default]
    Unwanted,
    /// It is a command, and the kernel cannot confine it.
    Unavailable,
    /// It can write only to these paths.
    To(Writable),
}

impl Confinement {
    /// The confinement of systemd units, on which that of a command builds too. `places` are the application's replicated
    /// directories, and `user` is the one that the main service runs as. This call blocks.
    pub fn for_units(settings: &Settings, places: &[Place], user: Option<&User>) -> Self {
        if settings.path_choices.is_local(Path::new("/")) {
            return Self::Unwanted;
        }
        // Each place is bind-mounted at its usual path, such as `/var/lib/gitea`, and the application writes there.
        let bind_targets = places.iter().filter_map(|place| place.usual_path.clone());
        let temporary_files_and_logs = DIRECTORIES_OF_THE_MACHINE.iter().map(PathBuf::from);
        let service_name = match &settings.workload {
            Workload::Units { units, .. } => units.main.stem(),
            // A command has no service name.
            _ => "",
        };
        // When `litefs-py app add` took a service over, it may have found directories that the service could write, but
        // that were empty. Those stay writable, and the guard watches them and warns if data appears there.
        let watched_directories =
            settings.mode.adopted().into_iter().flat_map(|observed| observed.watched.clone());
        Self::To(Writable {
            replicated: bind_targets.chain([settings.app_directory()]).collect(),
            local: settings.path_choices.local.clone(),
            common: temporary_files_and_logs
                .chain([settings.mount.clone()])
                .chain(user.and_then(User::cache))
                .chain(mail::directories_for(service_name))
                .chain(watched_directories)
                .collect(),
        })
    }

    /// The confinement of a command. A command inherits the guard's environment, so it can also write to the temporary
    /// and cache directories that are named there. This call blocks.
    pub fn for_command(settings: &Settings, places: &[Place], user: Option<&User>) -> Self {
        match Self::for_units(settings, places, user) {
            Self::To(_) if !landlock::is_available() => Self::Unavailable,
            Self::To(mut writable) => {
                let named = ["TMPDIR", "XDG_CACHE_HOME"].into_iter().filter_map(std::env::var_os);
                writable.common.extend(named.map(PathBuf::from).filter(|path| path.is_absolute()));
                Self::To(writable)
            }
            other => other,
        }
    }

    /// The writable paths. Returns `None` if the application is not confined.
    pub fn writable(&self) -> Option<&Writable> {
        if let Self::To(writable) = self { Some(writable) } else { None }
    }

    /// A note for the user if the application is confined, but this machine cannot run the BPF program that finds out
    /// which writes are refused.
    pub fn note_if_refusals_unreported(&self) -> Option<String> {
        self.writable()?;
        let why = kernel::check().err()?;
        Some(Self::unreported_refusals_note(&why))
    }

    /// The note that litefs-py cannot name the paths of refused writes, for the reason `why`. "Its" is the application's.
    pub(crate) fn unreported_refusals_note(why: &std::io::Error) -> String {
        format!("only its own errors will name a write that is refused, because {why}")
    }

    /// A warning for the user if the application can write anywhere, although nobody has asked for that.
    pub fn warning_if_unconfined(&self) -> Option<String> {
        matches!(self, Self::Unavailable).then(|| {
            "nothing keeps it from writing outside its directory, because this kernel lacks Landlock; \
             use Linux 5.19 or later with Landlock, or accept that with --local /"
                .to_owned()
        })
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
