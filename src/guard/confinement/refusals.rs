//! Finds the writes that an application's *confinement* has refused, so that the user learns which path to allow.
//!
//! The confinement lets a command or a service write only to some paths, because all else would be lost in a failover.
//! A BPF program reports each write that has failed with a matching error ([`FailedWrites`]). Many of those would have
//! failed anyway, for example for lack of permission. [`Refusals`] drops those, and passes on the rest, each as a
//! [`RefusedWrite`]. That decision looks at files, which can block, so it has a thread of its own. It runs in the
//! *watchdog*, the process that has started the application.

use std::collections::HashSet;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{StatVfsMountFlags, statvfs};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::directory_to_choose;
use super::kernel::{Callers, Change, FailedWrite, FailedWrites};
use crate::systemd::Units;

/// A write that repeats is classified only once. The set of known writes is cleared after this time, or when it has
/// more than `REMEMBERED_MAX` entries.
const MEMORY_TIME: Duration = Duration::from_mins(1);
const REMEMBERED_MAX: usize = 4096;

/// After the application has ended, its last failed writes get this long to be classified.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// A write that the confinement has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedWrite {
    /// The real path that the application has tried to change.
    path: PathBuf,
    /// The path that the user would have to make writable.
    directory: PathBuf,
}

/// Whether the permissions or a read-only disk keep a user from changing a file or a directory. In doubt, it returns
/// false.
fn is_unwritable_for(path: &Path, uid: u32) -> bool {
    let is_read_only =
        statvfs(path).is_ok_and(|disk| disk.f_flag.contains(StatVfsMountFlags::RDONLY));
    // 0o022 are the write bits of the group and of others. The bits of the group also limit what an ACL allows.
    let is_only_for_other_owner =
        path.metadata().is_ok_and(|metadata| metadata.uid() != uid && metadata.mode() & 0o022 == 0);
    is_read_only || (uid != 0 && is_only_for_other_owner)
}

impl RefusedWrite {
    /// Decides whether the confinement has caused a failed write. Returns `None` if the path is `writable`, or if the
    /// write would have failed anyway. This call blocks.
    fn from_failed(write: &FailedWrite, writable: &[PathBuf]) -> Option<Self> {
        let FailedWrite { path, change, uid, .. } = write;

        // Find the real path that the call would have changed. `directory_entry` resolves the links in the parent
        // directories, but not the last name. It is `None` if the parent is missing.
        let directory_entry = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        let path = match (path.canonicalize(), change) {
            // Making a directory that exists, or changing a file that is missing, fails anyway.
            (Ok(_), Change::MakeDirectory) | (Err(_), Change::Write) => return None,
            // A removal does not follow a link, and fails anyway if there is nothing to remove.
            (_, Change::Remove) => {
                directory_entry().filter(|entry| entry.symlink_metadata().is_ok())?
            }
            (Ok(existing), _) => existing,
            // The call would have created the file or the directory.
            (Err(_), _) => directory_entry()?,
        };

        // Rule out other causes than the confinement.
        let is_unwritable = |path: &Path| is_unwritable_for(path, *uid);
        let fails_anyway = match change {
            Change::Write => is_unwritable(&path),
            // The call may have opened the file, or replaced it in its directory. Either permission can be enough.
            Change::Create if path.exists() => {
                is_unwritable(&path) && is_unwritable(path.parent()?)
            }
            _ => is_unwritable(path.parent()?),
        };
        let is_within = |top: &PathBuf| top.canonicalize().is_ok_and(|top| path.starts_with(top));
        if fails_anyway || writable.iter().any(is_within) {
            return None;
        }

        // The user is advised to allow a directory itself, and for a file or a removal usually the directory above.
        let is_directory =
            *change == Change::MakeDirectory || (*change != Change::Remove && path.is_dir());
        let directory = if is_directory { &path } else { directory_to_choose(&path) }.to_owned();
        Some(Self { path, directory })
    }
}

impl std::fmt::Display for RefusedWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [path, directory] = [&self.path, &self.directory].map(|it| it.display());
        write!(f, "it may not write {path}; give --replicate or --local for {directory}")
    }
}

/// Whether a failed write to this path is never reported. Python does without its compiled modules if it cannot store
/// them (PEP 3147), and the links in `/proc` and `/dev` mean something else in this process.
fn is_ignored(path: &Path) -> bool {
    path.iter().any(|name| name == "__pycache__")
        || path.starts_with("/proc")
        || path.starts_with("/dev")
}

/// Takes the failed writes from the kernel, and reports those that the confinement has refused.
struct Classifier {
    failed: FailedWrites,
    /// The application's systemd units. It is `None` for a command.
    units: Option<Units>,
    writable: Vec<PathBuf>,
    /// The writes that have been classified since `remembered_since`.
    remembered: HashSet<FailedWrite>,
    remembered_since: Instant,
    on_refusal: Box<dyn Fn(RefusedWrite) + Send>,
}

impl Classifier {
    /// Handles all failed writes that are waiting.
    fn classify_all(&mut self) {
        while let Some(write) = self.failed.take() {
            if self.remembered_since.elapsed() > MEMORY_TIME
                || self.remembered.len() > REMEMBERED_MAX
            {
                self.remembered.clear();
                self.remembered_since = Instant::now();
            }
            if is_ignored(&write.path) {
                continue;
            }
            let is_new = self.remembered.insert(write.clone());
            if is_new && let Some(refused) = self.classify(&write) {
                (self.on_refusal)(refused);
            }
        }
    }

    /// Returns `None` unless the write is the application's, and only the confinement has stopped it.
    fn classify(&self, write: &FailedWrite) -> Option<RefusedWrite> {
        let Some(units) = &self.units else {
            return RefusedWrite::from_failed(write, &self.writable);
        };
        // For units, the kernel reports the writes of all control groups, so those of other services are dropped here.
        let unit = units.all().find(|unit| unit.has_control_group(&write.control_group))?;
        let refused = RefusedWrite::from_failed(write, &self.writable)?;
        // The unit's own settings, such as `ProtectSystem=`, may forbid the write too.
        if unit.forbids_writing_to(&refused.path) { None } else { Some(refused) }
    }
}

/// Watches the writes of one application until this process ends.
pub struct Refusals(Arc<Mutex<Classifier>>);

impl Refusals {
    /// Starts the thread that calls `on_refusal` for each refused write. Without `units`, the application is the
    /// descendants of this process. This call blocks.
    pub fn watch(
        units: Option<&Units>,
        writable: &[PathBuf],
        on_refusal: impl Fn(RefusedWrite) + Send + 'static,
    ) -> io::Result<Self> {
        let callers = if units.is_some() { Callers::ControlGroups } else { Callers::Descendants };
        let failed = FailedWrites::watch(callers)?;
        let readable = failed.as_fd().try_clone_to_owned()?;
        let classifier = Arc::new(Mutex::new(Classifier {
            failed,
            units: units.cloned(),
            writable: writable.to_vec(),
            remembered: HashSet::new(),
            remembered_since: Instant::now(),
            on_refusal: Box::new(on_refusal),
        }));
        let for_thread = Arc::clone(&classifier);
        thread::Builder::new().spawn(move || {
            loop {
                // This waits for a failed write. It fails if a signal interrupts it, which only causes an extra round.
                let _ = poll(&mut [PollFd::new(&readable, PollFlags::IN)], None);
                for_thread.lock().classify_all();
            }
        })?;
        Ok(Self(classifier))
    }

    /// Reports the refused writes that are still queued. Returns when that is done, or after [`FLUSH_TIMEOUT`].
    pub async fn flush(&self) {
        let (confirm, confirmed) = oneshot::channel();
        let classifier = Arc::clone(&self.0);
        // A disk may be stuck, so neither this function nor the end of the process waits for the thread.
        let _ = thread::Builder::new().spawn(move || {
            classifier.lock().classify_all();
            confirm.send(())
        });
        let _ = timeout(FLUSH_TIMEOUT, confirmed).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn advice(top: &Path, path: &str, change: Change, uid: u32) -> Option<PathBuf> {
        let write = FailedWrite { path: top.join(path), change, uid, control_group: "".into() };
        RefusedWrite::from_failed(&write, &[top.join("data")]).map(|it| it.directory)
    }

    #[test]
    fn only_a_change_that_the_confinement_has_stopped_is_reported() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        for directory in ["data", "other"] {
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
            ("other/in", Change::Remove, Some("other")),
            ("other/new", Change::Remove, None),
        ] {
            let wanted = wanted.map(|it| top.join(it));
            assert_eq!(advice(&top, path, change, 0), wanted, "{path} {change:?}");
        }
    }

    #[test]
    fn a_write_that_the_permissions_refuse_too_is_not_reported() {
        let top = tempfile::tempdir().unwrap();
        let top = top.path().canonicalize().unwrap();
        let owner = top.metadata().unwrap().uid();
        for (mode, uid, is_reported) in
            [(0o755, owner, true), (0o755, owner + 1, false), (0o1733, owner + 1, true)]
        {
            fs::set_permissions(&top, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(advice(&top, "new", Change::Create, uid).is_some(), is_reported, "{mode:o}");
        }
    }
}
