//! Takes from a thread, and from all that it starts, the right to change files outside some paths (`landlock(7)`). That
//! needs no privileges. The constants and the two structures are those of `linux/landlock.h`.
#![expect(unsafe_code, reason = "neither std nor rustix has these system calls")]

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::PathBuf;

use rustix::fs::{FileType, Mode, OFlags, fstat, open};

const CREATE_RULESET_VERSION: u32 = 1;
const RULE_PATH_BENEATH: u32 = 1;

const WRITE_FILE: u64 = 1 << 1;
/// The rights from `REMOVE_DIR` to `REFER`: to remove, to make and to move each kind of file.
const CHANGE_NAMES: u64 = (1 << 14) - (1 << 4);
const TRUNCATE: u64 = 1 << 14;

/// The first version refuses every move of a file to another directory, which would break applications. Linux 5.19 has
/// the second.
const VERSION_MIN: libc::c_long = 2;
const VERSION_WITH_TRUNCATE: libc::c_long = 3;

#[repr(C, packed)]
struct PathBeneath {
    allowed_access: u64,
    parent_fd: i32,
}

pub(super) fn checked(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

fn version() -> io::Result<libc::c_long> {
    let none = std::ptr::null::<u64>();
    // SAFETY: with this flag, the kernel reads no memory.
    checked(unsafe {
        libc::syscall(libc::SYS_landlock_create_ruleset, none, 0_usize, CREATE_RULESET_VERSION)
    })
}

pub fn is_available() -> bool {
    version().is_ok_and(|version| version >= VERSION_MIN)
}

/// A path that this process cannot reach is skipped. The thread needs `no_new_privs` or `CAP_SYS_ADMIN`.
pub fn restrict_thread(writable: &[PathBuf]) -> io::Result<()> {
    let of_files = WRITE_FILE | if version()? >= VERSION_WITH_TRUNCATE { TRUNCATE } else { 0 };
    let handled = of_files | CHANGE_NAMES;
    // SAFETY: the kernel reads the first field of `landlock_ruleset_attr`, and returns a new descriptor.
    let ruleset = unsafe {
        let create = libc::SYS_landlock_create_ruleset;
        let created = libc::syscall(create, &raw const handled, size_of_val(&handled), 0_u32);
        OwnedFd::from_raw_fd(checked(created)? as i32)
    };
    for path in writable {
        let Ok(top) = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) else { continue };
        let is_directory = FileType::from_raw_mode(fstat(&top)?.st_mode) == FileType::Directory;
        let allowed_access = if is_directory { handled } else { of_files };
        let rule = PathBeneath { allowed_access, parent_fd: top.as_raw_fd() };
        // SAFETY: the kernel only reads the rule, whose descriptor is open.
        let added = checked(unsafe {
            let add = libc::SYS_landlock_add_rule;
            libc::syscall(add, ruleset.as_raw_fd(), RULE_PATH_BENEATH, &raw const rule, 0_u32)
        });
        match added {
            // It is a pipe or a socket, which Landlock does not restrict (`landlock_add_rule(2)`).
            Err(error) if error.raw_os_error() == Some(libc::EBADFD) => {}
            added => _ = added?,
        }
    }
    // SAFETY: it takes no pointer.
    checked(unsafe { libc::syscall(libc::SYS_landlock_restrict_self, ruleset.as_raw_fd(), 0_u32) })
        .map(drop)
}
