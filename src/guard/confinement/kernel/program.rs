//! Builds the BPF program that reports the refused writes of a confined application.
//!
//! A *confinement* (Landlock, or systemd's read-only mounts) lets the application write only to some paths. To name a
//! refused path for the user, the program runs at the end of each system call, at the tracepoint `sys_exit`
//! (`include/trace/events/syscalls.h`). It filters by the error, the call and the caller, and then sends an *event*
//! with the whole path through a ring buffer. It has to find that path in the kernel, because the caller may be gone
//! before anybody could look at its working directory in `/proc`.
//!
//! [`failed_writes`] lists the steps of the program. An event ([`super::event`]) has a few numbers, and then *names*,
//! each ended by a zero byte. If a service in `/srv/app` fails to create `logs/a`, the names are `logs/a`, then the
//! directories upwards (`app`, `srv`), and then its control groups upwards (`app.service`, `system.slice`).
//!
//! The Rust code here only *emits* instructions. A Rust `if` or `for` runs while the program is built, and a `jump_if`
//! runs in the kernel. `R0` to `R5` serve the calls of the kernel's helpers, and do not survive them. Only `R6` to `R9`
//! do, so the steps reuse those four under these names:
//!
//! | Step | `R6` | `R7` | `R8` | `R9` |
//! |---|---|---|---|---|
//! | `exit_unless_write` | `CALLER_REGISTERS` | `CALL_NUMBER`, `CHANGE_KIND` | `DIRECTORY_FD` | `PATH_ADDRESS` |
//! | `exit_unless_selected` | `TASK` | | `ANCESTOR` | `UNREPORTED_NAME` |
//! | `begin_event` | `TASK` | `EVENT` | | |
//! | `find_start`, in `append_path` | `TASK` | `EVENT` | `START` | `DIRECTORY_FD` |
//! | The rest of `append_path` | `TASK` | `EVENT` | `DENTRY` | `MOUNT` |
//! | `append_control_group` | `TASK` | `EVENT` | `GROUP` | `NODE` |
//!
//! Only `TASK`, `EVENT` and `START` carry a value from one row to the next. `read` and `append` change none of the four
//! registers, except for the target of a `read`.

use std::ffi::CStr;
use std::os::fd::BorrowedFd;

use super::assembler::Register::{Frame, R0, R1, R2, R3, R6, R7, R8, R9};
use super::assembler::{Assembler, Helper, Instruction, JumpCondition, Label, Register};
use super::calls::{
    ARGUMENT_OFFSETS, CALLS, Call, Effect, NUMBER_OFFSET, OLDER_CALLS, WRITING_FLAGS,
};
use super::event::{
    CHANGE_OFFSET, Change, EVENT_BYTES, NAME_BYTES_MAX, NAMES_LEN_OFFSET, NAMES_OFFSET,
    PATH_LEN_OFFSET, USER_OFFSET,
};
use super::layouts::Layouts;

/// The calling task, from [`Program::exit_unless_selected`] on.
const TASK: Register = R6;
/// The event in the ring, from [`Program::begin_event`] on.
const EVENT: Register = R7;
/// The result of [`Program::find_start`].
const START: Register = R8;

/// The program has no loops, so it follows only this many parent processes, directories and control groups.
const ANCESTORS_MAX: usize = 24;
const DIRECTORIES_MAX: usize = 40;
const CONTROL_GROUPS_MAX: usize = 8;

/// The offsets of the program's variables on its stack.
const SCRATCH: i16 = -8;
const SAVED_CHANGE: i16 = -16;
const SAVED_DIRECTORY: i16 = -24;
const SAVED_PATH: i16 = -32;

/// The calls of the descendants of a process with this name are ignored. Those are the commands of `litefs-py app exec`.
/// It has to have exactly 8 bytes, because the program compares it as one number.
pub const UNREPORTED_PROCESS_NAME: &CStr = c"app-exec";

/// Whose calls are reported.
#[derive(Debug, Clone, Copy)]
pub enum Selection {
    /// The descendants of this process. It is for a command, which runs under Landlock.
    Descendants { pid: u32 },
    /// All processes at and below the control group with this id. It is for services, which have read-only mounts.
    ControlGroups { top_id: u64 },
}

/// A program that returns the id of the process that runs it, outside any PID namespace. The kernel's structures have
/// that id, so [`Selection::Descendants`] needs it, and in a container `getpid` returns another one.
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
    program.exit_unless_refused();
    program.exit_unless_write();
    program.exit_unless_selected();
    program.begin_event(ring);
    program.append_path();
    program.append_control_group();
    program.finish()
}

/// The program while it is being built.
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
    ///
    /// This step must call no helper, because the next one needs `R1` unchanged.
    fn exit_unless_refused(&mut self) {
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
    fn exit_unless_write(&mut self) {
        const CALLER_REGISTERS: Register = R6;
        const CALL_NUMBER: Register = R7;
        // It takes the place of the number once that has matched.
        const CHANGE_KIND: Register = R7;
        const DIRECTORY_FD: Register = R8;
        const PATH_ADDRESS: Register = R9;
        let is_write = self.code.label();
        // `R1` still points to the tracepoint's arguments.
        self.code.load(CALLER_REGISTERS, R1, 0);
        self.read(CALL_NUMBER, CALLER_REGISTERS, NUMBER_OFFSET);
        // Each known call gets a block, which runs if the number matches.
        for Call { number, directory, path, effect } in CALLS.iter().chain(OLDER_CALLS).copied() {
            let next_block = self.code.label();
            self.code.jump_if(CALL_NUMBER, JumpCondition::Unequal32, number as i32, next_block);
            match directory {
                Some(position) => {
                    self.read(DIRECTORY_FD, CALLER_REGISTERS, ARGUMENT_OFFSETS[position]);
                }
                None => self.code.set(DIRECTORY_FD, libc::AT_FDCWD),
            }
            self.read(PATH_ADDRESS, CALLER_REGISTERS, ARGUMENT_OFFSETS[path]);
            match effect {
                Effect::Always(change) => self.code.set(CHANGE_KIND, change as i32),
                Effect::OpenFlags | Effect::OpenHow => {
                    // `R0` gets the flags, which follow the path. With `O_CREAT` it is a creation, and with another writing flag a write.
                    self.read(R0, CALLER_REGISTERS, ARGUMENT_OFFSETS[path + 1]);
                    if matches!(effect, Effect::OpenHow) {
                        self.read_with(Helper::ProbeReadUser, 8, R0, (R0, 0));
                    }
                    self.code.set(CHANGE_KIND, Change::Create as i32);
                    self.code.jump_if(R0, JumpCondition::HasAnyBit, libc::O_CREAT, is_write);
                    self.code.set(CHANGE_KIND, Change::Write as i32);
                    self.code.and(R0, WRITING_FLAGS);
                    self.code.jump_if(R0, JumpCondition::Equal, 0, self.end);
                }
                Effect::BindAddress => {
                    // `struct sockaddr_un` has 2 bytes for the family, and then the path.
                    self.read_with(Helper::ProbeReadUser, 2, R0, (PATH_ADDRESS, 0));
                    self.code.jump_if(R0, JumpCondition::Unequal, libc::AF_UNIX, self.end);
                    self.code.add(PATH_ADDRESS, 2);
                    self.code.set(CHANGE_KIND, Change::Create as i32);
                }
            }
            self.code.jump(is_write);
            self.code.place(next_block);
        }
        self.code.jump(self.end);
        self.code.place(is_write);
        self.code.store(Frame, SAVED_CHANGE, CHANGE_KIND);
        self.code.store(Frame, SAVED_DIRECTORY, DIRECTORY_FD);
        self.code.store(Frame, SAVED_PATH, PATH_ADDRESS);
    }

    /// Walks up the caller's ancestors, and exits at one with [`UNREPORTED_PROCESS_NAME`]. With [`Selection::Descendants`], it also
    /// exits if the selected process is not among them.
    fn exit_unless_selected(&mut self) {
        const ANCESTOR: Register = R8;
        const UNREPORTED_NAME: Register = R9;
        let selected = self.code.label();
        let unreported_name =
            UNREPORTED_PROCESS_NAME.to_bytes().first_chunk().copied().unwrap_or_default();
        self.code.call(Helper::GetCurrentTask);
        self.code.set(TASK, R0);
        self.code.set(ANCESTOR, R0);
        self.code.set_wide(UNREPORTED_NAME, u64::from_ne_bytes(unreported_name));
        for _ in 0..ANCESTORS_MAX {
            self.read(ANCESTOR, ANCESTOR, self.layouts.task_real_parent);
            self.read(R0, ANCESTOR, self.layouts.task_comm);
            self.code.jump_if(R0, JumpCondition::Equal, UNREPORTED_NAME, self.end);
            if let Selection::Descendants { pid } = self.selection {
                self.read(R0, ANCESTOR, self.layouts.task_tgid);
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
        self.code.set(EVENT, R0);
        self.code.load(R0, Frame, SAVED_CHANGE);
        self.code.store(EVENT, CHANGE_OFFSET, R0);
        self.code.call(Helper::GetCurrentUidGid);
        self.code.store(EVENT, USER_OFFSET, R0);
        self.code.set(R0, 0);
        self.code.store(EVENT, NAMES_LEN_OFFSET, R0);
    }

    /// Appends a string and its zero byte to the event's names, and discards the event if that fails.
    ///
    /// The caller first puts the string's address into `R3`, which is the `helper`'s third argument.
    fn append(&mut self, helper: Helper) {
        self.code.load(R2, EVENT, NAMES_LEN_OFFSET);
        self.code.jump_if(R2, JumpCondition::Greater, NAME_BYTES_MAX, self.discard);
        // The helper copies to the end of the names so far (`R1`), at most `R2` bytes. It returns the length in `R0`,
        // including the zero byte.
        self.code.set(R1, EVENT);
        self.code.add(R1, NAMES_OFFSET);
        self.code.add(R1, R2);
        self.code.set(R2, NAME_BYTES_MAX);
        self.code.call(helper);
        self.code.jump_if(R0, JumpCondition::SignedAtMost, 0, self.discard);
        self.code.load(R1, EVENT, NAMES_LEN_OFFSET);
        self.code.add(R1, R0);
        self.code.store(EVENT, NAMES_LEN_OFFSET, R1);
    }

    /// Puts the address of the `struct path` at which the caller's path begins into `START`: the root, the working
    /// directory or that of a descriptor, as `path_init` in `fs/namei.c` does.
    fn find_start(&mut self) {
        const DIRECTORY_FD: Register = R9;
        let Layouts { task_fs, fs_root, fs_pwd, task_files, files_fdt, .. } = *self.layouts;
        let [relative, by_descriptor, done] = [(); 3].map(|()| self.code.label());
        self.read(START, TASK, task_fs);
        // If the first byte of the path, which is in the event already, is a slash, the start is `task->fs->root`.
        self.code.load(R0, EVENT, NAMES_OFFSET as i16);
        self.code.and(R0, 0xff);
        self.code.jump_if(R0, JumpCondition::Unequal, i32::from(b'/'), relative);
        self.code.add(START, fs_root);
        self.code.jump(done);
        // With `AT_FDCWD`, it is `task->fs->pwd`.
        self.code.place(relative);
        self.code.load(DIRECTORY_FD, Frame, SAVED_DIRECTORY);
        self.code.jump_if(DIRECTORY_FD, JumpCondition::Unequal32, libc::AT_FDCWD, by_descriptor);
        self.code.add(START, fs_pwd);
        self.code.jump(done);
        // Otherwise it is `task->files->fdt->fd[descriptor]->f_path`.
        self.code.place(by_descriptor);
        self.read(START, TASK, task_files);
        self.read(START, START, files_fdt);
        self.read(START, START, self.layouts.fdtable_fd);
        // The descriptor is an `int`, so the upper bits are cleared. An element of the array has 8 bytes.
        self.code.and(DIRECTORY_FD, i32::MAX);
        self.code.shift_left(DIRECTORY_FD, 3);
        self.code.add(START, DIRECTORY_FD);
        self.read(START, START, 0);
        self.code.add(START, self.layouts.file_f_path);
        self.code.place(done);
    }

    /// Appends the caller's path, and the names of the directories from its start upwards, as `__prepend_path` in
    /// `fs/d_path.c` does.
    fn append_path(&mut self) {
        const DENTRY: Register = R8;
        const MOUNT: Register = R9;
        let offsets = self.layouts;
        self.code.load(R3, Frame, SAVED_PATH);
        self.append(Helper::ProbeReadUserStr);
        self.find_start();
        // The walk is at a `struct dentry`, within a `struct vfsmount`. `DENTRY` overwrites `START`, so it is read last.
        self.read(MOUNT, START, offsets.path_mnt);
        self.read(DENTRY, START, offsets.path_dentry);
        let reached_root = self.code.label();
        for _ in 0..DIRECTORIES_MAX {
            let (within_mount, next) = (self.code.label(), self.code.label());
            self.read(R0, MOUNT, offsets.vfsmount_mnt_root);
            self.code.jump_if(R0, JumpCondition::Unequal, DENTRY, within_mount);
            // At the top of a mount, the walk goes on at its mount point in the parent mount. A `struct vfsmount` is the
            // field `mnt` of a `struct mount`, so subtracting `mount_mnt` leads to that outer structure.
            self.read(DENTRY, MOUNT, offsets.mount_mnt_mountpoint - offsets.mount_mnt);
            self.read(R0, MOUNT, offsets.mount_mnt_parent - offsets.mount_mnt);
            self.code.add(R0, offsets.mount_mnt);
            // The root mount is its own parent.
            self.code.jump_if(R0, JumpCondition::Equal, MOUNT, reached_root);
            self.code.set(MOUNT, R0);
            self.code.jump(next);
            // Anywhere else, it appends the directory's name, and goes to the parent directory.
            self.code.place(within_mount);
            self.read(R3, DENTRY, offsets.dentry_d_name_name);
            self.append(Helper::ProbeReadKernelStr);
            self.read(DENTRY, DENTRY, offsets.dentry_d_parent);
            self.code.place(next);
        }
        // The directory is deeper than `DIRECTORIES_MAX`.
        self.code.jump(self.discard);
        self.code.place(reached_root);
        self.code.load(R0, EVENT, NAMES_LEN_OFFSET);
        self.code.store(EVENT, PATH_LEN_OFFSET, R0);
    }

    /// Appends the names of the control groups from the caller's up to the group `top_id`. If the walk does not come to
    /// that group, as for a caller in another container, the event is discarded.
    fn append_control_group(&mut self) {
        const GROUP: Register = R8;
        const NODE: Register = R9;
        let Selection::ControlGroups { top_id } = self.selection else { return };
        let top = self.code.label();
        // The walk is at a `struct cgroup`, whose `struct kernfs_node` has its id and name.
        self.read(GROUP, TASK, self.layouts.task_cgroups);
        self.read(GROUP, GROUP, self.layouts.css_set_dfl_cgrp);
        for _ in 0..CONTROL_GROUPS_MAX {
            self.read(NODE, GROUP, self.layouts.cgroup_kn);
            self.read(R0, NODE, self.layouts.kernfs_node_id);
            self.code.set_wide(R1, top_id);
            self.code.jump_if(R0, JumpCondition::Equal, R1, top);
            self.read(R3, NODE, self.layouts.kernfs_node_name);
            self.append(Helper::ProbeReadKernelStr);
            // This reads `cgroup->self.parent`, which points to the field `self` of the parent group. That field is
            // the first of a `struct cgroup`, so its address is also the group's.
            self.read(GROUP, GROUP, self.layouts.cgroup_self_parent);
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
        self.code.set(R1, EVENT);
        self.code.set(R2, 0);
        self.code.call(helper);
    }
}
