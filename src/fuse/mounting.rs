//! Mounts with mount(2) as root, and with fusermount3 otherwise.

use std::ffi::CString;
use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustix::mount::MountFlags;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::connection::Connection;
use super::device::Device;
use super::init::{self, Limits};
use super::ring::Rings;
use super::types::Features;

/// The environment variable that tells fusermount3 over which socket to send the descriptor.
const SOCKET_VARIABLE: &str = "_FUSE_COMMFD";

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
    pub wanted: Features,
    pub limits: Limits,
}

/// Mounts, and negotiates with the kernel. Returns the wanted features that the kernel supports.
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
    let wanted = |offered: Features| {
        if options.io_uring && offered.contains(Features::OVER_IO_URING) {
            let refused = |error: &io::Error| tracing::info!(%error, "io_uring is not available");
            rings = Rings::create(max_write).inspect_err(refused).ok();
        }
        options.wanted.union(if rings.is_some() { Features::OVER_IO_URING } else { Features(0) })
    };
    let agreed = init::negotiate(&device, wanted, &options.limits)?;
    let mut devices = vec![device];
    while rings.is_none() && devices.len() < options.workers {
        devices.push(devices[0].clone_connection()?);
    }
    Ok((Connection::new(devices, rings, max_write), agreed))
}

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

/// `fusermount3(1)` sends the descriptor of what it mounted over a Unix socket, which is its standard input here.
fn mount_as_user(path: &Path, options: &MountOptions<'_>) -> io::Result<Device> {
    let source = options.source;
    let allow_other = if options.allow_other { ",allow_other" } else { "" };
    let exec = if options.exec { "exec" } else { "noexec" };
    let wanted = format!(
        "fsname={source},subtype={source},default_permissions,nosuid,nodev,{exec},noatime{allow_other}"
    );
    let (ours, its) = UnixStream::pair()?;
    let child = Command::new("fusermount3")
        .args(["-o", &wanted, "--"])
        .arg(path)
        .env(SOCKET_VARIABLE, "0")
        .stdin(Stdio::from(OwnedFd::from(its)))
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let received = receive(&ours);
    let output = child.wait_with_output()?;
    match received? {
        Some(descriptor) if output.status.success() => Ok(Device::of(descriptor)),
        _ => {
            let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
            Err(io::Error::new(io::ErrorKind::PermissionDenied, said))
        }
    }
}

/// Returns `None` if the other side closed the socket without sending a descriptor.
fn receive(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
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
