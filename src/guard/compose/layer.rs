//! Finds data in a container's writable layer. That is not replicated, and every new container begins without it, so a
//! failover would lose it.
//!
//! `litefs-py app add` asks the user about such data, and the *guard*, which supervises the project, keeps looking for
//! it while the project runs ([`Layer::left_behind`]). A changed file is data unless one of these holds:
//!
//! - The user has decided about its path, with `--replicate` or `--local`.
//! - Its path says that it is a log, a cache or temporary, and it is no database ([`ChangedFile::disposable_path`]).
//! - It was written while the container started, so that the next container would write it again. That does not hold
//!   for a database or a private key, which would be a different one each time.
//!
//! All functions here block the calling thread.

use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::Container;
use crate::confinement::directory_to_choose;
use crate::gaps::is_database;
use crate::places::{is_machine_specific, is_runtime_file};
use crate::survey::outermost;
use crate::tool;
use crate::tree::{join, walk};
use litefs_py_base::procfs::parse_mounts;

/// A container is taken to be starting for this long.
pub const STARTUP_DURATION: Duration = Duration::from_secs(8);

/// The writable layer of one container. It can still be read when the container has stopped.
pub struct Layer {
    container: Container,
    /// The upper directory of its overlay (`Documentation/filesystems/overlayfs.rst`). Other storage drivers have none.
    upper: Option<PathBuf>,
    /// The paths in the container at which something else is mounted, and which so are not in the layer.
    mount_points: Vec<PathBuf>,
}

/// A file that the container has added or changed.
pub struct ChangedFile {
    /// Its path in the container.
    pub path: PathBuf,
    /// Where this machine can read it, and its metadata. It is `None` if only `docker diff` lists the path, which may
    /// then also be an empty directory.
    on_host: Option<HostFile>,
}

/// A file of a container, as this machine sees it.
struct HostFile {
    path: PathBuf,
    metadata: Metadata,
}

/// Finds the upper directory of `/` in the text of `proc_pid_mountinfo(5)`. The fifth field of a line is the mount
/// point, and the last one has the options of the file system.
fn upper_directory(mounts: &str) -> Option<PathBuf> {
    let root = mounts.lines().find(|line| line.split(' ').nth(4) == Some("/"))?;
    let upper =
        root.rsplit(' ').next()?.split(',').find_map(|option| option.strip_prefix("upperdir="))?;
    Some(PathBuf::from(upper)).filter(|upper| upper.is_absolute())
}

/// The paths that the output of `docker diff` lists as added or changed, without the directories above those. Each line
/// has a letter (`D` for deleted) and a path.
fn leaves(diff: &str) -> Vec<PathBuf> {
    let all = || diff.lines().filter_map(|line| line.split_once(' '));
    let above: BTreeSet<_> = all().filter_map(|(_, path)| Path::new(path).parent()).collect();
    let present = all().filter(|(kind, _)| *kind != "D").map(|(_, path)| Path::new(path));
    present.filter(|path| !above.contains(path)).map(Path::to_owned).collect()
}

/// The directories that the user would give to `--replicate` or `--local` for these files. None is inside another one.
pub fn directories_of<'a>(files: impl Iterator<Item = &'a ChangedFile>) -> BTreeSet<PathBuf> {
    outermost(files.map(|file| directory_to_choose(&file.path).to_owned()).collect())
}

impl ChangedFile {
    /// The size of the file, or 0 if it cannot be read.
    pub fn bytes(&self) -> u64 {
        self.on_host.as_ref().map_or(0, |file| file.metadata.len())
    }

    fn is_database(&self) -> bool {
        self.on_host.as_ref().is_some_and(|file| is_database(&file.path))
    }

    /// The outermost path at or above this file whose name says that it is temporary, a log or a cache. Returns `None`
    /// if there is none, or if the file is a database.
    pub fn disposable_path(&self) -> Option<&Path> {
        // Besides such names, this covers fixed paths such as `/dev` and `/tmp`, and extensions such as `.pid`.
        let looks_disposable = |path: &&Path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
            is_machine_specific(path)
                || is_runtime_file(path)
                || name.contains("cache")
                || ["tmp", "temp", "log", "logs"].contains(&name.as_str())
        };
        let outermost = self.path.ancestors().filter(looks_disposable).last()?;
        if self.is_database() { None } else { Some(outermost) }
    }

    /// Whether the file is neither disposable nor below a `decided` path. The user then has to decide about it, unless
    /// it is written at each start.
    pub fn needs_decision(&self, decided: &[PathBuf]) -> bool {
        !decided.iter().any(|it| self.path.starts_with(it)) && self.disposable_path().is_none()
    }

    /// Whether it is a database, or looks like a secret because only its owner may read it. A new container would make
    /// another database or another key, and not the same again. Files such as `/etc/shadow` do not count.
    fn is_irreplaceable(&self) -> bool {
        let is_secret = |HostFile { metadata, .. }: &HostFile| {
            metadata.len() > 0 && metadata.mode() & 0o044 == 0
        };
        let is_directly_in_etc = self.path.parent() == Some(Path::new("/etc"));
        self.is_database() || (self.on_host.as_ref().is_some_and(is_secret) && !is_directly_in_etc)
    }

    /// When the file was written in a container that was `created` at this time. If its modification time is older, it
    /// is a file of the image with a new owner, or a copy that has kept its time, so its ctime is taken.
    fn written_at(&self, created: SystemTime) -> Option<SystemTime> {
        let metadata = &self.on_host.as_ref()?.metadata;
        let ctime = Duration::new(
            metadata.ctime().try_into().ok()?,
            metadata.ctime_nsec().try_into().ok()?,
        );
        match metadata.modified() {
            Ok(mtime) if mtime >= created => Some(mtime),
            _ => Some(SystemTime::UNIX_EPOCH + ctime),
        }
    }
}

impl Layer {
    /// Locates the layer of a container.
    pub fn for_container(container: &Container) -> Self {
        // A stopped container has no mount table. Docker's description of it then has to do.
        let table = format!("/proc/{}/mountinfo", container.state.pid);
        let table = fs::read_to_string(table).unwrap_or_default();
        let mounted = parse_mounts(table.as_bytes()).into_iter().map(|mount| mount.point);
        let declared = container.mounts.iter().map(|mount| mount.destination.clone());
        Self {
            container: container.clone(),
            upper: upper_directory(&table).or_else(|| container.upper_directory()),
            // All but `/`, which is the layer itself.
            mount_points: mounted.chain(declared).filter(|it| it.parent().is_some()).collect(),
        }
    }

    /// The regular files that the container has added or changed. Without an upper directory, it asks `docker diff`.
    pub fn files(&self) -> io::Result<Vec<ChangedFile>> {
        // Docker mounts its `docker-init` into a container without listing that mount.
        let is_in_layer = |path: &PathBuf| {
            !self.mount_points.iter().any(|mount_point| path.starts_with(mount_point))
                && !path.ends_with("sbin/docker-init")
        };
        let mut files = Vec::new();
        if let Some(upper) = &self.upper {
            for (relative, metadata) in walk(upper)? {
                let path = Path::new("/").join(&relative);
                if is_in_layer(&path) {
                    let on_host = HostFile { path: join(upper, &relative), metadata };
                    files.push(ChangedFile { path, on_host: Some(on_host) });
                }
            }
        } else {
            let root = PathBuf::from(format!("/proc/{}/root", self.container.state.pid));
            let diff = tool::docker(&["diff", &self.container.id])?;
            for path in leaves(&diff).into_iter().filter(is_in_layer) {
                let host_path = root.join(path.strip_prefix("/").unwrap_or(&path));
                let metadata = host_path.symlink_metadata().ok();
                let on_host = metadata.map(|metadata| HostFile { path: host_path, metadata });
                files.push(ChangedFile { path, on_host });
            }
        }
        files.retain(|file| file.on_host.as_ref().is_none_or(|it| it.metadata.is_file()));
        Ok(files)
    }

    /// Whether the container has written a file during its last start, and a new one would write it again. That start
    /// is taken to end [`STARTUP_DURATION`] after the container was started, or after it was `ready` if that is later.
    pub fn is_reproducible_from_last_start(
        &self,
        file: &ChangedFile,
        ready: Option<SystemTime>,
    ) -> bool {
        let Container { created, state, .. } = &self.container;
        // The window opens at the end of the previous run, which is `finished_at` while the container runs. A stopped
        // container no longer has that time, so `started_at` stands in for it.
        let has_stopped = state.finished_at.0 > state.started_at.0;
        let previous_run_end = if has_stopped { state.started_at.0 } else { state.finished_at.0 };
        let begin = created.0.max(previous_run_end);
        let end =
            state.started_at.0.max(ready.unwrap_or(SystemTime::UNIX_EPOCH)) + STARTUP_DURATION;
        !file.is_irreplaceable()
            && file.written_at(created.0).is_some_and(|time| (begin..=end).contains(&time))
    }

    /// Like [`Self::is_reproducible_from_last_start`], for the start right after the container's creation.
    pub fn is_reproducible_from_first_start(&self, file: &ChangedFile) -> bool {
        let created = self.container.created.0;
        !file.is_irreplaceable()
            && file.written_at(created).is_some_and(|time| time <= created + STARTUP_DURATION)
    }

    /// The directories with data that a failover would leave behind, apart from the `decided` paths. `ready` is the
    /// time at which the application became ready.
    pub fn left_behind(
        &self,
        decided: &[PathBuf],
        ready: SystemTime,
    ) -> io::Result<BTreeSet<PathBuf>> {
        let is_data = |file: &&ChangedFile| {
            file.needs_decision(decided)
                && !self.is_reproducible_from_last_start(file, Some(ready))
                && !self.is_reproducible_from_first_start(file)
        };
        Ok(directories_of(self.files()?.iter().filter(is_data)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_layer_is_the_upper_directory_of_the_root() {
        let mounts = "90 80 0:50 / /data rw - overlay overlay rw,upperdir=/other\n\
                      91 80 0:51 / / rw,relatime master:1 - overlay overlay rw,lowerdir=/a:/b,upperdir=/docker/diff,workdir=/w\n";
        assert_eq!(upper_directory(mounts), Some("/docker/diff".into()));
        assert_eq!(upper_directory("91 80 0:51 /sub / rw - btrfs /dev/sda rw,subvol=/sub\n"), None);
    }

    #[test]
    fn another_driver_has_its_files_in_the_diff() {
        let diff =
            "C /app\nA /app/my uploads\nA /app/my uploads/a\nC /etc\nD /etc/gone\nC /srv/rows";
        assert_eq!(leaves(diff), ["/app/my uploads/a", "/srv/rows"].map(PathBuf::from));
    }

    #[test]
    fn data_is_what_no_start_has_written_even_if_the_container_was_restarted_since() {
        let upper = tempfile::tempdir().unwrap();
        let at = |minute: u8| format!("2020-01-01T00:{minute:02}:00Z");
        let time = |minute| crate::compose::containers::Time::from(at(minute)).0;
        for (path, minute, mode) in [
            ("etc/app/first-start", 0, 0o644),
            ("keys/private", 0, 0o600),
            ("app/uploads/before/a", 5, 0o644),
            ("service/status", 10, 0o644),
            ("app/uploads/after", 20, 0o644),
            ("srv/state/orders", 20, 0o644),
            ("tmp/a", 20, 0o644),
            ("app/.cache/a", 20, 0o644),
            ("app/logs/a", 20, 0o644),
            ("app/a.pid", 20, 0o644),
            ("accepted/a", 20, 0o644),
            ("volume/hidden", 20, 0o644),
        ] {
            let path = upper.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "text").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            fs::File::open(path).unwrap().set_modified(time(minute)).unwrap();
        }
        let described = serde_json::json!({"Created": at(0), "State": {"FinishedAt": at(9), "StartedAt": at(10)}});
        let layer = Layer {
            container: serde_json::from_value(described).unwrap(),
            upper: Some(upper.path().to_owned()),
            mount_points: vec!["/volume".into()],
        };
        let found = layer.left_behind(&["/accepted".into()], time(10)).unwrap();
        assert_eq!(
            Vec::from_iter(found),
            ["/app/uploads", "/keys", "/srv/state"].map(PathBuf::from)
        );
    }
}
