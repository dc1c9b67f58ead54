//! The program that runs at the end of each system call, at the tracepoint `sys_exit` (`include/trace/events/syscalls.h`).
//!
//! For a write that has been refused, it sends a record with the whole path. It has to find that in the kernel, because
//! the caller may be gone before anybody could look at its directory in `/proc`.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;

use super::assembler::Register::{Frame, R0, R1, R2, R3, R6, R7, R8, R9};
use super::assembler::{Assembler, Helper, Instruction, Label, Register, Test};
use super::layouts::Layouts;

/// Where `struct pt_regs` has the number of a call and its first five arguments (`asm/ptrace.h`).
const REGISTERS: (i32, [i32; 5]) = if cfg!(target_arch = "aarch64") {
    (280, [272, 8, 16, 24, 32])
} else {
    (120, [112, 104, 96, 56, 72])
};

const WRITING_FLAGS: i32 = libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC;

/// The program has no loops, so it gives up on what lies deeper.
const ANCESTORS_MAX: usize = 24;
const DIRECTORIES_MAX: usize = 40;
const CONTROL_GROUPS_MAX: usize = 8;

/// A record has four numbers of 8 bytes at these offsets, and then names that each end with a zero byte.
const CHANGE: i16 = 0;
const USER: i16 = 8;
const PATH_BYTES: i16 = 16;
const NAMES_BYTES: i16 = 24;
const NAMES: i32 = 32;
const NAME_BYTES_MAX: i32 = 1024;
const RECORD_BYTES: i32 = NAMES + 2 * NAME_BYTES_MAX;

/// The places on the stack.
const SCRATCH: i16 = -8;
const SAVED_CHANGE: i16 = -16;
const SAVED_DIRECTORY: i16 = -24;
const SAVED_PATH: i16 = -32;

/// The calls of the descendants of a process with this name are ignored.
pub const IGNORED_ANCESTOR: &CStr = c"app-exec";

/// What a program has tried to do to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// It fails anyway unless the file exists.
    Write,
    /// It writes or replaces the file, or creates it.
    Create,
    MakeDirectory,
    /// It fails anyway unless the file exists.
    Remove,
}

const CHANGES: [Change; 4] = [Change::Write, Change::Create, Change::MakeDirectory, Change::Remove];

/// The numbers of a record.
pub struct Header {
    pub change: Change,
    pub uid: u32,
    /// So many bytes of the names are those of the path, and the others those of the control group.
    pub path_bytes: usize,
}

impl Header {
    /// Returns the header and the names.
    pub fn split(record: &[u8]) -> Option<(Self, &[u8])> {
        let number = |offset: i16| {
            let bytes = record.get(usize::from(offset.unsigned_abs())..)?.first_chunk()?;
            Some(u32::from_le_bytes(*bytes) as usize)
        };
        let change = number(CHANGE)?;
        let header = Self {
            change: CHANGES.into_iter().find(|it| *it as usize == change)?,
            uid: number(USER)? as u32,
            path_bytes: number(PATH_BYTES)?,
        };
        Some((header, record.get(NAMES as usize..)?.get(..number(NAMES_BYTES)?)?))
    }
}

/// Whose calls are sent.
#[derive(Debug, Clone, Copy)]
pub enum Selection {
    Descendants { pid: u32 },
    ControlGroups { top_id: u64 },
}

/// How a call tells what it changes.
#[derive(Clone, Copy)]
enum Effect {
    Always(Change),
    /// The argument after the path has the flags of `open(2)`.
    ByFlags,
    /// The argument after the path points to them.
    ByOpenHow,
    /// The path is within the address of a socket, if that is of the family `AF_UNIX`.
    ByAddress,
}

/// The number of a call, the positions of the arguments with its directory and its path, and its effect.
type Call = (libc::c_long, Option<usize>, usize, Effect);

const WRITES: Effect = Effect::Always(Change::Write);
const CREATES: Effect = Effect::Always(Change::Create);
const MAKES_DIRECTORY: Effect = Effect::Always(Change::MakeDirectory);
const REMOVES: Effect = Effect::Always(Change::Remove);

const CALLS: &[Call] = &[
    (libc::SYS_openat, Some(0), 1, Effect::ByFlags),
    (libc::SYS_openat2, Some(0), 1, Effect::ByOpenHow),
    (libc::SYS_mkdirat, Some(0), 1, MAKES_DIRECTORY),
    (libc::SYS_mknodat, Some(0), 1, CREATES),
    (libc::SYS_renameat, Some(2), 3, CREATES),
    (libc::SYS_renameat2, Some(2), 3, CREATES),
    (libc::SYS_linkat, Some(2), 3, CREATES),
    (libc::SYS_symlinkat, Some(1), 2, CREATES),
    (libc::SYS_unlinkat, Some(0), 1, REMOVES),
    (libc::SYS_truncate, None, 0, WRITES),
    (libc::SYS_fchmodat, Some(0), 1, WRITES),
    (libc::SYS_fchownat, Some(0), 1, WRITES),
    (libc::SYS_bind, None, 1, Effect::ByAddress),
];

/// Newer processors have only the calls above.
#[cfg(target_arch = "x86_64")]
const OLDER_CALLS: &[Call] = &[
    (libc::SYS_open, None, 0, Effect::ByFlags),
    (libc::SYS_creat, None, 0, CREATES),
    (libc::SYS_mkdir, None, 0, MAKES_DIRECTORY),
    (libc::SYS_mknod, None, 0, CREATES),
    (libc::SYS_rename, None, 1, CREATES),
    (libc::SYS_link, None, 1, CREATES),
    (libc::SYS_symlink, None, 1, CREATES),
    (libc::SYS_unlink, None, 0, REMOVES),
    (libc::SYS_rmdir, None, 0, REMOVES),
    (libc::SYS_chmod, None, 0, WRITES),
    (libc::SYS_chown, None, 0, WRITES),
];
#[cfg(not(target_arch = "x86_64"))]
const OLDER_CALLS: &[Call] = &[];

/// A program that returns the id of the process that runs it.
pub fn own_pid() -> Vec<Instruction> {
    let mut code = Assembler::default();
    code.call(Helper::GetCurrentPidTgid);
    code.shift_right(R0, 32);
    code.exit();
    code.finish()
}

pub fn failed_writes(
    layouts: &Layouts,
    selection: Selection,
    ring: BorrowedFd<'_>,
) -> Vec<Instruction> {
    let mut code = Assembler::default();
    let (end, discard) = (code.label(), code.label());
    let mut program = Program { code, layouts, selection, end, discard };
    program.select_error();
    program.select_call();
    program.select_caller();
    program.begin_record(ring);
    program.append_path();
    program.append_control_group();
    program.finish()
}

/// From [`Self::select_caller`] on, `R6` has the task, and from [`Self::begin_record`] on, `R7` has the record.
struct Program<'a> {
    code: Assembler,
    layouts: &'a Layouts,
    selection: Selection,
    end: Label,
    /// The end for a record that has been begun, but is not sent.
    discard: Label,
}

impl Program<'_> {
    /// It gives 0 for an address that cannot be read.
    fn read_with(&mut self, helper: Helper, bytes: i32, to: Register, from: (Register, i32)) {
        self.code.set(R3, from.0);
        self.code.add(R3, from.1);
        self.code.set(R1, 0);
        self.code.store(Frame, SCRATCH, R1);
        self.code.set(R1, Frame);
        self.code.add(R1, i32::from(SCRATCH));
        self.code.set(R2, bytes);
        self.code.call(helper);
        self.code.load(to, Frame, SCRATCH);
    }

    /// Reads 8 bytes of the kernel's memory.
    fn read(&mut self, to: Register, base: Register, offset: i32) {
        self.read_with(Helper::ProbeReadKernel, 8, to, (base, offset));
    }

    /// Nearly all calls leave the program here. Both confinements refuse a move between directories with EXDEV.
    fn select_error(&mut self) {
        let failed = self.code.label();
        self.code.load(R0, R1, 8);
        self.code.jump_if(R0, Test::Equal, -libc::EROFS, failed);
        self.code.jump_if(R0, Test::Equal, -libc::EXDEV, failed);
        if matches!(self.selection, Selection::Descendants { .. }) {
            self.code.jump_if(R0, Test::Equal, -libc::EACCES, failed);
        }
        self.code.jump(self.end);
        self.code.place(failed);
    }

    /// Saves the change, the directory and the address of the path on the stack.
    fn select_call(&mut self) {
        let (of_number, arguments) = REGISTERS;
        let found = self.code.label();
        self.code.load(R6, R1, 0);
        self.read(R7, R6, of_number);
        for (number, directory, path, effect) in CALLS.iter().chain(OLDER_CALLS).copied() {
            let other = self.code.label();
            self.code.jump_if(R7, Test::Unequal32, number as i32, other);
            match directory {
                Some(position) => self.read(R8, R6, arguments[position]),
                None => self.code.set(R8, libc::AT_FDCWD),
            }
            self.read(R9, R6, arguments[path]);
            match effect {
                Effect::Always(change) => self.code.set(R7, change as i32),
                Effect::ByFlags | Effect::ByOpenHow => {
                    self.read(R0, R6, arguments[path + 1]);
                    if matches!(effect, Effect::ByOpenHow) {
                        self.read_with(Helper::ProbeReadUser, 8, R0, (R0, 0));
                    }
                    self.code.set(R7, Change::Create as i32);
                    self.code.jump_if(R0, Test::HasAnyBit, libc::O_CREAT, found);
                    self.code.set(R7, Change::Write as i32);
                    self.code.and(R0, WRITING_FLAGS);
                    self.code.jump_if(R0, Test::Equal, 0, self.end);
                }
                Effect::ByAddress => {
                    self.read_with(Helper::ProbeReadUser, 2, R0, (R9, 0));
                    self.code.jump_if(R0, Test::Unequal, libc::AF_UNIX, self.end);
                    self.code.add(R9, 2);
                    self.code.set(R7, Change::Create as i32);
                }
            }
            self.code.jump(found);
            self.code.place(other);
        }
        self.code.jump(self.end);
        self.code.place(found);
        self.code.store(Frame, SAVED_CHANGE, R7);
        self.code.store(Frame, SAVED_DIRECTORY, R8);
        self.code.store(Frame, SAVED_PATH, R9);
    }

    fn select_caller(&mut self) {
        let selected = self.code.label();
        let ignored = IGNORED_ANCESTOR.to_bytes().first_chunk().copied().unwrap_or_default();
        self.code.call(Helper::GetCurrentTask);
        self.code.set(R6, R0);
        self.code.set(R8, R0);
        self.code.set_wide(R9, u64::from_ne_bytes(ignored));
        for _ in 0..ANCESTORS_MAX {
            self.read(R8, R8, self.layouts.task_real_parent);
            self.read(R0, R8, self.layouts.task_comm);
            self.code.jump_if(R0, Test::Equal, R9, self.end);
            if let Selection::Descendants { pid } = self.selection {
                self.read(R0, R8, self.layouts.task_tgid);
                self.code.jump_if(R0, Test::Equal32, pid.cast_signed(), selected);
            }
        }
        if matches!(self.selection, Selection::Descendants { .. }) {
            self.code.jump(self.end);
        }
        self.code.place(selected);
    }

    fn begin_record(&mut self, ring: BorrowedFd<'_>) {
        self.code.set_map(R1, ring);
        self.code.set(R2, RECORD_BYTES);
        self.code.set(R3, 0);
        self.code.call(Helper::RingbufReserve);
        self.code.jump_if(R0, Test::Equal, 0, self.end);
        self.code.set(R7, R0);
        self.code.load(R0, Frame, SAVED_CHANGE);
        self.code.store(R7, CHANGE, R0);
        self.code.call(Helper::GetCurrentUidGid);
        self.code.store(R7, USER, R0);
        self.code.set(R0, 0);
        self.code.store(R7, NAMES_BYTES, R0);
    }

    /// Appends the string at the address in `R3` to the names.
    fn append(&mut self, helper: Helper) {
        self.code.load(R2, R7, NAMES_BYTES);
        self.code.jump_if(R2, Test::Greater, NAME_BYTES_MAX, self.discard);
        self.code.set(R1, R7);
        self.code.add(R1, NAMES);
        self.code.add(R1, R2);
        self.code.set(R2, NAME_BYTES_MAX);
        self.code.call(helper);
        self.code.jump_if(R0, Test::SignedAtMost, 0, self.discard);
        self.code.load(R1, R7, NAMES_BYTES);
        self.code.add(R1, R0);
        self.code.store(R7, NAMES_BYTES, R1);
    }

    /// Puts the address of the `struct path` at which the caller's path begins into `R8`, as `path_init` in `fs/namei.c`.
    fn find_start(&mut self) {
        let Layouts { task_fs, fs_root, fs_pwd, task_files, files_fdt, .. } = *self.layouts;
        let [relative, by_descriptor, found] = [(); 3].map(|()| self.code.label());
        self.read(R8, R6, task_fs);
        self.code.load(R0, R7, NAMES as i16);
        self.code.and(R0, 0xff);
        self.code.jump_if(R0, Test::Unequal, i32::from(b'/'), relative);
        self.code.add(R8, fs_root);
        self.code.jump(found);
        self.code.place(relative);
        self.code.load(R9, Frame, SAVED_DIRECTORY);
        self.code.jump_if(R9, Test::Unequal32, libc::AT_FDCWD, by_descriptor);
        self.code.add(R8, fs_pwd);
        self.code.jump(found);
        self.code.place(by_descriptor);
        self.read(R8, R6, task_files);
        self.read(R8, R8, files_fdt);
        self.read(R8, R8, self.layouts.fdtable_fd);
        self.code.and(R9, i32::MAX);
        self.code.shift_left(R9, 3);
        self.code.add(R8, R9);
        self.read(R8, R8, 0);
        self.code.add(R8, self.layouts.file_f_path);
        self.code.place(found);
    }

    /// Appends the caller's path, and the directories from its start upwards, as `__prepend_path` in `fs/d_path.c`.
    fn append_path(&mut self) {
        let at = self.layouts;
        self.code.load(R3, Frame, SAVED_PATH);
        self.append(Helper::ProbeReadUserStr);
        self.find_start();
        // `R9` has the `struct vfsmount`, which is a field of a `struct mount`, and `R8` has the entry.
        self.read(R9, R8, at.path_mnt);
        self.read(R8, R8, at.path_dentry);
        let top = self.code.label();
        for _ in 0..DIRECTORIES_MAX {
            let (within_mount, next) = (self.code.label(), self.code.label());
            self.read(R0, R9, at.vfsmount_mnt_root);
            self.code.jump_if(R0, Test::Unequal, R8, within_mount);
            self.read(R8, R9, at.mount_mnt_mountpoint - at.mount_mnt);
            self.read(R0, R9, at.mount_mnt_parent - at.mount_mnt);
            self.code.add(R0, at.mount_mnt);
            self.code.jump_if(R0, Test::Equal, R9, top);
            self.code.set(R9, R0);
            self.code.jump(next);
            self.code.place(within_mount);
            self.read(R3, R8, at.dentry_d_name_name);
            self.append(Helper::ProbeReadKernelStr);
            self.read(R8, R8, at.dentry_d_parent);
            self.code.place(next);
        }
        self.code.jump(self.discard);
        self.code.place(top);
        self.code.load(R0, R7, NAMES_BYTES);
        self.code.store(R7, PATH_BYTES, R0);
    }

    /// Appends the control groups from the caller's upwards. A caller in another container never comes to the top one.
    fn append_control_group(&mut self) {
        let Selection::ControlGroups { top_id } = self.selection else { return };
        let top = self.code.label();
        self.read(R8, R6, self.layouts.task_cgroups);
        self.read(R8, R8, self.layouts.css_set_dfl_cgrp);
        for _ in 0..CONTROL_GROUPS_MAX {
            self.read(R9, R8, self.layouts.cgroup_kn);
            self.read(R0, R9, self.layouts.kernfs_node_id);
            self.code.set_wide(R1, top_id);
            self.code.jump_if(R0, Test::Equal, R1, top);
            self.read(R3, R9, self.layouts.kernfs_node_name);
            self.append(Helper::ProbeReadKernelStr);
            // The field `self` is the first of a `struct cgroup`, so its parent is the parent group.
            self.read(R8, R8, self.layouts.cgroup_self_parent);
        }
        self.code.jump(self.discard);
        self.code.place(top);
    }

    fn finish(mut self) -> Vec<Instruction> {
        self.end_record(Helper::RingbufSubmit);
        self.code.jump(self.end);
        self.code.place(self.discard);
        self.end_record(Helper::RingbufDiscard);
        self.code.place(self.end);
        self.code.set(R0, 0);
        self.code.exit();
        self.code.finish()
    }

    fn end_record(&mut self, helper: Helper) {
        self.code.set(R1, R7);
        self.code.set(R2, 0);
        self.code.call(helper);
    }
}
