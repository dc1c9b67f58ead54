//! The system calls that may wait for the daemon's own FUSE mount, and how the daemon passes them to its *helper*.
//!
//! SIGKILL does not end a thread that waits for a FUSE request. If the daemon made such a call itself and was killed,
//! it would wait for ever for its own dead workers. So a child process, the helper, makes each [`HelperCall`], and the daemon
//! waits only for a pipe. [`Helper`] is the daemon's side, and [`receive`] is the helper's.
//!
//! Each [`HelperCommand`] is one packet on the helper's standard input, a `SOCK_SEQPACKET` socket. It is an encoded
//! `Option<HelperCall>`, in which `None` asks the helper to watch the daemon, and has descriptors attached.
//! For a call, the first descriptor is the pipe for the resulting errno. The descriptors of `/dev/fuse`
//! follow only if the call needs them, because any copy of them keeps a dead mount alive.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::io::retry_on_intr;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize};

use crate::device::Device;
use crate::ring::pin_to_core;

/// The largest packet. It is enough for any path, and for a batch of notifications.
const PACKET_BYTES_MAX: usize = 16 << 10;
const DESCRIPTORS_MAX: usize = 16;

/// A system call that may wait for a request to the mount.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HelperCall {
    /// Sends these notifications to the kernel.
    Notify(Vec<Vec<u8>>),
    /// syncfs(2) for the mount at this path.
    WriteBack(OsString),
    /// stat(2) for this path.
    Stat(OsString),
    /// statfs(2) for this path, on this core. Its only purpose is to cause a request in that core's `io_uring` queue,
    /// because the answer makes the kernel deliver requests that found no free buffer there. The kernel never
    /// caches statfs, and takes no lock for it.
    Prod { path: OsString, core: usize },
}

impl HelperCall {
    /// Makes the call in this process. Of several notifications, all are sent, and the first error is returned.
    pub fn make(&self, devices: &[Device]) -> io::Result<()> {
        match self {
            Self::Notify(messages) => {
                let device = devices.first().ok_or(io::ErrorKind::NotConnected)?;
                let mut outcome = Ok(());
                for message in messages {
                    outcome = outcome.and(device.notify(message));
                }
                outcome
            }
            Self::WriteBack(path) => {
                // This fails if the write of any file has failed. The programs that use that file learn it from their
                // own calls.
                let _ = rustix::fs::syncfs(File::open(path)?);
                Ok(())
            }
            Self::Stat(path) => fs::metadata(path).map(drop),
            Self::Prod { path, core } => {
                pin_to_core(*core)?;
                Ok(rustix::fs::statfs(path.as_os_str()).map(drop)?)
            }
        }
    }
}

/// The daemon's connection to its helper. The helper exits when this is closed and its calls have ended.
#[derive(Debug)]
pub(crate) struct Helper {
    socket: OwnedFd,
    pub pid: u32,
}

impl Helper {
    /// Starts the subcommand `mount-helper` of this very executable, even if an upgrade has replaced its file. If the
    /// daemon dies, the helper waits `resume_timeout` for the next daemon to take over the mount.
    pub fn start(
        mount: &std::path::Path,
        resume_timeout: Duration,
        uses_io_uring: bool,
    ) -> io::Result<Self> {
        let (ours, theirs) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut child = Command::new("/proc/self/exe")
            .arg0("litefs-py")
            .arg("mount-helper")
            // These are not passed as arguments, so that `pkill -f` with a node's directory does not kill the helper as
            // well.
            .env(MOUNT_VARIABLE, mount)
            .env(TIMEOUT_VARIABLE, resume_timeout.as_secs().to_string())
            .envs(uses_io_uring.then_some((IO_URING_VARIABLE, "1")))
            .stdin(theirs)
            .process_group(0)
            .spawn()?;
        let pid = child.id();
        std::thread::Builder::new().name("mount-helper".into()).spawn(move || {
            if let Some(status) = child.wait().ok().filter(|status| !status.success()) {
                tracing::warn!(%status, "the mount's helper has ended; until the node is restarted, it may hang if it is killed");
            }
        })?;
        Ok(Self { socket: ours, pid })
    }

    /// Asks the helper to make the call, and waits for its result. Returns `None` if the helper could not make it.
    pub fn call(&self, call: &HelperCall, devices: &[Device]) -> Option<io::Result<()>> {
        let (mut answer, answer_writer) = io::pipe().ok()?;
        let devices = if matches!(call, HelperCall::Notify(_)) { devices } else { &[] };
        self.send(Some(call), answer_writer.as_fd(), devices).ok()?;
        // Now only the helper has the writing end, so the read below ends if the helper dies.
        drop(answer_writer);
        let mut errno = [0; 4];
        answer.read_exact(&mut errno).ok()?;
        Some(match i32::from_ne_bytes(errno) {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        })
    }

    /// Asks the helper to watch this process, and to fail all requests of the mount once this process is dying. That
    /// frees a thread that waits for the mount in a page fault, which cannot be delegated like a system call.
    pub fn watch(&self, devices: &[Device]) -> io::Result<()> {
        self.send(None, File::open("/proc/self/stat")?.as_fd(), devices)
    }

    /// Sends one packet. With a call, `file` is the pipe for its result. Without one, it is the `stat` file to watch.
    fn send(
        &self,
        call: Option<&HelperCall>,
        file: BorrowedFd<'_>,
        devices: &[Device],
    ) -> io::Result<()> {
        let packet = postcard::to_vec(&call).map_err(io::Error::other)?;
        let descriptors: Vec<_> =
            [file].into_iter().chain(devices.iter().map(AsFd::as_fd)).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("there are too many descriptors"));
        }
        let parts = [IoSlice::new(&packet)];
        retry_on_intr(|| sendmsg(&self.socket, &parts, &mut ancillary, SendFlags::NOSIGNAL))?;
        Ok(())
    }
}

/// The environment variable that tells the helper the mount point.
pub const MOUNT_VARIABLE: &str = "LITEFS_PY_HELPER_MOUNT";
/// The environment variable with the seconds that the next daemon may take to resume the mount.
pub const TIMEOUT_VARIABLE: &str = "LITEFS_PY_HELPER_TIMEOUT";
/// The environment variable that is set if the requests come over `io_uring`.
pub const IO_URING_VARIABLE: &str = "LITEFS_PY_HELPER_IO_URING";

/// A packet, as the helper receives it.
pub(super) enum HelperCommand {
    /// Make this call, and write its errno, or 0, to `answer`.
    Call { call: HelperCall, answer: File, devices: Vec<Device> },
    /// Watch the daemon through its `/proc/<pid>/stat`, and fail the requests on these devices when it dies.
    Watch { stat: File, devices: Vec<Device> },
}

/// Waits for the next packet. Returns `None` if it is invalid or has no descriptor, or if the daemon has closed the socket.
pub(super) fn receive(socket: impl AsFd) -> io::Result<Option<HelperCommand>> {
    let mut packet = vec![0; PACKET_BYTES_MAX];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(&socket, &mut [IoSliceMut::new(&mut packet)], &mut ancillary, RecvFlags::empty())
    })?;
    packet.truncate(received.bytes);
    let Some(RecvAncillaryMessage::ScmRights(mut sent)) = ancillary.drain().next() else {
        return Ok(None);
    };
    let file = sent.next().map(File::from);
    let devices = sent.map(Device::from_fd).collect();
    Ok(match (postcard::from_bytes(&packet), file) {
        (Ok(Some(call)), Some(answer)) => Some(HelperCommand::Call { call, answer, devices }),
        (Ok(None), Some(stat)) => Some(HelperCommand::Watch { stat, devices }),
        _ => None,
    })
}
