//! Creates a FUSE mount, and negotiates its features with the kernel.
//!
//! [`mount`] calls mount(2) if the process may, and otherwise runs the setuid program fusermount3. Either way it gets a
//! descriptor of `/dev/fuse`, on which it answers the kernel's first request, INIT. That also decides how the further
//! requests arrive: over `io_uring` ([`Rings`]), or by reads of one cloned descriptor for each worker thread. The
//! daemon calls this at its start, unless it inherits a mount from its predecessor.

use std::ffi::CString;
use std::io;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustix::mount::MountFlags;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::body::Body;
use super::connection::Connection;
use super::device::Device;
use super::request;
use super::ring::Rings;
use super::types::Features;

/// The environment variable that tells fusermount3 over which socket to send the descriptor.
const SOCKET_VARIABLE: &str = "_FUSE_COMMFD";

/// The arguments of [`mount`].
pub struct MountOptions<'a> {
    /// What `mount` shows as the source, and after `fuse.` as the type.
    pub source: &'a str,
    /// Whether other users may use it.
    pub allow_other: bool,
    /// Whether programs on it may be executed.
    pub exec: bool,
    /// The number of threads that will read requests, each from its own descriptor.
    pub workers: usize,
    /// Whether to use `io_uring` instead, if the kernel offers it and this process may.
    pub io_uring: bool,
    /// The FUSE features to ask for.
    pub wanted: Features,
    pub limits: Limits,
}

/// Mounts a file system at `path`, and negotiates with the kernel. Returns the connection and the agreed features.
///
/// # Errors
/// The kernel, or fusermount3, refuses.
pub fn mount(path: &Path, options: &MountOptions<'_>) -> io::Result<(Arc<Connection>, Features)> {
    let device = match mount_as_root(path, options) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => mount_as_user(path, options)?,
        mounted => mounted?,
    };
    let max_write = options.limits.max_write;
    let mut rings = None;
    // Ask for `io_uring` only if the kernel offers it, and the rings can really be set up.
    let wanted = |offered: Features| {
        if options.io_uring && offered.contains(Features::OVER_IO_URING) {
            match Rings::create(max_write) {
                Ok(created) => rings = Some(created),
                Err(error) => tracing::info!(%error, "io_uring is not available"),
            }
        }
        if rings.is_some() { options.wanted.union(Features::OVER_IO_URING) } else { options.wanted }
    };
    let agreed = negotiate(&device, wanted, &options.limits)?;
    let mut devices = vec![device];
    // With rings, one descriptor is enough.
    while rings.is_none() && devices.len() < options.workers {
        devices.push(devices[0].clone_connection()?);
    }
    Ok((Connection::new(devices, rings, max_write), agreed))
}

/// Mounts with mount(2), which fails with EPERM for an unprivileged process.
fn mount_as_root(path: &Path, options: &MountOptions<'_>) -> io::Result<Device> {
    let mode = std::fs::metadata(path)?.permissions().mode();
    let device = Device::open()?;
    let user = rustix::process::getuid();
    let group = rustix::process::getgid();
    let mut data = format!(
        "fd={},rootmode={mode:o},user_id={},group_id={},default_permissions,subtype={}",
        std::os::fd::AsFd::as_fd(&device).as_raw_fd(),
        user.as_raw(),
        group.as_raw(),
        options.source
    );
    if options.allow_other {
        data += ",allow_other";
    }
    let data = CString::new(data)?;
    rustix::mount::mount(options.source, path, "fuse", flags(options.exec), Some(data.as_c_str()))?;
    Ok(device)
}

fn flags(exec: bool) -> MountFlags {
    let mut flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOATIME;
    flags.set(MountFlags::NOEXEC, !exec);
    flags
}

/// Changes whether programs on a mount may be executed. With `MS_BIND` the kernel does not ask the file system
/// (mount(2), "Remounting an existing mount").
///
/// # Errors
/// The kernel refuses it to all but root.
pub fn set_exec(path: &Path, exec: bool) -> io::Result<()> {
    Ok(rustix::mount::mount_remount(path, flags(exec) | MountFlags::BIND, "")?)
}

/// Mounts with `fusermount3(1)`, which sends the descriptor back over a Unix socket, here its standard input.
fn mount_as_user(path: &Path, options: &MountOptions<'_>) -> io::Result<Device> {
    let source = options.source;
    let allow_other = if options.allow_other { ",allow_other" } else { "" };
    let exec = if options.exec { "exec" } else { "noexec" };
    let wanted = format!(
        "fsname={source},subtype={source},default_permissions,nosuid,nodev,{exec},noatime{allow_other}"
    );
    let (ours, theirs) = UnixStream::pair()?;
    let child = Command::new("fusermount3")
        .args(["-o", &wanted, "--"])
        .arg(path)
        .env(SOCKET_VARIABLE, "0")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let received = receive_descriptor(&ours);
    let output = child.wait_with_output()?;
    match received? {
        Some(descriptor) if output.status.success() => Ok(Device::from_fd(descriptor)),
        _ => {
            let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Err(io::Error::new(io::ErrorKind::PermissionDenied, stderr))
        }
    }
}

/// Receives a descriptor. Returns `None` if the other side closed the socket without sending one.
fn receive_descriptor(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
    let mut byte = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC;
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut ancillary, flags)?;
    let mut descriptors = ancillary.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut sent) => sent.next(),
        _ => None,
    });
    Ok(descriptors.next())
}

const MAJOR: u32 = 7;
/// The protocol version that this crate implements.
const MINOR: u32 = 40;
/// The oldest version whose answer to INIT has all fields (Linux 3.15).
const MINOR_MIN: u32 = 23;

/// The granularity of timestamps in nanoseconds.
const TIME_GRANULARITY: u32 = 1;

/// The limits that the daemon announces in its answer to INIT.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum size of one WRITE in bytes.
    pub max_write: u32,
    /// The maximum number of background requests in flight, such as readahead.
    pub max_background: u16,
    /// How deep file systems may be stacked below a file for passthrough.
    pub stack_depth: u32,
}

/// Answers INIT, the kernel's first request. `wanted` is called with the features that the kernel offers, and returns
/// those to ask for. Returns the features that both sides have agreed on.
pub(super) fn negotiate(
    device: &Device,
    wanted: impl FnOnce(Features) -> Features,
    limits: &Limits,
) -> io::Result<Features> {
    let mut buffer = vec![0; request::BUFFER_MIN];
    let (unique, offered, readahead) = loop {
        let len = match device.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        let message = buffer.get(..len).unwrap_or_default();
        let init = request::init(message).ok_or_else(|| io::Error::other("no INIT came first"))?;
        if init.major > MAJOR {
            // Answer with our version alone, and zeros in the rest of `struct fuse_init_out`. The kernel then asks
            // again, in that version (fuse.h, "Protocol changelog").
            answer(device, init.unique, &Body::new().u32(MAJOR).u32(MINOR).bytes(&[0; 56]))?;
            continue;
        }
        if init.major < MAJOR || init.minor < MINOR_MIN {
            let why =
                format!("the kernel's FUSE is too old: version {}.{}", init.major, init.minor);
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        break (init.unique, init.features, init.max_readahead);
    };
    let always =
        [Features::ASYNC_READ, Features::BIG_WRITES, Features::MAX_PAGES, Features::INIT_EXT];
    let asked = always.into_iter().fold(wanted(offered), Features::union);
    let agreed = Features(asked.0 & offered.0);
    let page = u32::try_from(rustix::param::page_size()).unwrap_or(4096);
    let pages = u16::try_from(limits.max_write.max(readahead).div_ceil(page)).unwrap_or(u16::MAX);
    let depth = if agreed.contains(Features::PASSTHROUGH) { limits.stack_depth } else { 0 };
    // `struct fuse_init_out`.
    let body = Body::new()
        .u32(MAJOR)
        .u32(MINOR)
        .u32(readahead)
        // `flags`: the lower half of the features.
        .u32(agreed.0 as u32)
        .u16(limits.max_background)
        // With this many background requests, the kernel considers the connection congested.
        .u16(limits.max_background / 4 * 3)
        .u32(limits.max_write)
        .u32(TIME_GRANULARITY)
        .u16(pages)
        // `map_alignment`, which only DAX uses.
        .u16(0)
        // `flags2`: the upper half of the features.
        .u32((agreed.0 >> 32) as u32)
        .u32(depth)
        // The remaining fields are not used.
        .bytes(&[0; 24]);
    answer(device, unique, &body)?;
    Ok(agreed)
}

fn answer(device: &Device, unique: u64, body: &Body) -> io::Result<()> {
    let header = super::body::header(unique, 0, body.0.len());
    device.write(&[IoSlice::new(&header.0), IoSlice::new(&body.0)])
}
