//! Builds the BPF program that reports the refused writes of a confined application.
//!
//! A *confinement* (Landlock, or systemd's read-only mounts) lets the application write only to some paths. To name a
//! refused path for the user, the program runs at the end of each system call, at the tracepoint `sys_exit`
//! (`include/trace/events/syscalls.h`). It filters by the error, the call and the caller, and then sends an *event*
//! with the whole path through a ring buffer. It has to find that path in the kernel, because the caller may be gone
//! before anybody could look at its working directory in `/proc`.
//!
//! [`failed_writes`] lists the steps of the program, and [`Header::split`] decodes an event.
//!
//! An event has four numbers, and then *names* that each end with a zero byte. Suppose that a service with the working
//! directory `/srv/app` fails to create `logs/a`. The names are then:
//!
//! 1. the path as the caller gave it, `logs/a`;
//! 2. the directories from where that path starts up to the root, `app` and `srv`;
//! 3. the caller's control groups, also upwards, such as `app.service` and `system.slice`. A command's event has none.
//!
//! The Rust code here only *emits* instructions. A Rust `if` or `for` runs while the program is built, and a `jump_if`
//! runs in the kernel. `R0` is for passing values, and the comments say what the other registers hold.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;

use super::assembler::Register::{Frame, R0, R1, R2, R3, R6, R7, R8, R9};
use super::assembler::{Assembler, Helper, Instruction, JumpCondition, Label, Register};
use super::layouts::Layouts;

/// Where `struct pt_regs`, the caller's saved registers, has the number of the system call (`asm/ptrace.h`).
const NUMBER_OFFSET: i32 = if cfg!(target_arch = "aarch64") { 280 } else { 120 };

/// Where `struct pt_regs` has the first five arguments of the call.
const ARGUMENT_OFFSETS: [i32; 5] =
    if cfg!(target_arch = "aarch64") { [272, 8, 16, 24, 32] } else { [112, 104, 96, 56, 72] };

/// A call of `open` with one of these flags is a write.
const WRITING_FLAGS: i32 = libc::O_WRONLY | libc::O_RDWR | libc::O_CREAT | libc::O_TRUNC;

/// The program has no loops, so it follows only this many parent processes, directories and control groups.
const ANCESTORS_MAX: usize = 24;
const DIRECTORIES_MAX: usize = 40;
const CONTROL_GROUPS_MAX: usize = 8;

// These are the offsets within an event. Each of the four numbers takes 8 bytes.
/// The [`Change`], as a number.
const CHANGE: i16 = 0;
/// The caller's uid in the lower half, and its gid in the upper one.
const USER: i16 = 8;
/// How many bytes of the names belong to the path.
const PATH_BYTES: i16 = 16;
/// How many bytes of names there are in all.
const NAMES_BYTES: i16 = 24;
const NAMES: i32 = 32;

/// The limit on one name, and on the bytes of all names before it. So an event needs room for twice as much.
const NAME_BYTES_MAX: i32 = 1024;
const EVENT_BYTES: i32 = NAMES + 2 * NAME_BYTES_MAX;

/// The offsets of the program's variables on its stack.
const SCRATCH: i16 = -8;
const SAVED_CHANGE: i16 = -16;
const SAVED_DIRECTORY: i16 = -24;
const SAVED_PATH: i16 = -32;

/// The calls of the descendants of a process with this name are ignored. Those are the commands of `litefs-py app exec`.
/// It has to have exactly 8 bytes, because the program compares it as one number.
pub const IGNORED_ANCESTOR: &CStr = c"app-exec";

/// What a program has tried to do to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// It changes an existing file, and would fail anyway if that is missing.
    Write,
    /// It writes or replaces the file, or creates it.
    Create,
    MakeDirectory,
    /// It removes an existing file or directory, and would fail anyway if that is missing.
    Remove,
}

const CHANGES: [Change; 4] = [Change::Write, Change::Create, Change::MakeDirectory, Change::Remove];

/// The numbers at the beginning of an event.
pub struct Header {
    pub change: Change,
    pub uid: u32,
    /// So many bytes at the beginning of the names are those of the path. The rest are those of the control groups.
    pub path_bytes: usize,
}

impl Header {
    /// Splits an event into its header and its names. Returns `None` if it is malformed.
    pub fn split(event: &[u8]) -> Option<(Self, &[u8])> {
        let number = |offset: i16| {
            let bytes = event.get(usize::from(offset.unsigned_abs())..)?.first_chunk()?;
            Some(u32::from_le_bytes(*bytes) as usize)
        };
        let change = number(CHANGE)?;
        let header = Self {
            change: CHANGES.into_iter().find(|it| *it as usize == change)?,
            uid: number(USER)? as u32,
            path_bytes: number(PATH_BYTES)?,
        };
        Some((header, event.get(NAMES as usize..)?.get(..number(NAMES_BYTES)?)?))
    }
}

/// Whose calls are reported.
#[derive(Debug, Clone, Copy)]
pub enum Selection {
    /// The descendants of this process. It is for a command, which runs under Landlock.
    Descendants { pid: u32 },
    /// All processes at and below the control group with this id. It is for services, which have read-only mounts.
    ControlGroups { top_id: u64 },
}

/// How a call tells what it changes.
#[derive(Clone, Copy)]
enum Effect {
    Always(Change),
    /// The argument after the path has the flags of `open(2)`.
    ByFlags,
    /// The argument after the path points to a `struct open_how`, which begins with those flags.
    ByOpenHow,
    /// The path is within the address of a socket, if that is of the family `AF_UNIX`.
    ByAddress,
}

/// A system call that can change a path.
#[derive(Clone, Copy)]
struct Call {
    number: libc::c_long,
    /// The position of the argument with the descriptor of the directory. With `None`, it is the working directory.
    directory: Option<usize>,
    /// The position of the argument with the path.
    path: usize,
    effect: Effect,
}

/// A row of the tables below.
const fn call(number: libc::c_long, directory: Option<usize>, path: usize, effect: Effect) -> Call {
    Call { number, directory, path, effect }
}

const WRITES: Effect = Effect::Always(Change::Write);
const CREATES: Effect = Effect::Always(Change::Create);
const MAKES_DIRECTORY: Effect = Effect::Always(Change::MakeDirectory);
const REMOVES: Effect = Effect::Always(Change::Remove);

const CALLS: &[Call] = &[
    call(libc::SYS_openat, Some(0), 1, Effect::ByFlags),
    call(libc::SYS_openat2, Some(0), 1, Effect::ByOpenHow),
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
    call(libc::SYS_bind, None, 1, Effect::ByAddress),
];

/// The calls that only x86-64 still has. Newer architectures have only those above.
#[cfg(target_arch = "x86_64")]
const OLDER_CALLS: &[Call] = &[
    call(libc::SYS_open, None, 0, Effect::ByFlags),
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
const OLDER_CALLS: &[Call] = &[];

/// A program that returns the id of the process that runs it.
pub fn own_pid() -> Vec<Instruction> {
    let mut code = Assembler::default();
    code.call(Helper::GetCurrentPidTgid);
    code.shift_right(R0, 32);
    code.exit();
    code.finish()
}

/// The program that sends an event into `ring` for each refused write of the selected processes.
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
    program.begin_event(ring);
    program.append_path();
    program.append_control_group();
    program.finish()
}

/// The program while it is being built. From [`Self::select_caller`] on, `R6` has the current task, and from
/// [`Self::begin_event`] on, `R7` has the event.
struct Program<'a> {
    code: Assembler,
    layouts: &'a Layouts,
    selection: Selection,
    /// The exit of the program.
    end: Label,
    /// The exit for an event that has been begun, but is not sent.
    discard: Label,
}

impl Program<'_> {
    /// Reads up to 8 `bytes` at the address `base + offset` into `target`, which becomes 0 if that fails. A program may
    /// not follow such a pointer by itself, so the `helper` copies the bytes to the stack. It destroys `R0` to `R5`.
    fn read_with(
        &mut self,
        helper: Helper,
        bytes: i32,
        target: Register,
        (base, offset): (Register, i32),
    ) {
        self.code.set(R3, base);
        self.code.add(R3, offset);
        self.code.set(R1, 0);
        self.code.store(Frame, SCRATCH, R1);
        self.code.set(R1, Frame);
        self.code.add(R1, i32::from(SCRATCH));
        self.code.set(R2, bytes);
        self.code.call(helper);
        self.code.load(target, Frame, SCRATCH);
    }

    /// Reads 8 bytes of the kernel's memory: `target = *(base + offset)`.
    fn read(&mut self, target: Register, base: Register, offset: i32) {
        self.read_with(Helper::ProbeReadKernel, 8, target, (base, offset));
    }

    /// Exits unless the call has failed as a confinement makes it: with `EROFS`, with `EXDEV` for a move between
    /// directories, or under Landlock with `EACCES`. Nearly all calls leave the program here.
    fn select_error(&mut self) {
        let failed = self.code.label();
        // `R1` points to the tracepoint's arguments: the caller's registers, and the result of the call.
        self.code.load(R0, R1, 8);
        self.code.jump_if(R0, JumpCondition::Equal, -libc::EROFS, failed);
        self.code.jump_if(R0, JumpCondition::Equal, -libc::EXDEV, failed);
        if matches!(self.selection, Selection::Descendants { .. }) {
            self.code.jump_if(R0, JumpCondition::Equal, -libc::EACCES, failed);
        }
        self.code.jump(self.end);
        self.code.place(failed);
    }

    /// Exits unless the call changes a path. Saves the change, the directory and the address of the path on the stack.
    fn select_call(&mut self) {
        let is_write = self.code.label();
        // `R6` gets the caller's registers, and `R7` the number of the call.
        self.code.load(R6, R1, 0);
        self.read(R7, R6, NUMBER_OFFSET);
        // Each known call gets a block. If the number matches, the block puts the descriptor of the directory into `R8`,
        // the address of the path into `R9`, and the `Change` into `R7`.
        for Call { number, directory, path, effect } in CALLS.iter().chain(OLDER_CALLS).copied() {
            let next_block = self.code.label();
            self.code.jump_if(R7, JumpCondition::Unequal32, number as i32, next_block);
            match directory {
                Some(position) => self.read(R8, R6, ARGUMENT_OFFSETS[position]),
                None => self.code.set(R8, libc::AT_FDCWD),
            }
            self.read(R9, R6, ARGUMENT_OFFSETS[path]);
            match effect {
                Effect::Always(change) => self.code.set(R7, change as i32),
                Effect::ByFlags | Effect::ByOpenHow => {
                    // `R0` gets the flags. With `O_CREAT` it is a creation, and with another writing flag a write.
                    self.read(R0, R6, ARGUMENT_OFFSETS[path + 1]);
                    if matches!(effect, Effect::ByOpenHow) {
                        self.read_with(Helper::ProbeReadUser, 8, R0, (R0, 0));
                    }
                    self.code.set(R7, Change::Create as i32);
                    self.code.jump_if(R0, JumpCondition::HasAnyBit, libc::O_CREAT, is_write);
                    self.code.set(R7, Change::Write as i32);
                    self.code.and(R0, WRITING_FLAGS);
                    self.code.jump_if(R0, JumpCondition::Equal, 0, self.end);
                }
                Effect::ByAddress => {
                    // `struct sockaddr_un` has 2 bytes for the family, and then the path.
                    self.read_with(Helper::ProbeReadUser, 2, R0, (R9, 0));
                    self.code.jump_if(R0, JumpCondition::Unequal, libc::AF_UNIX, self.end);
                    self.code.add(R9, 2);
                    self.code.set(R7, Change::Create as i32);
                }
            }
            self.code.jump(is_write);
            self.code.place(next_block);
        }
        self.code.jump(self.end);
        self.code.place(is_write);
        self.code.store(Frame, SAVED_CHANGE, R7);
        self.code.store(Frame, SAVED_DIRECTORY, R8);
        self.code.store(Frame, SAVED_PATH, R9);
    }

    /// Walks up the caller's ancestors, and exits at an [`IGNORED_ANCESTOR`]. With [`Selection::Descendants`], it also
    /// exits if the selected process is not among them.
    fn select_caller(&mut self) {
        let selected = self.code.label();
        let ignored_name = IGNORED_ANCESTOR.to_bytes().first_chunk().copied().unwrap_or_default();
        // `R8` is the task that the walk has reached. `R9` has the ignored name, for the first 8 bytes of a task's name.
        self.code.call(Helper::GetCurrentTask);
        self.code.set(R6, R0);
        self.code.set(R8, R0);
        self.code.set_wide(R9, u64::from_ne_bytes(ignored_name));
        for _ in 0..ANCESTORS_MAX {
            self.read(R8, R8, self.layouts.task_real_parent);
            self.read(R0, R8, self.layouts.task_comm);
            self.code.jump_if(R0, JumpCondition::Equal, R9, self.end);
            if let Selection::Descendants { pid } = self.selection {
                self.read(R0, R8, self.layouts.task_tgid);
                self.code.jump_if(R0, JumpCondition::Equal32, pid.cast_signed(), selected);
            }
        }
        if matches!(self.selection, Selection::Descendants { .. }) {
            self.code.jump(self.end);
        }
        self.code.place(selected);
    }

    /// Reserves an event in the ring, and fills in the change and the user. Exits if the ring is full.
    fn begin_event(&mut self, ring: BorrowedFd<'_>) {
        self.code.set_map(R1, ring);
        self.code.set(R2, EVENT_BYTES);
        self.code.set(R3, 0);
        self.code.call(Helper::RingbufReserve);
        self.code.jump_if(R0, JumpCondition::Equal, 0, self.end);
        self.code.set(R7, R0);
        self.code.load(R0, Frame, SAVED_CHANGE);
        self.code.store(R7, CHANGE, R0);
        self.code.call(Helper::GetCurrentUidGid);
        self.code.store(R7, USER, R0);
        self.code.set(R0, 0);
        self.code.store(R7, NAMES_BYTES, R0);
    }

    /// Appends the string at the address in `R3` to the event's names, and discards the event if that fails.
    fn append(&mut self, helper: Helper) {
        self.code.load(R2, R7, NAMES_BYTES);
        self.code.jump_if(R2, JumpCondition::Greater, NAME_BYTES_MAX, self.discard);
        // The helper copies to the end of the names so far (`R1`), at most `R2` bytes. It returns the length in `R0`,
        // including the zero byte.
        self.code.set(R1, R7);
        self.code.add(R1, NAMES);
        self.code.add(R1, R2);
        self.code.set(R2, NAME_BYTES_MAX);
        self.code.call(helper);
        self.code.jump_if(R0, JumpCondition::SignedAtMost, 0, self.discard);
        self.code.load(R1, R7, NAMES_BYTES);
        self.code.add(R1, R0);
        self.code.store(R7, NAMES_BYTES, R1);
    }

    /// Puts the address of the `struct path` at which the caller's path begins into `R8`: the root, the working
    /// directory or that of a descriptor, as `path_init` in `fs/namei.c` does.
    fn find_start(&mut self) {
        let Layouts { task_fs, fs_root, fs_pwd, task_files, files_fdt, .. } = *self.layouts;
        let [relative, by_descriptor, done] = [(); 3].map(|()| self.code.label());
        self.read(R8, R6, task_fs);
        // If the first byte of the path, which is in the event already, is a slash, the start is `task->fs->root`.
        self.code.load(R0, R7, NAMES as i16);
        self.code.and(R0, 0xff);
        self.code.jump_if(R0, JumpCondition::Unequal, i32::from(b'/'), relative);
        self.code.add(R8, fs_root);
        self.code.jump(done);
        // With `AT_FDCWD`, it is `task->fs->pwd`.
        self.code.place(relative);
        self.code.load(R9, Frame, SAVED_DIRECTORY);
        self.code.jump_if(R9, JumpCondition::Unequal32, libc::AT_FDCWD, by_descriptor);
        self.code.add(R8, fs_pwd);
        self.code.jump(done);
        // Otherwise it is `task->files->fdt->fd[descriptor]->f_path`.
        self.code.place(by_descriptor);
        self.read(R8, R6, task_files);
        self.read(R8, R8, files_fdt);
        self.read(R8, R8, self.layouts.fdtable_fd);
        // The descriptor is an `int`, so the upper bits are cleared. An element of the array has 8 bytes.
        self.code.and(R9, i32::MAX);
        self.code.shift_left(R9, 3);
        self.code.add(R8, R9);
        self.read(R8, R8, 0);
        self.code.add(R8, self.layouts.file_f_path);
        self.code.place(done);
    }

    /// Appends the caller's path, and the names of the directories from its start upwards, as `__prepend_path` in
    /// `fs/d_path.c` does.
    fn append_path(&mut self) {
        let offsets = self.layouts;
        self.code.load(R3, Frame, SAVED_PATH);
        self.append(Helper::ProbeReadUserStr);
        self.find_start();
        // The walk is at the directory in `R8` (a `struct dentry`), within the mount in `R9` (a `struct vfsmount`).
        self.read(R9, R8, offsets.path_mnt);
        self.read(R8, R8, offsets.path_dentry);
        let reached_root = self.code.label();
        for _ in 0..DIRECTORIES_MAX {
            let (within_mount, next) = (self.code.label(), self.code.label());
            self.read(R0, R9, offsets.vfsmount_mnt_root);
            self.code.jump_if(R0, JumpCondition::Unequal, R8, within_mount);
            // At the top of a mount, the walk goes on at its mount point in the parent mount. A `struct vfsmount` is the
            // field `mnt` of a `struct mount`, so subtracting `mount_mnt` leads to that outer structure.
            self.read(R8, R9, offsets.mount_mnt_mountpoint - offsets.mount_mnt);
            self.read(R0, R9, offsets.mount_mnt_parent - offsets.mount_mnt);
            self.code.add(R0, offsets.mount_mnt);
            // The root mount is its own parent.
            self.code.jump_if(R0, JumpCondition::Equal, R9, reached_root);
            self.code.set(R9, R0);
            self.code.jump(next);
            // Anywhere else, it appends the directory's name, and goes to the parent directory.
            self.code.place(within_mount);
            self.read(R3, R8, offsets.dentry_d_name_name);
            self.append(Helper::ProbeReadKernelStr);
            self.read(R8, R8, offsets.dentry_d_parent);
            self.code.place(next);
        }
        // The directory is deeper than `DIRECTORIES_MAX`.
        self.code.jump(self.discard);
        self.code.place(reached_root);
        self.code.load(R0, R7, NAMES_BYTES);
        self.code.store(R7, PATH_BYTES, R0);
    }

    /// Appends the names of the control groups from the caller's up to the group `top_id`. If the walk does not come to
    /// that group, as for a caller in another container, the event is discarded.
    fn append_control_group(&mut self) {
        let Selection::ControlGroups { top_id } = self.selection else { return };
        let top = self.code.label();
        // `R8` is the `struct cgroup` that the walk has reached, and `R9` its `struct kernfs_node`, with its id and name.
        self.read(R8, R6, self.layouts.task_cgroups);
        self.read(R8, R8, self.layouts.css_set_dfl_cgrp);
        for _ in 0..CONTROL_GROUPS_MAX {
            self.read(R9, R8, self.layouts.cgroup_kn);
            self.read(R0, R9, self.layouts.kernfs_node_id);
            self.code.set_wide(R1, top_id);
            self.code.jump_if(R0, JumpCondition::Equal, R1, top);
            self.read(R3, R9, self.layouts.kernfs_node_name);
            self.append(Helper::ProbeReadKernelStr);
            // This reads `cgroup->self.parent`, which points to the field `self` of the parent group. That field is
            // the first of a `struct cgroup`, so its address is also the group's.
            self.read(R8, R8, self.layouts.cgroup_self_parent);
        }
        self.code.jump(self.discard);
        self.code.place(top);
    }

    /// Sends the event, and appends the two exits.
    fn finish(mut self) -> Vec<Instruction> {
        self.end_event(Helper::RingbufSubmit);
        self.code.jump(self.end);
        self.code.place(self.discard);
        self.end_event(Helper::RingbufDiscard);
        self.code.place(self.end);
        self.code.set(R0, 0);
        self.code.exit();
        self.code.finish()
    }

    /// Submits or discards the event, depending on the helper.
    fn end_event(&mut self, helper: Helper) {
        self.code.set(R1, R7);
        self.code.set(R2, 0);
        self.code.call(helper);
    }
}
