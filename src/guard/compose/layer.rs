//! Finds data that grows in a container's own layer, which every new container begins without.
//!
//! What a container writes as it starts, the next one writes again. So only what is added later counts. The layer is the
//! upper directory of the container's overlay (`Documentation/filesystems/overlayfs.rst`), which other storage drivers lack.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{Project, containers};
use crate::confinement::directory_to_choose;
use crate::places::{belongs_to_the_machine, is_of_a_run};

/// A container is taken to be starting for this long after it was first seen.
const START_TIME: Duration = Duration::from_secs(8);

/// The pause between two looks is at least this many times as long as a look, so a large layer costs little.
const PAUSE_FACTOR: u32 = 200;

/// The size of each file, by its path in the container.
type Sizes = BTreeMap<PathBuf, u64>;

struct Layer {
    seen: Instant,
    /// What it had after its start.
    initial: Option<Sizes>,
}

/// The layers of one instance.
#[derive(Default)]
pub struct Layers {
    /// By the ids of the containers.
    known: BTreeMap<String, Layer>,
    gaps: Vec<String>,
    next_look: Option<Instant>,
}

/// Finds the upper directory of `/` in the text of `proc_pid_mountinfo(5)`.
fn upper_directory(mounts: &str) -> Option<PathBuf> {
    let root = mounts.lines().find(|line| line.split(' ').nth(4) == Some("/"))?;
    let upper =
        root.rsplit(' ').next()?.split(',').find_map(|option| option.strip_prefix("upperdir="))?;
    Some(PathBuf::from(upper)).filter(|upper| upper.is_absolute())
}

/// Whether its name says that it is a temporary file, a log or a cache.
fn is_disposable(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    belongs_to_the_machine(path)
        || is_of_a_run(path)
        || name.contains("cache")
        || ["tmp", "temp", "log", "logs"].contains(&name.as_str())
}

/// Adds the files below `directory`, which is a path in the container. Blocks.
fn measure(upper: &Path, directory: &Path, accepted: &[PathBuf], sizes: &mut Sizes) {
    let entries = fs::read_dir(upper.join(directory.strip_prefix("/").unwrap_or(directory)));
    for entry in entries.into_iter().flatten().flatten() {
        let path = directory.join(entry.file_name());
        if is_disposable(&path) || accepted.contains(&path) {
            continue;
        }
        match entry.metadata() {
            Ok(found) if found.is_dir() => measure(upper, &path, accepted, sizes),
            Ok(found) if found.is_file() => _ = sizes.insert(path, found.len()),
            _ => {}
        }
    }
}

/// The outermost directories with files that are new or larger.
fn grown<'a>(initial: &Sizes, now: &'a Sizes) -> Vec<&'a Path> {
    let larger =
        now.iter().filter(|(path, bytes)| **bytes > initial.get(*path).copied().unwrap_or(0));
    let directories: BTreeSet<_> = larger.map(|(path, _)| directory_to_choose(path)).collect();
    let mut directories = Vec::from_iter(directories);
    directories.dedup_by(|inner, outer| inner.starts_with(outer));
    directories
}

impl Layers {
    /// Describes what a failover would lose. While Docker does not answer, the last findings stay.
    pub async fn gaps(&mut self, project: &Project, accepted: &[PathBuf]) -> Vec<String> {
        if self.next_look.is_none_or(|at| at <= Instant::now())
            && accepted.iter().all(|path| path != Path::new("/"))
            && let Ok(all) = containers::list(&project.docker, "project", &project.name).await
        {
            let began = Instant::now();
            self.known.retain(|id, _| all.iter().any(|container| container.id == *id));
            self.gaps.clear();
            for container in all.iter().filter(|it| it.is_running() && !it.is_one_off()) {
                let layer = self
                    .known
                    .entry(container.id.clone())
                    .or_insert(Layer { seen: began, initial: None });
                if layer.seen.elapsed() < START_TIME {
                    continue;
                }
                let (pid, accepted) = (container.state.pid, accepted.to_vec());
                let look = move || {
                    let upper = upper_directory(
                        &fs::read_to_string(format!("/proc/{pid}/mountinfo")).ok()?,
                    )?;
                    let mut sizes = Sizes::new();
                    measure(&upper, Path::new("/"), &accepted, &mut sizes);
                    Some(sizes)
                };
                let Ok(Some(now)) = spawn_blocking(look).await else { continue };
                let initial = layer.initial.get_or_insert_with(|| now.clone());
                self.gaps.extend(grown(initial, &now).into_iter().map(|directory| {
                    let (name, directory) = (container.name(), directory.display());
                    format!("data grows in {directory} of the container {name}, which a failover loses; give that a volume, or accept it with --local")
                }));
            }
            self.next_look = Some(Instant::now() + began.elapsed() * PAUSE_FACTOR);
        }
        self.gaps.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layer_is_the_upper_directory_of_the_root() {
        let mounts = "90 80 0:50 / /data rw - overlay overlay rw,upperdir=/other\n\
                      91 80 0:51 / / rw,relatime master:1 - overlay overlay rw,lowerdir=/a:/b,upperdir=/docker/diff,workdir=/w\n";
        assert_eq!(upper_directory(mounts), Some("/docker/diff".into()));
        assert_eq!(upper_directory("91 80 0:51 /sub / rw - btrfs /dev/sda rw,subvol=/sub\n"), None);
    }

    #[test]
    fn only_data_that_is_added_after_the_start_counts() {
        let upper = tempfile::tempdir().unwrap();
        let look = |files: &[(&str, &str)]| {
            for (path, content) in files {
                let path = upper.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, content).unwrap();
            }
            let mut sizes = Sizes::new();
            measure(upper.path(), "/".as_ref(), &["/app/accepted".into()], &mut sizes);
            sizes
        };
        let initial = look(&[("etc/app/settings", "first"), ("srv/state/orders", "1")]);
        let disposable =
            ["tmp/a", "var/log/a", "app/.cache/a", "app/logs/a", "app/a.pid", "app/accepted/a"];
        look(&disposable.map(|path| (path, "new")));
        assert!(grown(&initial, &look(&[("etc/app/settings", "again")])).is_empty());
        let now = look(&[
            ("app/uploads/a", "new"),
            ("app/uploads/b/c", "new"),
            ("srv/state/orders", "12"),
        ]);
        assert_eq!(grown(&initial, &now), ["/app/uploads", "/srv/state"].map(Path::new));
    }
}
