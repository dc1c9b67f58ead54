//! The calls that may wait for the mount, and how the daemon passes them to its helper.
//!
//! Each one is a packet on the helper's standard input. Its first descriptor is a pipe for the errno. The connection's
//! descriptors follow only if the call needs them, so that the helper does not keep a dead mount alive.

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
use crate::ring::stay_on;

/// This is enough for any path, and for a batch of notifications.
const PACKET_BYTES_MAX: usize = 16 << 10;
const DESCRIPTORS_MAX: usize = 16;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    /// Sends these notifications to the kernel.
    Notify(Vec<Vec<u8>>),
    /// syncfs(2) for the mount at this path.
    WriteBack(OsString),
    Stat(OsString),
    /// statfs(2) on this core. The kernel never caches that, and takes no lock for it.
    Prod(OsString, usize),
}

impl Call {
    /// Makes the call in this process.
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
                // It fails if the write of any file has failed. The programs of that file are told by their own calls.
                let _ = rustix::fs::syncfs(File::open(path)?);
                Ok(())
            }
            Self::Stat(path) => fs::metadata(path).map(drop),
            Self::Prod(path, core) => {
                stay_on(*core)?;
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
    /// Runs the subcommand `mount-helper` of this program, even if an upgrade has replaced its file.
    pub fn start(
        mount: &std::path::Path,
        resume_timeout: Duration,
        uses_io_uring: bool,
    ) -> io::Result<Self> {
        let (ours, its) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        let mut child = Command::new("/proc/self/exe")
            .arg0("litefs-py")
            .arg("mount-helper")
            // These are no arguments, so that `pkill -f` with a node's directory does not kill the helper as well.
            .env(MOUNT_VARIABLE, mount)
            .env(TIMEOUT_VARIABLE, resume_timeout.as_secs().to_string())
            .envs(uses_io_uring.then_some((IO_URING_VARIABLE, "1")))
            .stdin(its)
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

    /// Has the helper make the call. Returns `None` if it could not.
    pub fn call(&self, call: &Call, devices: &[Device]) -> Option<io::Result<()>> {
        let (mut answer, answering) = io::pipe().ok()?;
        let devices = if matches!(call, Call::Notify(_)) { devices } else { &[] };
        self.send(Some(call), answering.as_fd(), devices).ok()?;
        drop(answering);
        let mut errno = [0; 4];
        answer.read_exact(&mut errno).ok()?;
        Some(match i32::from_ne_bytes(errno) {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        })
    }

    /// Has the helper refuse all requests when this process dies.
    pub fn watch(&self, devices: &[Device]) -> io::Result<()> {
        self.send(None, File::open("/proc/self/stat")?.as_fd(), devices)
    }

    fn send(
        &self,
        call: Option<&Call>,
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

pub const MOUNT_VARIABLE: &str = "LITEFS_PY_HELPER_MOUNT";
/// How many seconds the next daemon may take to resume the mount.
pub const TIMEOUT_VARIABLE: &str = "LITEFS_PY_HELPER_TIMEOUT";
/// It is set if the requests come over `io_uring`.
pub const IO_URING_VARIABLE: &str = "LITEFS_PY_HELPER_IO_URING";

/// A packet, as the helper receives it.
pub(super) enum Order {
    Call { call: Call, answer: File, devices: Vec<Device> },
    Watch { stat: File, devices: Vec<Device> },
}

/// Waits for the next packet. Returns `None` if it is incomplete, or if the daemon has closed the socket.
pub(super) fn receive(socket: impl AsFd) -> io::Result<Option<Order>> {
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
    let devices = sent.map(Device::of).collect();
    Ok(match (postcard::from_bytes(&packet), file) {
        (Ok(Some(call)), Some(answer)) => Some(Order::Call { call, answer, devices }),
        (Ok(None), Some(stat)) => Some(Order::Watch { stat, devices }),
        _ => None,
    })
}
