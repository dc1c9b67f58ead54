//! The directories of an application that move to the replicated mount, and the user's choices about them.
//!
//! An unchanged application expects its data at fixed paths, such as `/var/lib/gitea`. Each such directory, file or
//! Docker volume is a [`Place`]. Its content is kept in the application's directory on the mount, for example in
//! `/litefs/gitea/host/var/lib/gitea`. On the machine that runs the application, that copy is bind-mounted at
//! `/var/lib/gitea`, the place's *usual path*.
//!
//! The user decides with `--replicate` and `--local` which paths become places, and which stay on each machine. Those
//! are the [`Choices`]. Some paths need no choice ([`is_machine_specific`], [`is_runtime_file`]), and some cannot be
//! replicated ([`is_system_directory`]).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Component, Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::GuardError;
use super::gaps::is_database;

/// In the application's directory, the place of an absolute path is below this directory, as in `host/var/lib/gitea`.
pub const HOST_DIRECTORY: &str = "host";

/// In the application's directory, the anonymous volumes of containers are below this directory.
const ANONYMOUS_VOLUMES_DIRECTORY: &str = "anonymous";

/// What is below these belongs to one machine, so it needs no choice: devices, temporary files, logs and caches.
pub const DIRECTORIES_OF_THE_MACHINE: [&str; 9] =
    ["/dev", "/proc", "/sys", "/run", "/var/run", "/tmp", "/var/tmp", "/var/log", "/var/cache"];
const FILES_OF_THE_MACHINE: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// The extensions of runtime files, which are no data by themselves.
const RUNTIME_EXTENSIONS: [&str; 5] = ["log", "pid", "lock", "sock", "out"];

/// These directories, and their ancestors such as `/usr`, cannot be replicated as a whole. A subdirectory can.
const SYSTEM_DIRECTORIES: [&str; 9] =
    ["/dev", "/proc", "/sys", "/run", "/etc", "/usr/bin", "/usr/lib", "/var/lib", "/home"];

/// A directory or a file that the application expects at its usual path, and that is kept on the mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// Its name in messages to the user.
    pub label: String,
    /// Where it is on the mount, relative to the application's directory. It is empty if the place is that whole
    /// directory.
    #[serde(rename = "directory")]
    pub path_on_mount: PathBuf,
    /// Where this machine has it without litefs-py. It is `None` for a Docker volume that does not exist here.
    #[serde(rename = "original")]
    pub usual_path: Option<PathBuf>,
    /// It is a single file, and not a directory.
    #[serde(default)]
    pub is_file: bool,
    /// If `usual_path` is the directory of a Docker volume, the name of that volume.
    #[serde(default)]
    pub volume: Option<String>,
}

impl Place {
    /// A directory place without a usual path, which the caller may add.
    pub fn new(label: String, path_on_mount: PathBuf) -> Self {
        Self { label, path_on_mount, usual_path: None, is_file: false, volume: None }
    }

    /// Whether users know the place by a path or by a volume's name. That holds for all but anonymous volumes.
    pub fn has_path_or_volume_name(&self) -> bool {
        !self.path_on_mount.starts_with(ANONYMOUS_VOLUMES_DIRECTORY)
    }

    /// The place of an absolute path of the machine.
    pub fn from_host_path(path: &Path) -> Self {
        let directory = Path::new(HOST_DIRECTORY).join(path.strip_prefix("/").unwrap_or(path));
        Self {
            usual_path: Some(path.to_owned()),
            ..Self::new(path.display().to_string(), directory)
        }
    }

    /// Fails if this machine has files at the usual path, but the place is missing in the application's directory. The
    /// application would then start without its files.
    pub fn check_copied(&self, app_directory: &Path) -> Result<(), GuardError> {
        let has_local_files =
            self.usual_path.as_deref().is_some_and(|path| path.is_file() || has_files(path, &[]));
        // The application's directory itself may exist without a copy, so only files in it show that one was made.
        let is_whole_directory = self.path_on_mount == Path::new("");
        let is_copied = if is_whole_directory {
            has_files(app_directory, &[])
        } else {
            app_directory.join(&self.path_on_mount).exists()
        };
        if has_local_files && !is_copied {
            return Err(GuardError::Input(format!(
                "{} has files that are not on the mount; litefs-py app add copies them, or copy them to {} yourself",
                self.label,
                app_directory.join(&self.path_on_mount).display()
            )));
        }
        Ok(())
    }

    /// Creates the place in the application's directory if it is missing, with the owner and the mode that this
    /// machine has at the usual path. Fails if any component of the place's path on the mount is a symbolic link.
    pub fn create(&self, app_directory: &Path) -> io::Result<()> {
        let path = app_directory.join(&self.path_on_mount);
        // Nothing is created through a link, which may lead out of the mount.
        let is_behind_link = path.ancestors().any(Path::is_symlink);
        if !is_behind_link && !path.exists() {
            if self.is_file {
                if let Some(parent) = path.parent() {
                    fs::create_dir_all(parent)?;
                }
                fs::write(&path, "")?;
            } else {
                fs::create_dir_all(&path)?;
            }
            if let Some(original) = self.usual_path.as_ref().and_then(|path| path.metadata().ok()) {
                chown(&path, Some(original.uid()), Some(original.gid()))?;
                fs::set_permissions(&path, original.permissions())?;
            }
        }
        // The place will be bind-mounted for the application. Without this check, whoever can change the application's
        // files could replace the place by a link, and so give the application any directory of the machine.
        if is_behind_link || path.canonicalize()? != path {
            return Err(io::Error::other(format!("{} is behind a symbolic link", path.display())));
        }
        Ok(())
    }
}

/// Keeps the places that are not inside another one.
pub fn outermost(mut places: Vec<Place>) -> Vec<Place> {
    places.sort_by(|a, b| a.path_on_mount.cmp(&b.path_on_mount));
    places.dedup_by(|inner, outer| inner.path_on_mount.starts_with(&outer.path_on_mount));
    places
}

/// Whether there is a regular file below this directory, apart from the `ignored` paths. An entry or a directory that
/// cannot be read counts as a file, because it may hold data.
pub fn has_files(directory: &Path, ignored: &[PathBuf]) -> bool {
    let is_or_has_file = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => has_files(&entry.path(), ignored),
        Ok(kind) if !kind.is_file() => false,
        _ => !ignored.contains(&entry.path()),
    };
    match fs::read_dir(directory) {
        Ok(mut entries) => entries.any(|entry| entry.map_or(true, is_or_has_file)),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Whether the path is a directory of the system such as `/etc`, or is above one.
pub fn is_system_directory(path: &Path) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|system| Path::new(system).starts_with(path))
}

/// Whether the path is specific to one machine, as devices, temporary files, logs and caches are.
pub fn is_machine_specific(path: &Path) -> bool {
    DIRECTORIES_OF_THE_MACHINE.iter().chain(&FILES_OF_THE_MACHINE).any(|top| path.starts_with(top))
}

/// Whether the file's extension marks it as a log, a PID file, a lock or a socket.
pub fn is_runtime_file(path: &Path) -> bool {
    path.extension().is_some_and(|it| RUNTIME_EXTENSIONS.iter().any(|known| it == *known))
}

/// Makes a path absolute, and removes `.` and `..` as Compose does, without looking at the disk.
pub fn normalize(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    plain
}

/// A directory inside the containers of a service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ContainerPath {
    pub service: String,
    pub path: PathBuf,
}

/// The values of `--replicate` and `--local`. Each is an absolute path, or the name of a volume.
#[derive(Debug, Clone, Default)]
pub struct Choices {
    /// What is kept on the mount.
    pub replicate: Vec<PathBuf>,
    /// What stays on each machine, so that a failover does not take it along.
    pub local: Vec<PathBuf>,
    /// The value of `--data-at`: the path at which the application's whole directory is shown.
    pub data_at: Option<PathBuf>,
    /// The paths that are known to be single files, even on a machine that lacks them.
    pub files: BTreeSet<PathBuf>,
    /// The values of `--replicate` that are paths inside containers. Each becomes an anonymous volume. The Compose file
    /// that `litefs-py app add` stores for a project already declares those volumes.
    pub in_containers: BTreeSet<ContainerPath>,
}

impl Choices {
    /// Like [`Place::from_host_path`], and it also finds out whether the path is a single file.
    pub fn place_of(&self, path: &Path) -> Place {
        Place {
            is_file: self.files.contains(path) || path.is_file(),
            ..Place::from_host_path(path)
        }
    }

    /// Whether the path is at or below a value of `--local`.
    pub fn is_local(&self, path: &Path) -> bool {
        self.local.iter().any(|local| path.starts_with(local))
    }

    /// Whether the path is at or below a value of `--replicate`.
    pub fn is_replicated(&self, path: &Path) -> bool {
        self.replicate.iter().any(|replicated| path.starts_with(replicated))
    }

    /// Fails if one of the `replicated` paths, chosen or derived, cannot be kept on the replicated `mount`.
    pub fn check(&self, replicated: &[&Path], mount: &Path) -> Result<(), GuardError> {
        for path in replicated {
            let is_system_file = path.is_file() && path.parent() == Some(Path::new("/etc"));
            let why = if let Some(local) = self.local.iter().find(|one| one.starts_with(path)) {
                format!("it contains {}, which is --local; move that elsewhere", local.display())
            } else if path.starts_with(mount) || mount.starts_with(path) {
                format!("it overlaps with the mount, {}", mount.display())
            } else if is_system_directory(path) || is_system_file {
                "it belongs to the system; name the application's own directory".to_owned()
            } else if path
                .metadata()
                .is_ok_and(|metadata| !metadata.is_dir() && !metadata.is_file())
            {
                "it is neither a directory nor a file".to_owned()
            } else if is_database(path) {
                "it is a database, whose WAL would stay behind; name its directory".to_owned()
            } else {
                continue;
            };
            return Err(GuardError::Input(format!("cannot replicate {}: {why}", path.display())));
        }
        Ok(())
    }
}

/// Fails if there are any `paths`. The application can write them, but the user has given neither `--replicate` nor
/// `--local` for them. `writer` names the application in the error.
pub fn refuse_undecided(writer: &str, paths: BTreeSet<PathBuf>) -> Result<(), GuardError> {
    if paths.is_empty() {
        Ok(())
    } else {
        Err(GuardError::Undecided { writer: writer.to_owned(), paths })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_inside_another_is_part_of_it() {
        let places = ["/srv/a/b", "/srv/a.b", "/srv/a", "/srv/a"]
            .map(|one| Place::from_host_path(one.as_ref()));
        let labels: Vec<_> = outermost(places.into()).into_iter().map(|one| one.label).collect();
        assert_eq!(labels, ["/srv/a", "/srv/a.b"]);
    }

    #[test]
    fn files_that_were_not_copied_keep_the_application_from_starting() {
        let local = tempfile::tempdir().unwrap();
        let data = tempfile::tempdir().unwrap();
        let place = Place::from_host_path(local.path());
        fs::create_dir(local.path().join("empty")).unwrap();
        place.check_copied(data.path()).unwrap();
        fs::write(local.path().join("empty/file"), "").unwrap();
        assert!(place.check_copied(data.path()).is_err());
        place.create(data.path()).unwrap();
        place.check_copied(data.path()).unwrap();
    }

    #[test]
    fn a_place_behind_a_link_is_refused() {
        let data = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/", data.path().join("host")).unwrap();
        assert!(Place::from_host_path("/usr".as_ref()).create(data.path()).is_err());
    }

    #[test]
    fn nothing_is_created_through_a_link() {
        let data = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(outside.path(), data.path().join("host")).unwrap();
        assert!(Place::from_host_path("/srv".as_ref()).create(data.path()).is_err());
        assert!(!outside.path().join("srv").exists());
    }

    #[test]
    fn only_a_directory_of_the_application_can_be_replicated() {
        let choices = Choices { local: vec!["/srv/b/media".into()], ..Choices::default() };
        let check = |path: &str| choices.check(&[path.as_ref()], "/mnt/litefs".as_ref());
        check("/var/lib/nothing-of-this-name").unwrap();
        for path in ["/", "/var", "/etc", "/mnt", "/mnt/litefs/a", "/srv/b", "/etc/passwd"] {
            assert!(check(path).is_err(), "{path}");
        }
    }
}
