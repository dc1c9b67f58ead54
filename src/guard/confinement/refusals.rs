//! Tells which of an instance's failed writes its confinement has refused. That asks the disks, so it has a thread.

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

/// A write is not judged again within this time, unless there have been more than `REMEMBERED_MAX` others.
const MEMORY_TIME: Duration = Duration::from_mins(1);
const REMEMBERED_MAX: usize = 4096;

/// How long the end of an instance waits for the verdicts on its last writes.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);

/// A write that the confinement has refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedWrite {
    path: PathBuf,
    /// What would have to be writable.
    directory: PathBuf,
}

/// Whether the permissions or a read-only disk keep a user from changing a file or a directory. In doubt, they do not.
fn is_closed_to(path: &Path, uid: u32) -> bool {
    let is_read_only = statvfs(path).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::RDONLY));
    // The bits of the group also limit what an ACL allows.
    let is_foreign = path.metadata().is_ok_and(|it| it.uid() != uid && it.mode() & 0o022 == 0);
    is_read_only || (uid != 0 && is_foreign)
}

impl RefusedWrite {
    /// Returns `None` if the path is `writable`, or if the write would have failed anyway. Blocks.
    fn of(write: &FailedWrite, writable: &[PathBuf]) -> Option<Self> {
        let FailedWrite { path, change, uid, .. } = write;
        let entry = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
        let path = match (path.canonicalize(), change) {
            (Ok(_), Change::MakeDirectory) | (Err(_), Change::Write) => return None,
            (_, Change::Remove) => entry().filter(|it| it.symlink_metadata().is_ok())?,
            (Ok(real), _) => real,
            (Err(_), _) => entry()?,
        };
        let is_closed = |path: &Path| is_closed_to(path, *uid);
        let fails_anyway = match change {
            Change::Write => is_closed(&path),
            Change::Create if path.exists() => is_closed(&path) && is_closed(path.parent()?),
            _ => is_closed(path.parent()?),
        };
        let is_within = |top: &PathBuf| top.canonicalize().is_ok_and(|top| path.starts_with(top));
        if fails_anyway || writable.iter().any(is_within) {
            return None;
        }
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

/// Python does without its compiled modules if it cannot store them (PEP 3147). The links in `/proc` and `/dev` mean
/// something else in this process.
fn is_ignored(path: &Path) -> bool {
    path.iter().any(|name| name == "__pycache__")
        || path.starts_with("/proc")
        || path.starts_with("/dev")
}

struct Judge {
    failed: FailedWrites,
    /// It is `None` for a command.
    units: Option<Units>,
    writable: Vec<PathBuf>,
    remembered: HashSet<FailedWrite>,
    remembered_since: Instant,
    tell: Box<dyn Fn(RefusedWrite) + Send>,
}

impl Judge {
    fn judge_all(&mut self) {
        while let Some(write) = self.failed.take() {
            if self.remembered_since.elapsed() > MEMORY_TIME
                || self.remembered.len() > REMEMBERED_MAX
            {
                self.remembered.clear();
                self.remembered_since = Instant::now();
            }
            if !is_ignored(&write.path) && self.remembered.insert(write.clone()) {
                self.verdict(&write).into_iter().for_each(&self.tell);
            }
        }
    }

    fn verdict(&self, write: &FailedWrite) -> Option<RefusedWrite> {
        let Some(units) = &self.units else { return RefusedWrite::of(write, &self.writable) };
        let unit = units.all().find(|unit| unit.has_control_group(&write.control_group))?;
        RefusedWrite::of(write, &self.writable).filter(|it| !unit.closes_by_itself(&it.path))
    }
}

/// Watches the writes of one instance until this process ends.
pub struct Refusals(Arc<Mutex<Judge>>);

impl Refusals {
    /// Without `units`, the instance is the descendants of this process. Blocks.
    pub fn watch(
        units: Option<&Units>,
        writable: &[PathBuf],
        tell: impl Fn(RefusedWrite) + Send + 'static,
    ) -> io::Result<Self> {
        let callers = if units.is_some() { Callers::ControlGroups } else { Callers::Descendants };
        let failed = FailedWrites::watch(callers)?;
        let readable = failed.as_fd().try_clone_to_owned()?;
        let judge = Arc::new(Mutex::new(Judge {
            failed,
            units: units.cloned(),
            writable: writable.to_vec(),
            remembered: HashSet::new(),
            remembered_since: Instant::now(),
            tell: Box::new(tell),
        }));
        let of_thread = Arc::clone(&judge);
        thread::Builder::new().spawn(move || {
            loop {
                // It fails if a signal interrupts it.
                let _ = poll(&mut [PollFd::new(&readable, PollFlags::IN)], None);
                of_thread.lock().judge_all();
            }
        })?;
        Ok(Self(judge))
    }

    /// Returns when the writes that have been refused so far have been told.
    pub async fn settle(&self) {
        let (confirm, confirmed) = oneshot::channel();
        let judge = Arc::clone(&self.0);
        // A disk may be stuck, so neither this function nor the end of the process waits for the thread.
        let _ = thread::Builder::new().spawn(move || {
            judge.lock().judge_all();
            confirm.send(())
        });
        let _ = timeout(SETTLE_TIMEOUT, confirmed).await;
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn advice(top: &Path, path: &str, change: Change, uid: u32) -> Option<PathBuf> {
        let write = FailedWrite { path: top.join(path), change, uid, control_group: "".into() };
        RefusedWrite::of(&write, &[top.join("data")]).map(|it| it.directory)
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
