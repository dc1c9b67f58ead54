//! Holds a node's mount while its daemon is down, as systemd's fd store does. The daemon sends the descriptors
//! (`sd_pid_notify_with_fds(3)`), and the next daemon inherits them (`sd_listen_fds(3)`).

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

pub struct FdStore {
    /// The socket to which the node sends its descriptors. The path leads through the open directory, because the path
    /// of a socket must be short.
    pub address: PathBuf,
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
        let all = Arc::clone(&stored);
        // The thread ends with this process.
        std::thread::Builder::new().name("fd-store".into()).spawn(move || {
            while let Ok((message, sent)) = receive(&socket) {
                take(&message, sent, &mut all.lock());
            }
        })?;
        Ok(Self { address, _directory: directory, stored })
    }

    pub fn has_mount(&self) -> bool {
        !self.stored.lock().is_empty()
    }

    /// The signal that ends the daemon for a restart. On SIGUSR2, it leaves its mount to the next daemon.
    pub fn restart_signal(&self) -> Signal {
        if self.has_mount() { Signal::USR2 } else { Signal::TERM }
    }

    /// Closes the stored descriptors. Programs that still wait for the mount get errors.
    pub fn clear(&self) {
        self.stored.lock().clear();
    }

    /// Returns a socket from which the next daemon reads the descriptors, and their number, or `None` if there are
    /// none.
    pub fn hand_out(&self) -> io::Result<Option<(OwnedFd, usize)>> {
        let stored = self.stored.lock();
        if stored.is_empty() {
            return Ok(None);
        }
        let (ours, its) = UnixStream::pair()?;
        let descriptors: Vec<BorrowedFd<'_>> = stored.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("there are too many descriptors"));
        }
        sendmsg(&ours, &[IoSlice::new(b"\n")], &mut ancillary, SendFlags::empty())?;
        Ok(Some((its.into(), stored.len())))
    }
}

/// Applies a notification, which consists of lines of `NAME=value`.
fn take(message: &str, sent: Vec<OwnedFd>, stored: &mut Vec<OwnedFd>) {
    let says = |line| message.lines().any(|said| said == line);
    if says("FDSTOREREMOVE=1") {
        stored.clear();
    }
    if says("FDSTORE=1") && stored.len() + sent.len() <= DESCRIPTORS_MAX {
        stored.extend(sent);
    }
}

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
        take("READY=1\n", vec![file()], &mut stored);
        assert!(stored.is_empty());
        take("FDSTORE=1\nFDNAME=a\n", vec![file(), file()], &mut stored);
        take("STATUS=FDSTOREREMOVE=1\n", Vec::new(), &mut stored);
        assert_eq!(stored.len(), 2);
        take("FDSTORE=1\n", (0..DESCRIPTORS_MAX).map(|_| file()).collect(), &mut stored);
        assert_eq!(stored.len(), 2, "too many");
        take("FDSTOREREMOVE=1\n", Vec::new(), &mut stored);
        assert!(stored.is_empty());
    }
}
