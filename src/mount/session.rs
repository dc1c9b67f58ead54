//! One life of the mount: how it begins, and how it ends.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use tokio::sync::watch;

use super::config::MountConfig;
use super::dispatcher::Dispatcher;
use super::mountpoint::{self, MountError, SOURCE};
use super::record;
use super::shared::Shared;
use crate::commit::file_api::Databases;
use crate::files::Files;
use crate::fuse::{self, Connection, Features, Limits, MountOptions};

/// Threads that read requests. Two are enough: 8.3k transactions a second with one, 14.3k with
/// two, and no more with three (ENGINE.md, "FUSE").
const WORKERS: usize = 2;
const LIMITS: Limits = Limits {
    // What SQLite writes at once is a page; `cp` and VACUUM INTO gain.
    max_write: 1 << 20,
    // Readahead: some for each of a few hundred readers' scans, and little enough to keep both workers free
    // for commits.
    max_background: 64,
    // 2 rather than 1, so that the backing file may lie on an overlay, as in a container.
    stack_depth: 2,
};
/// How long programs may take to close their files once the mount is to end; what still holds one
/// then gets ENOTCONN.
const CLOSING: Duration = Duration::from_secs(1);
/// How long the workers may take to end after that.
const ENDING: Duration = Duration::from_secs(2);
/// Between two tries to unmount.
const RETRY: Duration = Duration::from_millis(20);

/// The mounted folder. Dropping it unmounts, as [`Mount::stop`] does.
#[derive(Debug)]
pub struct Mount {
    pub(super) path: PathBuf,
    /// The data folder.
    pub(super) data: PathBuf,
    passthrough: bool,
    pub files: Option<Arc<Files>>,
    pub(super) connection: Arc<Connection>,
    ended: watch::Receiver<bool>,
    finished: mpsc::Receiver<()>,
    pub(super) session: Option<JoinHandle<()>>,
}

impl Mount {
    /// Mounts `databases`. Clears what a dead daemon left on the mount point. May take some
    /// seconds when what is mounted there does not answer.
    ///
    /// # Errors
    /// A mount point that is not an empty folder or has a live mount on it, no /dev/fuse, or
    /// the kernel's refusal.
    pub fn start(config: MountConfig, databases: Arc<dyn Databases>) -> Result<Self, MountError> {
        mountpoint::prepare(&config.path)?;
        if config.immutable {
            mountpoint::make_immutable(&config.path);
        }
        let shared = Shared::of(&config, databases);
        let connection = mount(&config, &shared)?;
        shared.tree.use_connection(&connection);
        if shared.passthrough() {
            shared.set_passthrough(takes_files(&connection, &config.data));
        }
        Self::run(connection, shared, config)
    }

    /// Begins to answer.
    pub(super) fn run(
        connection: Arc<Connection>,
        shared: Arc<Shared>,
        config: MountConfig,
    ) -> Result<Self, MountError> {
        let MountConfig { path, data, files, .. } = config;
        let failed = |source| MountError::Mount { path: path.clone(), source };
        let passthrough = shared.passthrough();
        let dispatcher = Dispatcher::new(shared, files.clone(), &connection).map_err(failed)?;
        let workers = fuse::serve(&connection, &Arc::new(dispatcher)).map_err(failed)?;
        let (end, ended) = watch::channel(false);
        let (finish, finished) = mpsc::channel();
        let (mounted, served) = (path.clone(), Arc::clone(&connection));
        let serve = move || {
            match workers.join() {
                Ok(()) if served.is_left() => {
                    return tracing::info!(path = ?mounted, "the mount is left to the next daemon");
                }
                Ok(()) => tracing::info!(path = ?mounted, "the mount has ended"),
                Err(error) => {
                    tracing::error!(path = ?mounted, %error, "the mount has failed");
                    // Nobody answers any more.
                    if let Err(error) = mountpoint::end_by_force(&mounted) {
                        tracing::error!(path = ?mounted, %error, "the mount was left behind");
                    }
                }
            }
            end.send_replace(true);
            let _ = finish.send(());
        };
        let session = std::thread::Builder::new()
            .name("fuse".into())
            .spawn(serve)
            .map_err(|source| MountError::Mount { path: path.clone(), source })?;
        tracing::info!(?path, passthrough, "mounted");
        Ok(Self {
            path,
            data,
            passthrough,
            files,
            connection,
            ended,
            finished,
            session: Some(session),
        })
    }

    /// Whether the shm is handed to the kernel, or shared through the mount.
    pub fn passthrough(&self) -> bool {
        self.passthrough
    }

    /// Turns true when the mount has ended, by [`stop`](Self::stop) or from outside.
    pub fn ended(&self) -> watch::Receiver<bool> {
        self.ended.clone()
    }

    /// Unmounts and joins the threads, within some seconds (bounded-answer): plainly while
    /// programs close their files, then by ending the connection, which gives ENOTCONN to
    /// whoever still holds one. To be called from a thread that may block.
    ///
    /// # Errors
    /// When it cannot be unmounted, or (not as root) programs still hold its files.
    pub fn stop(mut self) -> Result<(), MountError> {
        self.end()
    }

    fn end(&mut self) -> Result<(), MountError> {
        let Some(session) = self.session.take() else { return Ok(()) };
        if !session.is_finished() {
            self.unmount()?;
            if self.finished.recv_timeout(ENDING) == Err(mpsc::RecvTimeoutError::Timeout) {
                return Err(MountError::Held { path: self.path.clone() });
            }
        }
        if session.join().is_err() {
            tracing::error!(path = ?self.path, "the mount's thread panicked");
        }
        record::forget(&self.data);
        Ok(())
    }

    fn unmount(&self) -> Result<(), MountError> {
        let deadline = Instant::now() + CLOSING;
        loop {
            match mountpoint::detach(&self.path, UnmountFlags::empty()) {
                Ok(()) => return Ok(()),
                // Nothing is mounted there: someone was quicker.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok(()),
                Err(error)
                    if error.kind() == std::io::ErrorKind::ResourceBusy
                        && Instant::now() < deadline =>
                {
                    std::thread::sleep(RETRY);
                }
                Err(_) => break,
            }
        }
        tracing::warn!(path = ?self.path, "programs hold files of the mount open; ending it by force");
        // umount(2): MNT_FORCE ends a FUSE connection even where the mount stays busy.
        mountpoint::detach(&self.path, UnmountFlags::FORCE | UnmountFlags::DETACH)
            .map_err(|source| MountError::Unmount { path: self.path.clone(), source })
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::error!(%error, "the mount was left behind");
        }
    }
}

fn mount(config: &MountConfig, shared: &Shared) -> Result<Arc<Connection>, MountError> {
    let failed = |source| MountError::Mount { path: config.path.clone(), source };
    let passthrough = if config.passthrough { Features::PASSTHROUGH } else { Features(0) };
    let mut for_files = Features(0);
    if config.files.is_some() {
        shared.tree.bindings.clear().map_err(failed)?;
        // Otherwise `> file` would empty the file on all nodes first, and a `flock` would succeed on each.
        for_files =
            Features::ATOMIC_O_TRUNC.union(Features::FLOCK_LOCKS).union(Features::READDIRPLUS);
    }
    let options = MountOptions {
        source: SOURCE,
        allow_other: config.allow_other,
        exec: config.exec,
        workers: WORKERS,
        // Explicit invalidation: only `notify` drops pages, no change of time or size does.
        // Parallel folder operations: a held unlink blocks as little as the kernel allows.
        wanted: Features::POSIX_LOCKS
            .union(Features::EXPLICIT_INVAL_DATA)
            .union(Features::PARALLEL_DIROPS)
            .union(for_files)
            .union(passthrough),
        limits: LIMITS,
    };
    let (connection, agreed) = fuse::mount(&config.path, &options).map_err(failed)?;
    // Without these locks two nodes' writers would not meet.
    if !agreed.contains(Features::POSIX_LOCKS) {
        let why = "the kernel keeps POSIX locks to itself";
        return Err(failed(io::Error::new(io::ErrorKind::Unsupported, why)));
    }
    shared.set_passthrough(agreed.contains(Features::PASSTHROUGH));
    Ok(connection)
}

/// Whether the kernel takes a file of the data folder for passthrough: it wants `CAP_SYS_ADMIN`,
/// and a file system that is not stacked too deep.
fn takes_files(connection: &Arc<Connection>, data: &Path) -> bool {
    let taken = nameless(data).and_then(|file| connection.open_backing(file));
    if let Err(error) = &taken {
        tracing::info!(%error, "no passthrough here; the shm is shared through the mount");
    }
    taken.is_ok()
}

/// A file without a name, in a folder.
fn nameless(folder: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    match rustix::fs::open(folder, flags | OFlags::TMPFILE, mode) {
        // Not every file system can.
        Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::NOSYS) => {
            let path = folder.join("passthrough-is-tried");
            let file = rustix::fs::open(&path, flags | OFlags::CREATE, mode)?;
            rustix::fs::unlink(&path)?;
            Ok(file)
        }
        file => Ok(file?),
    }
}
