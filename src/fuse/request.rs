//! Parses the kernel's requests.

use std::ffi::OsStr;

use super::body::Fields;
use super::types::{Features, FileHandle, INodeNo, LockOwner, OpenFlags};

/// The smallest buffer that the kernel accepts for reading a request (`FUSE_MIN_READ_BUFFER`).
pub(super) const BUFFER_MIN: usize = 8192;

/// The request was read before, by a process that did not answer it (`FUSE_UNIQUE_RESEND`).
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
    pub(super) unique: u64,
    pub node: INodeNo,
    /// The calling thread's id in the daemon's PID namespace, or 0 if it is not visible there.
    pub thread: u32,
    pub uid: u32,
    pub gid: u32,
    /// The whole message, which a task copies if it outlives the buffer.
    pub message: &'a [u8],
    pub operation: Operation<'a>,
}

impl Request<'_> {
    /// It stays the same when the request is sent again.
    pub fn number(&self) -> u64 {
        self.unique & !RESENT
    }

    /// Whether the previous daemon has read this request, and may have carried it out.
    pub fn is_resent(&self) -> bool {
        self.unique & RESENT != 0
    }
}

#[derive(Debug)]
pub enum Operation<'a> {
    Lookup {
        name: &'a OsStr,
    },
    /// The kernel drops this many references to each inode. It expects no answer.
    Forget(Vec<(INodeNo, u64)>),
    GetAttributes,
    SetAttributes(Attributes),
    /// MKNOD, MKDIR and SYMLINK. `mode` has the kind of file.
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
    /// Without a value it removes the attribute. `flags`: those of setxattr(2).
    SetXattr {
        name: &'a OsStr,
        value: Option<&'a [u8]>,
        flags: u32,
    },
    ReadLink,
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
    FileSystem,
    /// The connection ends.
    Destroy,
    /// An operation that this crate does not know, with its opcode.
    Other(u32),
}

impl<'a> Operation<'a> {
    /// The operation's name for log lines, and the file name that it changes.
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

/// A lock as fcntl(2) has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lock {
    pub handle: FileHandle,
    pub owner: LockOwner,
    /// Both ends are included.
    pub start: u64,
    pub end: u64,
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i32,
    pub pid: u32,
    /// `F_SETLKW`.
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

/// Returns `None` if the message is truncated, or a name in it is not terminated.
pub fn parse(message: &[u8]) -> Option<Request<'_>> {
    let mut fields = Fields(message);
    let Header { opcode, unique, node, uid, gid, thread } = Header::read(&mut fields)?;
    let operation = operation(opcode, node, &mut fields)?;
    Some(Request { unique, node, thread, uid, gid, message, operation })
}

/// The request number with which to answer a message that cannot be parsed.
pub(super) fn unique_of(message: &[u8]) -> Option<u64> {
    Header::read(&mut Fields(message)).map(|header| header.unique)
}

/// What the kernel says in INIT.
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
        // Kernels before 5.17 have no second word.
        let high = u64::from(fields.u32().unwrap_or(0));
        let more = if Features(low).contains(Features::INIT_EXT) { high << 32 } else { 0 };
        Some(Self { unique, major, minor, max_readahead, features: Features(low | more) })
    }
}

pub(super) fn init(message: &[u8]) -> Option<Init> {
    let mut fields = Fields(message);
    let Header { opcode, unique, .. } = Header::read(&mut fields)?;
    if opcode == 26 { Init::read(unique, fields) } else { None }
}

fn operation<'a>(opcode: u32, node: INodeNo, fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    Some(match opcode {
        1 => Operation::Lookup { name: fields.name()? },
        2 => Operation::Forget(vec![(node, fields.u64()?)]),
        3 => Operation::GetAttributes,
        4 => Operation::SetAttributes(attributes(fields)?),
        5 => Operation::ReadLink,
        6 => Operation::Make {
            name: fields.name()?,
            mode: libc::S_IFLNK | 0o777,
            target: fields.name()?,
        },
        8 => make(0, 12, fields)?,
        9 => make(libc::S_IFDIR, 4, fields)?,
        10 => Operation::Unlink { name: fields.name()? },
        11 => Operation::RemoveDirectory { name: fields.name()? },
        12 => rename(fields, |_| Some(0))?,
        13 => Operation::Link { file: INodeNo(fields.u64()?), name: fields.name()? },
        14 => Operation::Open { flags: OpenFlags(fields.u32()?) },
        15 => {
            let (handle, offset, len) = reading(fields)?;
            Operation::Read { handle, offset, len }
        }
        16 => write(fields)?,
        17 => Operation::FileSystem,
        18 => release(fields)?,
        20 => Operation::Sync { handle: FileHandle(fields.u64()?) },
        30 => Operation::SyncDirectory,
        21..=24 => xattr(opcode, fields)?,
        25 => {
            let handle = FileHandle(fields.u64()?);
            fields.skip(8)?;
            Operation::Flush { handle, owner: LockOwner(fields.u64()?) }
        }
        27 => Operation::OpenDirectory,
        28 | 44 => {
            let (handle, offset, len) = reading(fields)?;
            Operation::ReadDirectory { handle, offset, len, is_plus: opcode == 44 }
        }
        29 => Operation::ReleaseDirectory { handle: FileHandle(fields.u64()?) },
        31 => Operation::GetLock(lock(fields)?),
        32 => Operation::SetLock(lock(fields)?),
        33 => Operation::SetLock(Lock { wait: true, ..lock(fields)? }),
        35 => {
            let flags = OpenFlags(fields.u32()?);
            let mode = fields.u32()?;
            // The kernel has applied the umask.
            fields.skip(8)?;
            Operation::Create { name: fields.name()?, flags, mode }
        }
        36 => Operation::Interrupt(fields.u64()? & !RESENT),
        38 => Operation::Destroy,
        42 => forget_many(fields)?,
        43 => {
            fields.skip(8)?;
            Operation::Allocate { offset: fields.u64()?, len: fields.u64()?, mode: fields.u32()? }
        }
        45 => {
            rename(fields, |fields| fields.u32().zip(fields.u32()).map(|(flags, _padding)| flags))?
        }
        46 => {
            fields.skip(8)?;
            Operation::Seek {
                offset: fields.u64()?,
                wants_hole: fields.u32()?.cast_signed() == libc::SEEK_HOLE,
            }
        }
        50 => Operation::SyncAll,
        51 => Operation::CreateUnnamed { flags: OpenFlags(fields.u32()?), mode: fields.u32()? },
        other => Operation::Other(other),
    })
}

/// SETXATTR, GETXATTR, LISTXATTR and REMOVEXATTR. Without `FUSE_SETXATTR_EXT`, the first three begin with two numbers.
fn xattr<'a>(opcode: u32, fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let (len, flags) = if opcode == 24 { (0, 0) } else { (fields.u32()?, fields.u32()?) };
    Some(match opcode {
        21 => {
            let name = fields.name()?;
            Operation::SetXattr { name, value: Some(fields.0.get(..len as usize)?), flags }
        }
        22 => Operation::GetXattr { name: fields.name()?, len },
        23 => Operation::ListXattrs { len },
        _ => Operation::SetXattr { name: fields.name()?, value: None, flags },
    })
}

/// `between` is the number of bytes between the mode and the name.
fn make<'a>(kind: u32, between: usize, fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let mode = kind | fields.u32()?;
    fields.skip(between)?;
    Some(Operation::Make { name: fields.name()?, mode, target: "".as_ref() })
}

fn rename<'a>(
    fields: &mut Fields<'a>,
    flags: fn(&mut Fields<'a>) -> Option<u32>,
) -> Option<Operation<'a>> {
    let directory = INodeNo(fields.u64()?);
    let flags = flags(fields)?;
    Some(Operation::Rename { from: fields.name()?, directory, to: fields.name()?, flags })
}

fn reading(fields: &mut Fields<'_>) -> Option<(FileHandle, u64, u32)> {
    Some((FileHandle(fields.u64()?), fields.u64()?, fields.u32()?))
}

fn write<'a>(fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let (handle, offset, len) = reading(fields)?;
    let kind = fields.u32()?;
    let has_owner = kind & WRITE_HAS_OWNER != 0;
    let is_mapped = kind & WRITE_IS_CACHED != 0;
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
        clears_set_id: kind & WRITE_CLEARS_SET_ID != 0,
    })
}

fn release<'a>(fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let handle = FileHandle(fields.u64()?);
    fields.skip(4)?;
    let has_owner = fields.u32()? & RELEASE_HAS_OWNER != 0;
    let owner = LockOwner(fields.u64()?);
    Some(Operation::Release { handle, owner: has_owner.then_some(owner) })
}

fn forget_many<'a>(fields: &mut Fields<'a>) -> Option<Operation<'a>> {
    let count = fields.u32()?;
    fields.skip(4)?;
    let each = (0..count).map(|_| Some((INodeNo(fields.u64()?), fields.u64()?)));
    each.collect::<Option<_>>().map(Operation::Forget)
}

fn attributes(fields: &mut Fields<'_>) -> Option<Attributes> {
    let sets = fields.u32()?;
    fields.skip(4)?;
    let handle = FileHandle(fields.u64()?);
    let size = fields.u64()?;
    // A lock owner comes first, then the seconds of three times, and then their nanoseconds. The mtime is the second of
    // the three.
    fields.skip(8 + 8)?;
    let seconds = fields.u64()?.cast_signed();
    fields.skip(8 + 4)?;
    let mtime_ns = seconds.saturating_mul(1_000_000_000).saturating_add(fields.u32()?.into());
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
