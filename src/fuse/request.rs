//! Parses the kernel's FUSE requests.
//!
//! A worker thread passes each message to [`parse`], and gets a [`Request`] that borrows names and data from the
//! buffer. A message is a `struct fuse_in_header`, followed by the arguments of its opcode. The layouts are those of
//! `include/uapi/linux/fuse.h`. Fields that the daemon does not need are skipped, and similar opcodes share an
//! [`Operation`].
//!
//! A mount can outlive its daemon. The kernel then *resends* the requests that the previous daemon had read but not
//! answered.

use std::ffi::OsStr;

use super::body::Fields;
use super::types::{Features, FileHandle, INodeNo, LockOwner, OpenFlags};

/// The values of `enum fuse_opcode` that this crate handles.
mod opcode {
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const READLINK: u32 = 5;
    pub const SYMLINK: u32 = 6;
    pub const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const SETXATTR: u32 = 21;
    pub const GETXATTR: u32 = 22;
    pub const LISTXATTR: u32 = 23;
    pub const REMOVEXATTR: u32 = 24;
    pub const FLUSH: u32 = 25;
    pub const INIT: u32 = 26;
    pub const OPENDIR: u32 = 27;
    pub const READDIR: u32 = 28;
    pub const RELEASEDIR: u32 = 29;
    pub const FSYNCDIR: u32 = 30;
    pub const GETLK: u32 = 31;
    pub const SETLK: u32 = 32;
    pub const SETLKW: u32 = 33;
    pub const CREATE: u32 = 35;
    pub const INTERRUPT: u32 = 36;
    pub const DESTROY: u32 = 38;
    pub const BATCH_FORGET: u32 = 42;
    pub const FALLOCATE: u32 = 43;
    pub const READDIRPLUS: u32 = 44;
    pub const RENAME2: u32 = 45;
    pub const LSEEK: u32 = 46;
    pub const SYNCFS: u32 = 50;
    pub const TMPFILE: u32 = 51;
}

/// The smallest buffer that the kernel accepts for reading a request (`FUSE_MIN_READ_BUFFER`).
pub(super) const BUFFER_MIN: usize = 8192;

/// The bit in a request's number that says that another process has read it, and did not answer (`FUSE_UNIQUE_RESEND`).
pub(super) const RESENT: u64 = 1 << 63;

/// `FUSE_WRITE_LOCKOWNER`, `FUSE_RELEASE_FLOCK_UNLOCK`: the owner field is valid.
const WRITE_HAS_OWNER: u32 = 1 << 1;
const RELEASE_HAS_OWNER: u32 = 1 << 1;

/// `FUSE_WRITE_CACHE`: the kernel writes back pages that a program has changed through a mapping.
const WRITE_IS_CACHED: u32 = 1;

/// `FUSE_WRITE_KILL_SUIDGID`: the writer lacks `CAP_FSETID`.
const WRITE_CLEARS_SET_ID: u32 = 1 << 2;

/// What SETATTR changes (`FATTR_…`).
const SETS_MODE: u32 = 1;
const SETS_OWNER: u32 = 1 << 1;
const SETS_GROUP: u32 = 1 << 2;
const SETS_SIZE: u32 = 1 << 3;
const SETS_MTIME: u32 = 1 << 5;
const HAS_HANDLE: u32 = 1 << 6;
const CLEARS_SET_ID: u32 = 1 << 11;

/// `FUSE_LK_FLOCK`.
const IS_FLOCK: u32 = 1;

/// One request, with its caller.
#[derive(Debug)]
pub struct Request<'a> {
    /// The kernel's number for the request, which the answer has to repeat.
    pub(super) unique: u64,
    /// The inode that the request is about. For an operation on a name, it is the directory.
    pub node: INodeNo,
    /// The calling thread's id in the daemon's PID namespace, or 0 if it is not visible there.
    pub thread: u32,
    pub uid: u32,
    pub gid: u32,
    /// The raw message. A handler that answers later, when the buffer is reused, copies it and parses it again.
    pub message: &'a [u8],
    pub operation: Operation<'a>,
}

impl Request<'_> {
    /// Returns the number of the request, which stays the same when the request is resent.
    pub fn number(&self) -> u64 {
        self.unique & !RESENT
    }

    /// Whether the previous daemon has read this request, and may have carried it out.
    pub fn is_resent(&self) -> bool {
        self.unique & RESENT != 0
    }
}

/// What a request asks for, with its arguments.
#[derive(Debug)]
pub enum Operation<'a> {
    Lookup {
        name: &'a OsStr,
    },
    /// The kernel drops this many references to each inode. It expects no answer.
    Forget(Vec<(INodeNo, u64)>),
    GetAttributes,
    SetAttributes(Attributes),
    /// MKNOD, MKDIR and SYMLINK. `mode` includes the type of the file. `target` is empty unless it is a symbolic link.
    Make {
        name: &'a OsStr,
        mode: u32,
        target: &'a OsStr,
    },
    Link {
        file: INodeNo,
        name: &'a OsStr,
    },
    /// `O_TMPFILE`.
    CreateUnnamed {
        flags: OpenFlags,
        mode: u32,
    },
    /// `len` is the size of the caller's buffer. If it is 0, the caller only asks for the length.
    GetXattr {
        name: &'a OsStr,
        len: u32,
    },
    ListXattrs {
        len: u32,
    },
    /// SETXATTR, or REMOVEXATTR if there is no value. `flags` are those of setxattr(2).
    SetXattr {
        name: &'a OsStr,
        value: Option<&'a [u8]>,
        flags: u32,
    },
    ReadLink,
    /// rename(2) and renameat2(2). `directory` is the new parent, and `flags` are those of the latter.
    Rename {
        from: &'a OsStr,
        directory: INodeNo,
        to: &'a OsStr,
        flags: u32,
    },
    RemoveDirectory {
        name: &'a OsStr,
    },
    Unlink {
        name: &'a OsStr,
    },
    Open {
        flags: OpenFlags,
    },
    Create {
        name: &'a OsStr,
        flags: OpenFlags,
        mode: u32,
    },
    Read {
        handle: FileHandle,
        offset: u64,
        len: u32,
    },
    Write {
        handle: FileHandle,
        offset: u64,
        owner: Option<LockOwner>,
        flags: OpenFlags,
        data: &'a [u8],
        /// The bytes are whole pages of a mapping, of which a program may have changed only a few.
        is_mapped: bool,
        /// The file has to lose its set-user-ID and set-group-ID bits.
        clears_set_id: bool,
    },
    /// fallocate(2).
    Allocate {
        offset: u64,
        len: u64,
        mode: u32,
    },
    /// lseek(2) with `SEEK_HOLE` or `SEEK_DATA`. The kernel handles the other kinds itself (`fuse_file_llseek`).
    Seek {
        offset: u64,
        wants_hole: bool,
    },
    Sync {
        handle: FileHandle,
    },
    SyncDirectory,
    /// sync(2) and syncfs(2).
    SyncAll,
    /// The program that waits for the request of this number has got a signal.
    Interrupt(u64),
    /// A process closes the file. Others may have it open, too.
    Flush {
        handle: FileHandle,
        owner: LockOwner,
    },
    /// The last process has closed the file.
    Release {
        handle: FileHandle,
        owner: Option<LockOwner>,
    },
    GetLock(Lock),
    SetLock(Lock),
    OpenDirectory,
    ReadDirectory {
        handle: FileHandle,
        offset: u64,
        len: u32,
        /// READDIRPLUS: each name comes with what a lookup would answer.
        is_plus: bool,
    },
    ReleaseDirectory {
        handle: FileHandle,
    },
    /// STATFS.
    FileSystem,
    /// The connection ends.
    Destroy,
    /// An operation that this crate does not know, with its opcode.
    Other(u32),
}

impl<'a> Operation<'a> {
    /// The operation's name for log lines, and the file name that it changes. All that change nothing count as "read".
    pub fn describe(&self) -> (&'static str, Option<&'a OsStr>) {
        match *self {
            Self::Make { name, mode, .. } => match mode & libc::S_IFMT {
                libc::S_IFDIR => ("mkdir", Some(name)),
                libc::S_IFLNK => ("symlink", Some(name)),
                _ => ("mknod", Some(name)),
            },
            Self::Link { name, .. } => ("link", Some(name)),
            Self::Create { name, .. } => ("create", Some(name)),
            Self::Rename { from, .. } => ("rename", Some(from)),
            Self::Unlink { name } | Self::RemoveDirectory { name } => ("remove", Some(name)),
            Self::SetXattr { .. } => ("setxattr", None),
            Self::Open { .. } | Self::CreateUnnamed { .. } => ("open", None),
            Self::Write { .. } | Self::Allocate { .. } | Self::SetAttributes(_) => ("write", None),
            Self::Flush { .. } | Self::Release { .. } | Self::Sync { .. } | Self::SyncDirectory => {
                ("close or fsync", None)
            }
            Self::SyncAll => ("sync", None),
            Self::GetLock(_) | Self::SetLock(_) => ("lock", None),
            _ => ("read", None),
        }
    }
}

/// The changes that SETATTR asks for. The access time is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    pub handle: Option<FileHandle>,
    pub mode: Option<u32>,
    pub owner: Option<u32>,
    pub group: Option<u32>,
    pub size: Option<u64>,
    pub mtime_ns: Option<i64>,
    /// The file has to lose its set-user-ID and set-group-ID bits.
    pub clears_set_id: bool,
}

/// The arguments of GETLK, SETLK and SETLKW: a byte-range lock of fcntl(2), or a lock of flock(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lock {
    pub handle: FileHandle,
    pub owner: LockOwner,
    /// The first byte of the range. `end` is the last one, and is included.
    pub start: u64,
    pub end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i32,
    pub pid: u32,
    /// Whether the caller waits for a conflicting lock (`F_SETLKW`).
    pub wait: bool,
    pub is_flock: bool,
}

/// `struct fuse_in_header`.
struct Header {
    opcode: u32,
    unique: u64,
    node: INodeNo,
    uid: u32,
    gid: u32,
    thread: u32,
}

impl Header {
    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let _len = fields.u32()?;
        let opcode = fields.u32()?;
        let unique = fields.u64()?;
        let node = INodeNo(fields.u64()?);
        let uid = fields.u32()?;
        let gid = fields.u32()?;
        let thread = fields.u32()?;
        // `total_extlen` and padding.
        fields.skip(4)?;
        Some(Self { opcode, unique, node, uid, gid, thread })
    }
}

/// Parses one message. Returns `None` if it is truncated, or a name in it is not terminated.
pub fn parse(message: &[u8]) -> Option<Request<'_>> {
    let mut fields = Fields(message);
    let Header { opcode, unique, node, uid, gid, thread } = Header::read(&mut fields)?;
    let operation = operation(opcode, node, &mut fields)?;
    Some(Request { unique, node, thread, uid, gid, message, operation })
}

/// Reads only the request's number, with which even a message that cannot be parsed can be answered.
pub(super) fn unique_of(message: &[u8]) -> Option<u64> {
    Header::read(&mut Fields(message)).map(|header| header.unique)
}

/// The arguments of INIT (`struct fuse_init_in`), with the number of the request.
pub(super) struct Init {
    pub unique: u64,
    pub major: u32,
    pub minor: u32,
    pub max_readahead: u32,
    pub features: Features,
}

impl Init {
    pub fn read(unique: u64, mut fields: Fields<'_>) -> Option<Self> {
        let major = fields.u32()?;
        let minor = fields.u32()?;
        let max_readahead = fields.u32()?;
        let low = u64::from(fields.u32()?);
        // Kernels before 5.17 have no second word of flags.
        let high = u64::from(fields.u32().unwrap_or(0));
        let more = if Features(low).contains(Features::INIT_EXT) { high << 32 } else { 0 };
        Some(Self { unique, major, minor, max_readahead, features: Features(low | more) })
    }
}

/// Parses the first message of a connection. Returns `None` if it is not INIT.
pub(super) fn init(message: &[u8]) -> Option<Init> {
    let mut fields = Fields(message);
    let Header { opcode, unique, .. } = Header::read(&mut fields)?;
    if opcode == opcode::INIT { Init::read(unique, fields) } else { None }
}

/// Parses the arguments that follow the header.
fn operation<'a>(opcode: u32, node: INodeNo, fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    Some(match opcode {
        opcode::LOOKUP => Operation::Lookup { name: fields.name()? },
        opcode::FORGET => Operation::Forget(vec![(node, fields.u64()?)]),
        opcode::GETATTR => Operation::GetAttributes,
        opcode::SETATTR => Operation::SetAttributes(attributes(fields)?),
        opcode::READLINK => Operation::ReadLink,
        opcode::SYMLINK => Operation::Make {
            name: fields.name()?,
            mode: libc::S_IFLNK | 0o777,
            target: fields.name()?,
        },
        // After the mode, MKNOD has `rdev`, `umask` and padding, and MKDIR has `umask`.
        opcode::MKNOD => {
            // Its mode has the type of the file already.
            let type_bits = 0;
            make(type_bits, 3 * size_of::<u32>(), fields)?
        }
        opcode::MKDIR => make(libc::S_IFDIR, size_of::<u32>(), fields)?,
        opcode::UNLINK => Operation::Unlink { name: fields.name()? },
        opcode::RMDIR => Operation::RemoveDirectory { name: fields.name()? },
        // Unlike RENAME2, it has no flags.
        opcode::RENAME => rename(fields, |_| Some(0))?,
        opcode::LINK => Operation::Link { file: INodeNo(fields.u64()?), name: fields.name()? },
        opcode::OPEN => Operation::Open { flags: OpenFlags(fields.u32()?) },
        opcode::READ => {
            let (handle, offset, len) = io_arguments(fields)?;
            Operation::Read { handle, offset, len }
        }
        opcode::WRITE => write(fields)?,
        opcode::STATFS => Operation::FileSystem,
        opcode::RELEASE => release(fields)?,
        opcode::FSYNC => Operation::Sync { handle: FileHandle(fields.u64()?) },
        opcode::FSYNCDIR => Operation::SyncDirectory,
        opcode::SETXATTR..=opcode::REMOVEXATTR => xattr(opcode, fields)?,
        opcode::FLUSH => {
            let handle = FileHandle(fields.u64()?);
            // Skip an unused field and padding.
            fields.skip(8)?;
            Operation::Flush { handle, owner: LockOwner(fields.u64()?) }
        }
        opcode::OPENDIR => Operation::OpenDirectory,
        opcode::READDIR | opcode::READDIRPLUS => {
            let (handle, offset, len) = io_arguments(fields)?;
            Operation::ReadDirectory { handle, offset, len, is_plus: opcode == opcode::READDIRPLUS }
        }
        opcode::RELEASEDIR => Operation::ReleaseDirectory { handle: FileHandle(fields.u64()?) },
        opcode::GETLK => Operation::GetLock(lock(fields)?),
        opcode::SETLK => Operation::SetLock(lock(fields)?),
        opcode::SETLKW => Operation::SetLock(Lock { wait: true, ..lock(fields)? }),
        opcode::CREATE => {
            let flags = OpenFlags(fields.u32()?);
            let mode = fields.u32()?;
            // Skip `umask`, which the kernel has applied already, and `open_flags`.
            fields.skip(8)?;
            Operation::Create { name: fields.name()?, flags, mode }
        }
        opcode::INTERRUPT => Operation::Interrupt(fields.u64()? & !RESENT),
        opcode::DESTROY => Operation::Destroy,
        opcode::BATCH_FORGET => forget_many(fields)?,
        opcode::FALLOCATE => {
            // Skip the file handle.
            fields.skip(8)?;
            Operation::Allocate { offset: fields.u64()?, len: fields.u64()?, mode: fields.u32()? }
        }
        opcode::RENAME2 => {
            // This variant has flags and padding before the names.
            let flags = |fields: &mut Fields<'a>| {
                let flags = fields.u32()?;
                fields.skip(4)?;
                Some(flags)
            };
            rename(fields, flags)?
        }
        opcode::LSEEK => {
            // Skip the file handle.
            fields.skip(8)?;
            Operation::Seek {
                offset: fields.u64()?,
                wants_hole: fields.u32()?.cast_signed() == libc::SEEK_HOLE,
            }
        }
        opcode::SYNCFS => Operation::SyncAll,
        opcode::TMPFILE => {
            Operation::CreateUnnamed { flags: OpenFlags(fields.u32()?), mode: fields.u32()? }
        }
        other => Operation::Other(other),
    })
}

/// Parses SETXATTR, GETXATTR, LISTXATTR and REMOVEXATTR. Without `FUSE_SETXATTR_EXT`, the first three begin with two
/// numbers.
fn xattr<'a>(opcode: u32, fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let (len, flags) =
        if opcode == opcode::REMOVEXATTR { (0, 0) } else { (fields.u32()?, fields.u32()?) };
    Some(match opcode {
        opcode::SETXATTR => {
            let name = fields.name()?;
            Operation::SetXattr { name, value: Some(fields.0.get(..len as usize)?), flags }
        }
        opcode::GETXATTR => Operation::GetXattr { name: fields.name()?, len },
        opcode::LISTXATTR => Operation::ListXattrs { len },
        _ => Operation::SetXattr { name: fields.name()?, value: None, flags },
    })
}

/// Parses MKNOD or MKDIR. `kind` is added to the mode, and `between` is the number of bytes between the mode and the
/// name.
fn make<'a>(kind: u32, between: usize, fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let mode = kind | fields.u32()?;
    fields.skip(between)?;
    Some(Operation::Make { name: fields.name()?, mode, target: "".as_ref() })
}

/// Parses a rename. `flags` reads what lies between the new directory and the two names.
fn rename<'a>(
    fields: &mut Fields<'a>,
    flags: fn(&mut Fields<'a>) -> Option<u32>,
) -> Option<Operation<'a>> {
    let directory = INodeNo(fields.u64()?);
    let flags = flags(fields)?;
    Some(Operation::Rename { from: fields.name()?, directory, to: fields.name()?, flags })
}

/// Parses the file handle, the offset and the length with which `struct fuse_read_in` and `fuse_write_in` begin.
fn io_arguments(fields: &mut Fields<'_>) -> Option<(FileHandle, u64, u32)> {
    Some((FileHandle(fields.u64()?), fields.u64()?, fields.u32()?))
}

/// Parses `struct fuse_write_in` and the data.
fn write<'a>(fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let (handle, offset, len) = io_arguments(fields)?;
    let write_flags = fields.u32()?;
    let has_owner = write_flags & WRITE_HAS_OWNER != 0;
    let is_mapped = write_flags & WRITE_IS_CACHED != 0;
    let owner = LockOwner(fields.u64()?);
    let flags = OpenFlags(fields.u32()?);
    let _padding = fields.u32()?;
    let data = fields.0.get(..len as usize)?;
    Some(Operation::Write {
        handle,
        offset,
        owner: has_owner.then_some(owner),
        flags,
        data,
        is_mapped,
        clears_set_id: write_flags & WRITE_CLEARS_SET_ID != 0,
    })
}

/// Parses `struct fuse_release_in`.
fn release<'a>(fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let handle = FileHandle(fields.u64()?);
    // Skip the flags of open(2).
    fields.skip(4)?;
    let has_owner = fields.u32()? & RELEASE_HAS_OWNER != 0;
    let owner = LockOwner(fields.u64()?);
    Some(Operation::Release { handle, owner: has_owner.then_some(owner) })
}

/// Parses `BATCH_FORGET`.
fn forget_many<'a>(fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let count = fields.u32()?;
    fields.skip(4)?;
    let each = (0..count).map(|_| Some((INodeNo(fields.u64()?), fields.u64()?)));
    each.collect::<Option<_>>().map(Operation::Forget)
}

/// Parses `struct fuse_setattr_in`, whose first field says which of the others are valid.
fn attributes(fields: &mut Fields<'_>) -> Option<Attributes> {
    let sets = fields.u32()?;
    fields.skip(4)?;
    let handle = FileHandle(fields.u64()?);
    let size = fields.u64()?;
    // Skip `lock_owner` and `atime`.
    fields.skip(8 + 8)?;
    let seconds = fields.u64()?.cast_signed();
    // Skip `ctime` and `atimensec`.
    fields.skip(8 + 4)?;
    let mtime_ns = seconds.saturating_mul(1_000_000_000).saturating_add(fields.u32()?.into());
    // Skip `ctimensec`.
    fields.skip(4)?;
    let mode = fields.u32()?;
    fields.skip(4)?;
    let owner = fields.u32()?;
    let group = fields.u32()?;
    Some(Attributes {
        handle: (sets & HAS_HANDLE != 0).then_some(handle),
        mode: (sets & SETS_MODE != 0).then_some(mode),
        owner: (sets & SETS_OWNER != 0).then_some(owner),
        group: (sets & SETS_GROUP != 0).then_some(group),
        size: (sets & SETS_SIZE != 0).then_some(size),
        mtime_ns: (sets & SETS_MTIME != 0).then_some(mtime_ns),
        clears_set_id: sets & CLEARS_SET_ID != 0,
    })
}

/// Parses `struct fuse_lk_in`.
fn lock(fields: &mut Fields<'_>) -> Option<Lock> {
    Some(Lock {
        handle: FileHandle(fields.u64()?),
        owner: LockOwner(fields.u64()?),
        start: fields.u64()?,
        end: fields.u64()?,
        kind: fields.u32()?.cast_signed(),
        pid: fields.u32()?,
        wait: false,
        is_flock: fields.u32()? & IS_FLOCK != 0,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds a message of the kernel from a header and a body.
    fn message(opcode: u32, body: &[u8]) -> Vec<u8> {
        let len = u32::try_from(40 + body.len()).unwrap();
        let mut message = Vec::new();
        for word in [len, opcode] {
            message.extend(word.to_ne_bytes());
        }
        for word in [7_u64 | RESENT, 19] {
            message.extend(word.to_ne_bytes());
        }
        for word in [0_u32, 0, 4242, 0] {
            message.extend(word.to_ne_bytes());
        }
        message.extend(body);
        message
    }

    #[test]
    fn a_write_has_its_bytes_and_its_owner() {
        let mut body = Vec::new();
        body.extend(5_u64.to_ne_bytes());
        body.extend(4096_u64.to_ne_bytes());
        body.extend(3_u32.to_ne_bytes());
        body.extend(WRITE_HAS_OWNER.to_ne_bytes());
        body.extend(99_u64.to_ne_bytes());
        body.extend([0; 8]);
        body.extend(b"abc");
        let whole = message(16, &body);
        let request = parse(&whole).unwrap();
        assert!(request.is_resent());
        assert_eq!((request.node, request.thread), (INodeNo(19), 4242));
        let Operation::Write { handle, offset, owner, data, .. } = request.operation else {
            panic!()
        };
        assert_eq!((handle, offset, owner), (FileHandle(5), 4096, Some(LockOwner(99))));
        assert_eq!(data, b"abc");
        assert!(parse(&whole[..whole.len() - 1]).is_none(), "cut short");
    }

    #[test]
    fn syncfs_is_a_sync_of_everything() {
        assert!(matches!(parse(&message(50, &[0; 8])).unwrap().operation, Operation::SyncAll));
    }

    #[test]
    fn only_what_is_marked_as_set_is_changed() {
        let mut body = vec![0; 88];
        body[..4].copy_from_slice(&(SETS_SIZE | SETS_GROUP).to_ne_bytes());
        body[16..24].copy_from_slice(&8192_u64.to_ne_bytes());
        body[80..84].copy_from_slice(&12_u32.to_ne_bytes());
        let whole = message(4, &body);
        let Operation::SetAttributes(set) = parse(&whole).unwrap().operation else { panic!() };
        let wanted = Attributes {
            handle: None,
            mode: None,
            owner: None,
            group: Some(12),
            size: Some(8192),
            mtime_ns: None,
            clears_set_id: false,
        };
        assert_eq!(set, wanted);
    }

    proptest! {
        #[test]
        fn any_message_is_read_without_panic(
            opcode in 0_u32..60,
            body in proptest::collection::vec(any::<u8>(), 0..100),
        ) {
            let _ = parse(&message(opcode, &body));
            let _ = parse(&body);
        }
    }
}
