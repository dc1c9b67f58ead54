//! Keeps a node's FUSE mount alive while its daemon is down, as systemd's file descriptor store does.
//!
//! The kernel aborts a FUSE connection when its last descriptor is closed. While another process holds a copy, programs
//! only wait, and the next daemon can answer them. `litefs-py dev` and `litefs-py node --restart` run without systemd,
//! so they have an [`FdStore`] for each node. It speaks systemd's protocol: the daemon sends the descriptors to the
//! notification socket (`sd_pid_notify_with_fds(3)`), and the next daemon inherits them (`sd_listen_fds(3)`).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::Signal;

/// The most descriptors that a node may store. It has one for each FUSE worker.
pub const DESCRIPTORS_MAX: usize = 8;

/// The longest message, in bytes.
const MESSAGE_BYTES_MAX: usize = 4096;

/// The stored descriptors of one node, and the socket on which a thread receives them.
pub struct FdStore {
    /// The path of the socket, for the daemon's `NOTIFY_SOCKET`. It leads through `/proc/PID/fd` and the open
    /// directory, because the path of a socket must be short.
    pub address: PathBuf,
    /// The directory of the socket, which has to stay open for `address` to be valid.
    _directory: std::fs::File,
    stored: Arc<Mutex<Vec<OwnedFd>>>,
}

impl FdStore {
    /// Creates the socket in `directory`, and listens on it.
    pub fn start(directory: &Path) -> io::Result<Self> {
        let options = libc::O_PATH | libc::O_DIRECTORY;
        let directory =
            std::fs::File::options().read(true).custom_flags(options).open(directory)?;
        let address = PathBuf::from(format!("/proc/{}/fd", std::process::id()))
            .join(directory.as_raw_fd().to_string())
            .join("notify.sock");
        match std::fs::remove_file(&address) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let socket = UnixDatagram::bind(&address)?;
        let stored = Arc::new(Mutex::new(Vec::new()));
        let stored_for_thread = Arc::clone(&stored);
        // The thread ends with this process.
        std::thread::Builder::new().name("fd-store".into()).spawn(move || {
            while let Ok((message, sent)) = receive(&socket) {
                apply_notification(&message, sent, &mut stored_for_thread.lock());
            }
        })?;
        Ok(Self { address, _directory: directory, stored })
    }

    /// Returns whether the descriptors of a mount are stored.
    pub fn has_mount(&self) -> bool {
        !self.stored.lock().is_empty()
    }

    /// Returns the signal that ends the daemon for a restart. On SIGUSR2, it leaves its mount to the next daemon.
    pub fn restart_signal(&self) -> Signal {
        if self.has_mount() { Signal::USR2 } else { Signal::TERM }
    }

    /// Closes the stored descriptors. Programs that still wait for the mount get errors.
    pub fn clear(&self) {
        self.stored.lock().clear();
    }

    /// Sends copies of the descriptors into a socket pair. Returns the other end, which becomes the next daemon's
    /// standard input, and the number of descriptors. Returns `None` if there are none.
    pub fn hand_out(&self) -> io::Result<Option<(OwnedFd, usize)>> {
        let stored = self.stored.lock();
        if stored.is_empty() {
            return Ok(None);
        }
        let (ours, theirs) = UnixStream::pair()?;
        let descriptors: Vec<BorrowedFd<'_>> = stored.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("there are too many descriptors"));
        }
        // Descriptors can only be sent together with at least one byte.
        sendmsg(&ours, &[IoSlice::new(b"\n")], &mut ancillary, SendFlags::empty())?;
        Ok(Some((theirs.into(), stored.len())))
    }
}

/// Applies a notification, which consists of lines of `NAME=value`, and came with the descriptors `sent`.
fn apply_notification(message: &str, sent: Vec<OwnedFd>, stored: &mut Vec<OwnedFd>) {
    let has_line = |wanted| message.lines().any(|line| line == wanted);
    if has_line("FDSTOREREMOVE=1") {
        stored.clear();
    }
    if has_line("FDSTORE=1") && stored.len() + sent.len() <= DESCRIPTORS_MAX {
        stored.extend(sent);
    }
}

/// Waits for the next notification, and returns its text and its descriptors.
fn receive(socket: &UnixDatagram) -> io::Result<(String, Vec<OwnedFd>)> {
    let mut message = vec![0; MESSAGE_BYTES_MAX];
    let (len, sent) = receive_with(socket, &mut message, RecvFlags::CMSG_CLOEXEC)?;
    message.truncate(len);
    Ok((String::from_utf8_lossy(&message).into_owned(), sent))
}

/// Reads what [`FdStore::hand_out`] has sent to standard input. The descriptors stay open across `exec`.
pub fn take_from_stdin() -> io::Result<Vec<OwnedFd>> {
    Ok(receive_with(io::stdin(), &mut [0], RecvFlags::empty())?.1)
}

/// Receives one message into `message`. Returns its length, and the descriptors that came with it.
fn receive_with(
    socket: impl AsFd,
    message: &mut [u8],
    flags: RecvFlags,
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(socket, &mut [IoSliceMut::new(message)], &mut ancillary, flags)?;
    let sent = ancillary.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(sent) => Some(sent),
        _ => None,
    });
    Ok((received.bytes, sent.flatten().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_kept_until_they_are_removed() {
        let file = || OwnedFd::from(tempfile::tempfile().unwrap());
        let mut stored = Vec::new();
        apply_notification("READY=1\n", vec![file()], &mut stored);
        assert!(stored.is_empty());
        apply_notification("FDSTORE=1\nFDNAME=a\n", vec![file(), file()], &mut stored);
        apply_notification("STATUS=FDSTOREREMOVE=1\n", Vec::new(), &mut stored);
        assert_eq!(stored.len(), 2);
        apply_notification(
            "FDSTORE=1\n",
            (0..DESCRIPTORS_MAX).map(|_| file()).collect(),
            &mut stored,
        );
        assert_eq!(stored.len(), 2, "too many");
        apply_notification("FDSTOREREMOVE=1\n", Vec::new(), &mut stored);
        assert!(stored.is_empty());
    }
}
