//! Learns from the kernel which writes of an instance have failed (docs/internals/decisions/refused-writes-from-bpf.md).
//!
//! A BPF [`program`] looks at each system call after it has returned, so it can neither delay nor change one. It is made
//! with an [`assembler`] for the [`layouts`] of the running kernel, and [`bpf`] loads it and reads its records.

mod assembler;
mod bpf;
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
use layouts::Layouts;
pub use program::{Change, IGNORED_ANCESTOR};
use program::{Header, Selection};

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
    /// It is absolute, and may have links.
    pub path: PathBuf,
    pub change: Change,
    /// The caller's real user.
    pub uid: u32,
    /// The caller's control group, below the top one. It is empty for [`Callers::Descendants`].
    pub control_group: PathBuf,
}

impl FailedWrite {
    fn parse(record: &[u8]) -> Option<Self> {
        let (header, names) = Header::split(record)?;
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

/// The failed writes since its creation. The kernel drops those for which it has no room.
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
    /// Blocks.
    pub fn watch(callers: Callers) -> io::Result<Self> {
        let selection = match callers {
            Callers::Descendants => Selection::Descendants { pid: global_pid()? },
            // The id of a control group is the number of its inode (`kernfs_id_ino` in `linux/kernfs.h`).
            Callers::ControlGroups => {
                Selection::ControlGroups { top_id: std::fs::metadata(cgroup::ROOT)?.ino() }
            }
        };
        let ring = Ring::new()?;
        let program = program::failed_writes(&Layouts::of_kernel()?, selection, ring.as_fd());
        let attachment = bpf::attach(bpf::load(&program)?.as_fd(), c"sys_exit")?;
        Ok(Self { ring, _attachment: attachment })
    }

    /// Returns `None` if there is none at present.
    pub fn take(&mut self) -> Option<FailedWrite> {
        std::iter::from_fn(|| self.ring.take()).find_map(|record| FailedWrite::parse(&record))
    }
}

/// It is readable while there is something to take.
impl AsFd for FailedWrites {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ring.as_fd()
    }
}
