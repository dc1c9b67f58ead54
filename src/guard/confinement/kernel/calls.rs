//! The system calls that can change a path, and where their arguments are.

use super::event::Change;

/// Where `struct pt_regs`, the caller's saved registers, has the number of the system call (`asm/ptrace.h`).
pub const NUMBER_OFFSET: i32 = if cfg!(target_arch = "aarch64") { 280 } else { 120 };

/// Where `struct pt_regs` has the first five arguments of the call.
pub const ARGUMENT_OFFSETS: [i32; 5] =
    if cfg!(target_arch = "aarch64") { [272, 8, 16, 24, 32] } else { [112, 104, 96, 56, 72] };

/// A call of `open` with one of these flags is a write.
pub const WRITING_FLAGS: i32 = libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC;

/// How a call tells what it changes.
#[derive(Clone, Copy)]
pub enum Effect {
    Always(Change),
    /// The argument after the path has the flags of `open(2)`.
    OpenFlags,
    /// The argument after the path points to a `struct open_how`, which begins with those flags.
    OpenHow,
    /// The path is within the address of a socket, if that is of the family `AF_UNIX`.
    BindAddress,
}

/// A system call that can change a path.
#[derive(Clone, Copy)]
pub struct Call {
    pub number: libc::c_long,
    /// The position of the argument with the descriptor of the directory. With `None`, it is the working directory.
    pub directory: Option<usize>,
    /// The position of the argument with the path.
    pub path: usize,
    pub effect: Effect,
}

/// A row of the tables below.
const fn call(number: libc::c_long, directory: Option<usize>, path: usize, effect: Effect) -> Call {
    Call { number, directory, path, effect }
}

const WRITES: Effect = Effect::Always(Change::Write);
const CREATES: Effect = Effect::Always(Change::Create);
const MAKES_DIRECTORY: Effect = Effect::Always(Change::MakeDirectory);
const REMOVES: Effect = Effect::Always(Change::Remove);

pub const CALLS: &[Call] = &[
    call(libc::SYS_openat, Some(0), 1, Effect::OpenFlags),
    call(libc::SYS_openat2, Some(0), 1, Effect::OpenHow),
    call(libc::SYS_mkdirat, Some(0), 1, MAKES_DIRECTORY),
    call(libc::SYS_mknodat, Some(0), 1, CREATES),
    call(libc::SYS_renameat, Some(2), 3, CREATES),
    call(libc::SYS_renameat2, Some(2), 3, CREATES),
    call(libc::SYS_linkat, Some(2), 3, CREATES),
    call(libc::SYS_symlinkat, Some(1), 2, CREATES),
    call(libc::SYS_unlinkat, Some(0), 1, REMOVES),
    call(libc::SYS_truncate, None, 0, WRITES),
    call(libc::SYS_fchmodat, Some(0), 1, WRITES),
    call(libc::SYS_fchownat, Some(0), 1, WRITES),
    call(libc::SYS_bind, None, 1, Effect::BindAddress),
];

/// The calls that only x86-64 still has. Newer architectures have only those above.
#[cfg(target_arch = "x86_64")]
pub const OLDER_CALLS: &[Call] = &[
    call(libc::SYS_open, None, 0, Effect::OpenFlags),
    call(libc::SYS_creat, None, 0, CREATES),
    call(libc::SYS_mkdir, None, 0, MAKES_DIRECTORY),
    call(libc::SYS_mknod, None, 0, CREATES),
    call(libc::SYS_rename, None, 1, CREATES),
    call(libc::SYS_link, None, 1, CREATES),
    call(libc::SYS_symlink, None, 1, CREATES),
    call(libc::SYS_unlink, None, 0, REMOVES),
    call(libc::SYS_rmdir, None, 0, REMOVES),
    call(libc::SYS_chmod, None, 0, WRITES),
    call(libc::SYS_chown, None, 0, WRITES),
];
#[cfg(not(target_arch = "x86_64"))]
pub const OLDER_CALLS: &[Call] = &[];
