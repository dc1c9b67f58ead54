//! Shows which paths a command is about to write (`seccomp_unotify(2)`), because Landlock does not tell what it refuses.
//!
//! Each such call waits until its path has been read, and then continues unchanged. Nothing here decides about access.
//! Reads, writes to open files and all other calls do not wait.
#![expect(unsafe_code, reason = "neither std nor rustix has these system calls")]

use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use libc::{seccomp_data, seccomp_notif, sock_filter};

use super::Change;
use super::landlock::checked;

/// `AUDIT_ARCH_*` of `linux/audit.h`. Both are little-endian. On other processors, no call matches.
const ARCHITECTURE: u32 = if cfg!(target_arch = "aarch64") { 0xC000_00B7 } else { 0xC000_003E };

/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP` of `linux/seccomp.h`: both threads stay on one processor.
const SYNC_WAKE_UP: u64 = 1;

const WRITING_FLAGS: i32 = libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC;

enum Effect {
    /// The argument at this position has the flags of `open(2)`.
    ByFlags(usize),
    Always(Change),
}

/// A system call, with the positions of its arguments.
struct Call {
    number: libc::c_long,
    directory: Option<usize>,
    path: usize,
    effect: Effect,
}

const fn call(number: libc::c_long, directory: Option<usize>, path: usize, effect: Effect) -> Call {
    Call { number, directory, path, effect }
}

const CALLS: &[Call] = &[
    call(libc::SYS_openat, Some(0), 1, Effect::ByFlags(2)),
    call(libc::SYS_mkdirat, Some(0), 1, Effect::Always(Change::MakeDirectory)),
    call(libc::SYS_renameat, Some(2), 3, Effect::Always(Change::Create)),
    call(libc::SYS_renameat2, Some(2), 3, Effect::Always(Change::Create)),
    #[cfg(target_arch = "x86_64")]
    call(libc::SYS_open, None, 0, Effect::ByFlags(1)),
    #[cfg(target_arch = "x86_64")]
    call(libc::SYS_creat, None, 0, Effect::Always(Change::Create)),
    #[cfg(target_arch = "x86_64")]
    call(libc::SYS_mkdir, None, 0, Effect::Always(Change::MakeDirectory)),
    #[cfg(target_arch = "x86_64")]
    call(libc::SYS_rename, None, 1, Effect::Always(Change::Create)),
];

/// A classic BPF program (`seccomp(2)`).
fn filter() -> Vec<sock_filter> {
    let instruction = |code: u32, k: u32, jt, jf| sock_filter { code: code as u16, jt, jf, k };
    let load = |offset: usize| {
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32, 0, 0)
    };
    let jump =
        |test: u32, k, if_so, otherwise| instruction(libc::BPF_JMP | test, k, if_so, otherwise);
    let [allow, notify] = [libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_USER_NOTIF]
        .map(|action| instruction(libc::BPF_RET, action, 0, 0));
    let mut program = vec![
        load(offset_of!(seccomp_data, arch)),
        jump(libc::BPF_JEQ, ARCHITECTURE, 1, 0),
        allow,
        load(offset_of!(seccomp_data, nr)),
    ];
    for call in CALLS {
        let body = match call.effect {
            Effect::ByFlags(position) => vec![
                load(offset_of!(seccomp_data, args) + position * size_of::<u64>()),
                jump(libc::BPF_JSET, WRITING_FLAGS.cast_unsigned(), 0, 1),
                notify,
                allow,
            ],
            Effect::Always(_) => vec![notify],
        };
        program.push(jump(libc::BPF_JEQ, call.number.cast_unsigned() as u32, 0, body.len() as u8));
        program.extend(body);
    }
    program.push(allow);
    program
}

/// The writes that a thread and all its later children attempt. These wait for [`Self::next`], so the thread itself must
/// open nothing for writing.
pub struct Attempts(OwnedFd);

impl Attempts {
    /// The thread needs `no_new_privs` or `CAP_SYS_ADMIN`. It fails below another listener, as in some containers.
    pub fn of_thread() -> io::Result<Self> {
        let mut filter = filter();
        let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
        // Once a call has been received, only a fatal signal interrupts it. The filter is no sandbox, so it asks for no
        // mitigations of speculation.
        let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER
            | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV
            | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
        // SAFETY: the kernel copies the program, and returns a new descriptor. The ioctl takes no pointer.
        unsafe {
            let set = libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                flags,
                &raw const program,
            );
            let listener = OwnedFd::from_raw_fd(checked(set)? as i32);
            // Before Linux 6.6 it fails, and a call waits a little longer.
            libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SET_FLAGS, SYNC_WAKE_UP);
            Ok(Self(listener))
        }
    }

    /// Waits for a call, shows its absolute path to `note`, and lets it continue.
    pub fn next(&self, note: impl FnOnce(PathBuf, Change)) {
        let listener = self.0.as_raw_fd();
        let data = seccomp_data { nr: 0, arch: 0, instruction_pointer: 0, args: [0; 6] };
        let mut notice = seccomp_notif { id: 0, pid: 0, flags: 0, data };
        // SAFETY: the kernel fills the structure, whose size is part of the request.
        if unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notice) } != 0 {
            // A signal has interrupted this thread or the caller.
            return;
        }
        if let Some((path, change)) = read(&notice) {
            note(path, change);
        }
        let flags = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;
        let answer = libc::seccomp_notif_resp { id: notice.id, val: 0, error: 0, flags };
        // SAFETY: the kernel only reads the structure.
        while unsafe { libc::ioctl(listener, libc::SECCOMP_IOCTL_NOTIF_SEND, &raw const answer) } != 0
            // Otherwise the caller has been killed.
            && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
        {}
    }
}

/// Returns `None` if the caller's memory cannot be read.
fn read(seccomp_notif { pid, data, .. }: &seccomp_notif) -> Option<(PathBuf, Change)> {
    let call = CALLS.iter().find(|call| call.number == libc::c_long::from(data.nr))?;
    let change = match call.effect {
        Effect::ByFlags(position) if data.args[position] as i32 & libc::O_CREAT == 0 => {
            Change::Write
        }
        Effect::ByFlags(_) => Change::Create,
        Effect::Always(change) => change,
    };
    let memory = File::open(format!("/proc/{pid}/mem")).ok()?;
    let mut bytes = [0; libc::PATH_MAX as usize];
    let len = memory.read_at(&mut bytes, data.args[call.path]).ok()?;
    let path =
        Path::new(OsStr::from_bytes(CStr::from_bytes_until_nul(&bytes[..len]).ok()?.to_bytes()));
    if path.is_absolute() {
        return Some((path.to_owned(), change));
    }
    let link = match call.directory.map(|position| data.args[position] as i32) {
        None | Some(libc::AT_FDCWD) => format!("/proc/{pid}/cwd"),
        Some(descriptor) => format!("/proc/{pid}/fd/{descriptor}"),
    };
    Some((fs::read_link(link).ok()?.join(path), change))
}
