//! Finds the offsets of fields in the running kernel's structures, from its BPF Type Format
//! (`Documentation/bpf/btf.rst`).
//!
//! litefs-py lets an application write only to some paths, and a BPF program reports the writes that the kernel has
//! refused. That program follows pointers from the current task to its directories and its control group. The offsets
//! differ between kernels, so they are read once before the program is built.
//!
//! A BTF file has a header, a section with the types, and a section with their names. All numbers are *words* of 32
//! bits. A type begins with three words, and so does each member of a structure or a union, which follow it:
//!
//! | Word | Of a type | Of a member |
//! |---|---|---|
//! | 0 | The offset of its name | The offset of its name |
//! | 1 | Its kind in the highest byte, and its number of members below | The number of its type |
//! | 2 | Its size, or another type | Its offset in bits |

use std::fs;
use std::io;

const BTF_FILE: &str = "/sys/kernel/btf/vmlinux";

/// The kinds of type that have members (`BTF_KIND_STRUCT`, `BTF_KIND_UNION`).
const STRUCT: u32 = 4;
const UNION: u32 = 5;

/// The size of the three words that begin a type, and of those of a member.
const ENTRY_BYTES: usize = 12;

/// The offsets of the fields that the program reads, in bytes. Each is named after its structure and its field, so
/// `task_fs` is the offset of `fs` in `struct task_struct`.
#[derive(Debug)]
pub struct Layouts {
    pub task_real_parent: i32,
    pub task_tgid: i32,
    pub task_comm: i32,
    pub task_fs: i32,
    pub task_files: i32,
    pub task_cgroups: i32,
    pub fs_root: i32,
    pub fs_pwd: i32,
    pub files_fdt: i32,
    pub fdtable_fd: i32,
    pub file_f_path: i32,
    pub path_mnt: i32,
    pub path_dentry: i32,
    pub dentry_d_parent: i32,
    pub dentry_d_name_name: i32,
    pub vfsmount_mnt_root: i32,
    pub mount_mnt: i32,
    pub mount_mnt_parent: i32,
    pub mount_mnt_mountpoint: i32,
    pub css_set_dfl_cgrp: i32,
    pub cgroup_self_parent: i32,
    pub cgroup_kn: i32,
    pub kernfs_node_id: i32,
    pub kernfs_node_name: i32,
}

/// The kernel's types, as slices of its BTF file.
struct Types<'a> {
    /// The bytes of each type. Types are numbered from 1, so the type with the number `n` is at the index `n - 1`.
    all: Vec<&'a [u8]>,
    /// The name and the bytes of each structure.
    structures: Vec<(&'a [u8], &'a [u8])>,
    /// The section with all names, each of which ends with a zero byte.
    names: &'a [u8],
}

/// The word of 32 bits with this index.
fn word(bytes: &[u8], index: usize) -> Option<u32> {
    bytes.get(index * 4..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

/// The kind (`BTF_KIND_*`) of the type at the beginning of `entry`.
fn kind_of(entry: &[u8]) -> Option<u32> {
    Some(word(entry, 1)? >> 24 & 0x7f)
}

/// The length of the type at the beginning of `entry`, which depends on its kind (`BTF_KIND_*`) and its number of
/// members. Returns `None` for a kind that is unknown.
fn record_len(entry: &[u8]) -> Option<usize> {
    let member_count = (word(entry, 1)? & 0xff_ffff) as usize;
    let further_bytes = match kind_of(entry)? {
        // PTR, FWD, TYPEDEF, VOLATILE, CONST, RESTRICT, FUNC, FLOAT and TYPE_TAG
        2 | 7..=12 | 16 | 18 => 0,
        // INT, VAR and DECL_TAG
        1 | 14 | 17 => 4,
        // ARRAY
        3 => 12,
        // ENUM and FUNC_PROTO
        6 | 13 => 8 * member_count,
        // The numbers are DATASEC and ENUM64.
        STRUCT | UNION | 15 | 19 => 12 * member_count,
        _ => return None,
    };
    Some(ENTRY_BYTES + further_bytes)
}

impl<'a> Types<'a> {
    /// Splits the file into its types. It stops at a kind that is unknown, which does no harm because the kernel's
    /// central structures are among the first.
    fn parse(file: &'a [u8]) -> Option<Self> {
        let header_word = |index| word(file, index).map(|value| value as usize);
        // Word 1 is the length of the header. Words 2 and 3 are the offset behind the header and the length of the
        // section with the types. Words 4 and 5 are the same for the names.
        let section = |offset_word| {
            let start = header_word(1)? + header_word(offset_word)?;
            file.get(start..)?.get(..header_word(offset_word + 1)?)
        };
        let mut types = Self { all: Vec::new(), structures: Vec::new(), names: section(4)? };
        let mut rest = section(2)?;
        while let Some(entry) = record_len(rest).and_then(|size| rest.split_off(..size)) {
            types.all.push(entry);
            if kind_of(entry)? == STRUCT {
                types.structures.push((types.name_of(entry)?, entry));
            }
        }
        Some(types)
    }

    /// The name of a type or of a member. It is empty for an anonymous one.
    fn name_of(&self, entry: &[u8]) -> Option<&'a [u8]> {
        self.names.get(word(entry, 0)? as usize..)?.split(|byte| *byte == 0).next()
    }

    /// The offset of a field in bits. It also finds a field within an anonymous structure or union.
    fn bit_offset(&self, structure: &[u8], field: &str) -> Option<u32> {
        if !matches!(kind_of(structure)?, STRUCT | UNION) {
            return None;
        }
        // The first chunk is the structure's own three words.
        structure.chunks(ENTRY_BYTES).skip(1).find_map(|member| {
            // The highest byte may have the size of a bit field.
            let bits = word(member, 2)? & 0xff_ffff;
            let name = self.name_of(member)?;
            if name.is_empty() {
                let type_number = word(member, 1)? as usize;
                let anonymous = self.all.get(type_number.checked_sub(1)?)?;
                return Some(bits + self.bit_offset(anonymous, field)?);
            }
            (name == field.as_bytes()).then_some(bits)
        })
    }

    /// The offset of a field in bytes, by the names of its structure and of itself.
    fn offset(&self, structure: &str, field: &str) -> io::Result<i32> {
        let mut candidates =
            self.structures.iter().filter(|(name, _)| *name == structure.as_bytes());
        let bits = candidates.find_map(|(_, entry)| self.bit_offset(entry, field));
        bits.map(|bits| (bits / 8).cast_signed())
            .ok_or_else(|| io::Error::other(format!("this kernel has no {structure}.{field}")))
    }
}

fn unreadable(why: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{BTF_FILE} cannot be read: {why}"))
}

/// Fails if the kernel has no BTF file.
pub fn check() -> io::Result<()> {
    fs::metadata(BTF_FILE).map(drop).map_err(unreadable)
}

impl Layouts {
    /// Reads the offsets of the running kernel. This call blocks.
    pub fn read() -> io::Result<Self> {
        let file = fs::read(BTF_FILE).map_err(unreadable)?;
        let types = Types::parse(&file).ok_or_else(|| unreadable("its format is unknown"))?;
        let offset = |structure, field| types.offset(structure, field);
        Ok(Self {
            task_real_parent: offset("task_struct", "real_parent")?,
            task_tgid: offset("task_struct", "tgid")?,
            task_comm: offset("task_struct", "comm")?,
            task_fs: offset("task_struct", "fs")?,
            task_files: offset("task_struct", "files")?,
            task_cgroups: offset("task_struct", "cgroups")?,
            fs_root: offset("fs_struct", "root")?,
            fs_pwd: offset("fs_struct", "pwd")?,
            files_fdt: offset("files_struct", "fdt")?,
            fdtable_fd: offset("fdtable", "fd")?,
            file_f_path: offset("file", "f_path")?,
            path_mnt: offset("path", "mnt")?,
            path_dentry: offset("path", "dentry")?,
            dentry_d_parent: offset("dentry", "d_parent")?,
            dentry_d_name_name: offset("dentry", "d_name")? + offset("qstr", "name")?,
            vfsmount_mnt_root: offset("vfsmount", "mnt_root")?,
            mount_mnt: offset("mount", "mnt")?,
            mount_mnt_parent: offset("mount", "mnt_parent")?,
            mount_mnt_mountpoint: offset("mount", "mnt_mountpoint")?,
            css_set_dfl_cgrp: offset("css_set", "dfl_cgrp")?,
            cgroup_self_parent: offset("cgroup", "self")?
                + offset("cgroup_subsys_state", "parent")?,
            cgroup_kn: offset("cgroup", "kn")?,
            kernfs_node_id: offset("kernfs_node", "id")?,
            kernfs_node_name: offset("kernfs_node", "name")?,
        })
    }
}
