//! Learns from the kernel which writes of a confined application have failed
//! (docs/internals/decisions/refused-writes-from-bpf.md).
//!
//! A BPF [`program`] looks at each system call after it has returned, so it can neither delay nor change one. It is
//! built at run time with an [`assembler`], for the [`layouts`] of the running kernel's structures. [`bpf`] loads it
//! and reads its ring buffer. [`FailedWrites`] puts these together, and yields each [`FailedWrite`].

mod assembler;
mod bpf;
mod calls;
mod event;
mod layouts;
mod program;

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use crate::cgroup;
use bpf::Ring;
pub use event::Change;
use event::Header;
use layouts::Layouts;
use program::Selection;
pub use program::UNREPORTED_PROCESS_NAME;

/// Whose calls are watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    /// The descendants of this process, which Landlock confines.
    Descendants,
    /// All processes in the control groups of this machine, among which are those of services.
    ControlGroups,
}

/// A call that has failed in the way in which a confinement refuses one.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct FailedWrite {
    /// The path that the call has named, made absolute. It may have symbolic links.
    pub path: PathBuf,
    pub change: Change,
    /// The caller's real user.
    pub uid: u32,
    /// The caller's control group, relative to the root group. It is empty for [`Callers::Descendants`].
    pub control_group: PathBuf,
}

impl FailedWrite {
    /// Decodes an event of the BPF program. Returns `None` if it is malformed.
    fn parse(event: &[u8]) -> Option<Self> {
        let (header, names) = Header::split(event)?;
        let (of_path, of_group) = names.split_at_checked(header.path_bytes)?;
        // Each list goes upwards, and the first name of a path is what the caller has given.
        let join = |names: &[u8]| -> PathBuf {
            let names = names.rsplit(|byte| *byte == 0).map(OsStr::from_bytes);
            let parts = names.flat_map(|name| std::path::Path::new(name).iter());
            parts.filter(|part| *part != "/").collect()
        };
        Some(Self {
            path: PathBuf::from("/").join(join(of_path)),
            change: header.change,
            uid: header.uid,
            control_group: join(of_group),
        })
    }
}

/// The queue of the writes that have failed since its creation. The kernel drops those for which it has no room.
pub struct FailedWrites {
    ring: Ring,
    /// The program runs for as long as this is open.
    _attachment: OwnedFd,
}

/// The id of this process outside any PID namespace, which is the one that the kernel's structures have.
fn global_pid() -> io::Result<u32> {
    bpf::run_once(bpf::load(&program::own_pid())?.as_fd())
}

/// Fails if this process cannot watch calls.
pub fn check() -> io::Result<()> {
    global_pid().and_then(|_| layouts::check())
}

impl FailedWrites {
    /// Builds, loads and attaches the BPF program. This call blocks.
    pub fn watch(callers: Callers) -> io::Result<Self> {
        let selection = match callers {
            Callers::Descendants => Selection::Descendants { pid: global_pid()? },
            // The id of a control group is the number of its inode (`kernfs_id_ino` in `linux/kernfs.h`).
            Callers::ControlGroups => {
                Selection::ControlGroups { top_id: std::fs::metadata(cgroup::ROOT)?.ino() }
            }
        };
        let ring = Ring::new()?;
        let program = program::failed_writes(&Layouts::read()?, selection, ring.as_fd());
        let attachment = bpf::attach(bpf::load(&program)?.as_fd(), c"sys_exit")?;
        Ok(Self { ring, _attachment: attachment })
    }

    /// Takes the next failed write. Returns `None` if there is none at present.
    pub fn take(&mut self) -> Option<FailedWrite> {
        std::iter::from_fn(|| self.ring.take()).find_map(|event| FailedWrite::parse(&event))
    }
}

/// The descriptor is readable while there is something to take.
impl AsFd for FailedWrites {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ring.as_fd()
    }
}
