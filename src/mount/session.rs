//! Mounts the file system, runs its worker threads, and unmounts it.
//!
//! The node calls [`Mount::start`] with a [`MountConfig`] when it starts, and [`Mount::stop`] when it stops. The module
//! `restart` has the other way to begin and to end, in which one daemon takes the mount over from another.
//!
//! Mounting decides two things. The first is whether requests arrive through `/dev/fuse` or `io_uring`. The second is
//! how the daemon shares SQLite's `-shm` files with applications. With FUSE *passthrough*, the kernel maps a file of
//! the data directory in their place. Without it, the daemon has to open them on its own mount. If the daemon is then
//! killed, the kernel sends it requests to close those files, and it can neither answer nor exit. So a child process,
//! the *helper*, answers in its place.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::geteuid;
use tokio::sync::watch;

use super::bare::{BareDirectory, IfForeign};
use super::dispatcher::Dispatcher;
use super::mountpoint::{self, MountError, SOURCE};
use super::restart::{self, WAIT_MAX};
use super::shared::{SharedState, ShmSharing};
use litefs_py_commit::file_api::Databases;
use litefs_py_files::Files;
use litefs_py_fuse::{self as fuse, Connection, Features, Limits, MountOptions};

/// The settings of a mount.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "each is a setting of its own")]
pub struct MountConfig {
    /// The mount point, which must be an empty directory.
    pub path: PathBuf,
    /// The user and the group that own the files.
    pub owner: u32,
    pub group: u32,
    /// The permission bits of database files, such as 0o660. Whoever may read them may also enter the directory.
    pub mode: u16,
    /// Whether users other than the daemon's may use the mount, as `mode` says.
    pub allow_other: bool,
    /// Whether programs on the mount may be executed.
    pub exec: bool,
    /// Whether to use passthrough for the shm, if the kernel supports it.
    pub passthrough: bool,
    /// Whether to protect the mount point, so that no program creates files in it while nothing is mounted.
    pub immutable: bool,
    /// The data directory. The mount reports the space of its file system, and tests passthrough with a file in it.
    pub data: PathBuf,
    /// The first file handle. It is higher than any that an earlier daemon of this node has used.
    pub first_handle: u64,
    /// The replicated directories and ordinary files, which the mount serves beside the databases.
    pub files: Arc<Files>,
    /// How to start the helper process, which keeps a killed daemon from hanging on its own mount. It is `None` in a
    /// program other than `litefs-py`, such as a test, which cannot run the helper.
    pub helper: Option<HelperConfig>,
}

/// The settings of the mount's helper process.
#[derive(Debug, Clone, Copy)]
pub struct HelperConfig {
    /// Whether a file descriptor store, such as systemd's, keeps the mount alive for the next daemon.
    pub has_fd_store: bool,
}

/// The number of threads that read requests. One handles 8,300 transactions a second and two handle 14,300. A third
/// adds nothing.
const WORKERS: usize = 2;
const LIMITS: Limits = Limits {
    // SQLite writes one page at a time, but `cp` and VACUUM INTO gain from large writes.
    max_write: 1 << 20,
    // The number of asynchronous requests, such as readahead, that the kernel may have outstanding. It is enough for the
    // scans of a few hundred readers, and still leaves both workers free for commits.
    max_background: 64,
    // With a depth of 2, a backing file for passthrough may be on an overlay file system, as in a container.
    stack_depth: 2,
};
/// How long programs may take to close their files when unmounting. Those that still have one open then get ENOTCONN.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the workers may take to exit after the unmount.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// A running mount. Dropping it unmounts, like [`Mount::stop`].
#[derive(Debug)]
pub struct Mount {
    pub(super) path: PathBuf,
    /// The data directory.
    pub(super) data: PathBuf,
    passthrough: bool,
    /// The directories and ordinary files that the mount serves.
    pub files: Arc<Files>,
    pub(super) connection: Arc<Connection>,
    /// Becomes true when the workers have exited because the mount has ended.
    ended: watch::Receiver<bool>,
    /// Gets a message at the same moment, for the blocking wait in [`Self::stop`].
    finished: mpsc::Receiver<()>,
    /// The thread that joins the workers. It is `None` once the mount was stopped or left to the next daemon.
    pub(super) joining_thread: Option<JoinHandle<()>>,
}

impl Mount {
    /// Mounts `databases`, after clearing stale mounts from the mount point. This may take some seconds if an existing
    /// mount does not answer.
    ///
    /// # Errors
    /// The mount point is not an empty directory or has an active mount, `/dev/fuse` is missing, or the kernel refuses.
    pub fn start(config: MountConfig, databases: Arc<dyn Databases>) -> Result<Self, MountError> {
        mountpoint::prepare(&config.path)?;
        // This keeps programs from writing into the directory while nothing is mounted. If the node has found it empty
        // before, stray files are moved away. Any other directory with files is *foreign*, and is refused. The value has
        // to live until the mount exists.
        let bare = BareDirectory::prepare(
            &config.path,
            &config.data,
            config.immutable,
            IfForeign::Refuse,
        )?;
        let shared = SharedState::new(&config, databases);
        // `io_uring` is used only together with passthrough. Without passthrough, the helper has to answer for a killed
        // daemon, which it can only do through `/dev/fuse`.
        let tries_io_uring = config.passthrough && config.helper.is_some() && geteuid().is_root();
        let transport = if tries_io_uring { Transport::IoUring } else { Transport::Device };
        let mut connection = mount(&config, &shared, transport)?;
        // Whether passthrough works is known only after mounting. Without it, mount again without io_uring.
        if connection.uses_io_uring() && !shared.passthrough() {
            mountpoint::clear(&config.path)?;
            connection = mount(&config, &shared, Transport::Device)?;
        }
        drop(bare);
        shared.inodes.use_connection(&connection);
        start_helper(&connection, &config, &shared);
        Self::run(connection, shared, config)
    }

    /// Starts answering requests.
    pub(super) fn run(
        connection: Arc<Connection>,
        shared: Arc<SharedState>,
        config: MountConfig,
    ) -> Result<Self, MountError> {
        let MountConfig { path, data, files, .. } = config;
        let failed = |source| MountError::Mount { path: path.clone(), source };
        let passthrough = shared.passthrough();
        let dispatcher = Dispatcher::new(shared, &connection).map_err(failed)?;
        let workers = fuse::serve(&connection, &Arc::new(dispatcher), &path).map_err(failed)?;
        // One further thread waits for the workers to exit, and then reports the end of the mount.
        let (ended_sender, ended) = watch::channel(false);
        let (finished_sender, finished) = mpsc::channel();
        let mount_point = path.clone();
        let thread_connection = Arc::clone(&connection);
        let await_workers = move || {
            match workers.join() {
                // The mount lives on, so its end is not reported.
                Ok(()) if thread_connection.is_handed_over() => {
                    return tracing::info!(path = ?mount_point, "the mount is left to the next daemon");
                }
                Ok(()) => tracing::info!(path = ?mount_point, "the mount has ended"),
                Err(error) => {
                    tracing::error!(path = ?mount_point, %error, "the mount has failed");
                    // No worker is left to answer requests.
                    if let Err(error) = mountpoint::end_by_force(&mount_point) {
                        tracing::error!(path = ?mount_point, %error, "cannot unmount; a stale mount remains");
                    }
                }
            }
            ended_sender.send_replace(true);
            let _ = finished_sender.send(());
        };
        let joining_thread = std::thread::Builder::new()
            .name("fuse".into())
            .spawn(await_workers)
            .map_err(|source| MountError::Mount { path: path.clone(), source })?;
        tracing::info!(?path, passthrough, io_uring = connection.uses_io_uring(), "mounted");
        Ok(Self {
            path,
            data,
            passthrough,
            files,
            connection,
            ended,
            finished,
            joining_thread: Some(joining_thread),
        })
    }

    /// Whether the shm uses passthrough. Otherwise it is shared through the mount.
    pub fn passthrough(&self) -> bool {
        self.passthrough
    }

    /// Becomes true when the mount has ended, through [`stop`](Self::stop) or an external unmount.
    pub fn ended(&self) -> watch::Receiver<bool> {
        self.ended.clone()
    }

    /// Unmounts and joins the threads, which blocks for a few seconds at most. It first retries a normal unmount while
    /// programs close their files. Then it aborts the connection, and programs with open files get ENOTCONN.
    ///
    /// # Errors
    /// The unmount fails, or the daemon is not root and programs still have files open.
    pub fn stop(mut self) -> Result<(), MountError> {
        self.end()
    }

    /// Does the work of [`Self::stop`] and of the drop. A second call does nothing.
    fn end(&mut self) -> Result<(), MountError> {
        let Some(joining_thread) = self.joining_thread.take() else { return Ok(()) };
        if !joining_thread.is_finished() {
            self.unmount()?;
            if self.finished.recv_timeout(EXIT_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
                return Err(MountError::Held { path: self.path.clone() });
            }
        }
        if joining_thread.join().is_err() {
            tracing::error!(path = ?self.path, "the mount's thread panicked");
        }
        restart::remove_record(&self.data);
        Ok(())
    }

    fn unmount(&self) -> Result<(), MountError> {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        loop {
            match mountpoint::detach(&self.path, UnmountFlags::empty()) {
                Ok(()) => return Ok(()),
                // Somebody else has already unmounted it.
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok(()),
                Err(error)
                    if error.kind() == std::io::ErrorKind::ResourceBusy
                        && Instant::now() < deadline =>
                {
                    std::thread::sleep(RETRY_INTERVAL);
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
            tracing::error!(%error, "cannot unmount; a stale mount remains");
        }
    }
}

/// Starts the helper process. Without it, a killed daemon may wait for an answer from its own mount, and never release
/// the mount or the data directory.
pub(super) fn start_helper(connection: &Connection, config: &MountConfig, shared: &SharedState) {
    let Some(helper) = config.helper else { return };
    // After this daemon has died, the helper allows the next one this long to take the mount over. That daemon keeps
    // programs waiting for up to `WAIT_MAX`, counted from its own start, so the helper has to allow more.
    let resume_timeout = if helper.has_fd_store { WAIT_MAX * 2 } else { Duration::ZERO };
    let maps_own_files = !shared.passthrough();
    if let Err(error) = connection.start_helper(&config.path, resume_timeout, maps_own_files) {
        tracing::warn!(%error, "cannot start the mount's helper; the node may hang if it is killed");
    }
}

/// How the kernel is asked to pass its requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Device,
    IoUring,
}

/// Makes a new mount, and records in `shared` whether passthrough works on it.
fn mount(
    config: &MountConfig,
    shared: &SharedState,
    transport: Transport,
) -> Result<Arc<Connection>, MountError> {
    let failed = |source| MountError::Mount { path: config.path.clone(), source };
    let passthrough = if config.passthrough { Features::PASSTHROUGH } else { Features(0) };
    // An earlier mount has stored the inodes of its databases and its open listings, for a daemon that would resume it.
    // They mean nothing on a new mount.
    shared.inodes.bindings.clear().map_err(failed)?;
    shared.listings.clear().map_err(failed)?;
    // Ordinary files need these features. Without the first two, `> file` would empty the file on all nodes before the
    // new content is written, and a `flock` would succeed on each node.
    let for_files = Features::ATOMIC_O_TRUNC
        .union(Features::FLOCK_LOCKS)
        .union(Features::READDIRPLUS)
        .union(Features::HANDLE_KILLPRIV_V2);
    let options = MountOptions {
        source: SOURCE,
        allow_other: config.allow_other,
        exec: config.exec,
        workers: WORKERS,
        io_uring: transport == Transport::IoUring,
        // With explicit invalidation, only the daemon's notifications drop cached pages, and a change of time or size
        // does not. With parallel directory operations, an unanswered unlink blocks as little as the kernel allows.
        wanted: Features::POSIX_LOCKS
            .union(Features::EXPLICIT_INVAL_DATA)
            .union(Features::PARALLEL_DIROPS)
            .union(Features::HAS_SYNCFS)
            .union(for_files)
            .union(passthrough),
        limits: LIMITS,
    };
    let (connection, agreed) = fuse::mount(&config.path, &options).map_err(failed)?;
    // Without these locks, writers on two nodes would not exclude each other.
    if !agreed.contains(Features::POSIX_LOCKS) {
        let why = "the kernel does not forward POSIX locks to FUSE";
        return Err(failed(io::Error::new(io::ErrorKind::Unsupported, why)));
    }
    let passes_through =
        agreed.contains(Features::PASSTHROUGH) && supports_passthrough(&connection, &config.data);
    shared.set_shm_sharing(if passes_through {
        ShmSharing::Passthrough
    } else {
        ShmSharing::Mount
    });
    Ok(connection)
}

/// Whether the kernel accepts a file in the data directory for passthrough. That needs `CAP_SYS_ADMIN`, and a file
/// system that is not stacked too deep.
fn supports_passthrough(connection: &Arc<Connection>, data: &Path) -> bool {
    let registered = temporary_file(data).and_then(|file| connection.open_backing(file));
    if let Err(error) = &registered {
        tracing::info!(%error, "passthrough is not available; the shm is shared through the mount");
    }
    registered.is_ok()
}

/// Creates a file without a name in a directory.
fn temporary_file(directory: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC;
    let mode = Mode::RUSR | Mode::WUSR;
    match rustix::fs::open(directory, flags | OFlags::TMPFILE, mode) {
        // Not every file system supports `O_TMPFILE`.
        Err(Errno::OPNOTSUPP | Errno::ISDIR | Errno::NOSYS) => {
            let path = directory.join("passthrough-is-tried");
            let file = rustix::fs::open(&path, flags | OFlags::CREATE, mode)?;
            rustix::fs::unlink(&path)?;
            Ok(file)
        }
        file => Ok(file?),
    }
}
