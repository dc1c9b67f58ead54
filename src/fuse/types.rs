//! The plain values in FUSE requests and answers: error numbers, ids, flags and file attributes.
//!
//! Their numbers are those of `include/uapi/linux/fuse.h` and of libc. The parser of requests produces them, and the
//! file system passes them to the methods of `Reply`.

use std::io;
use std::ops::BitOr;
use std::time::SystemTime;

/// A positive error number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Errno(i32);

impl Errno {
    pub const EACCES: Self = Self(libc::EACCES);
    pub const EAGAIN: Self = Self(libc::EAGAIN);
    pub const EBADF: Self = Self(libc::EBADF);
    pub const EEXIST: Self = Self(libc::EEXIST);
    pub const EINVAL: Self = Self(libc::EINVAL);
    pub const EIO: Self = Self(libc::EIO);
    pub const EISDIR: Self = Self(libc::EISDIR);
    pub const ENAMETOOLONG: Self = Self(libc::ENAMETOOLONG);
    pub const ENOENT: Self = Self(libc::ENOENT);
    pub const ENOLCK: Self = Self(libc::ENOLCK);
    pub const ENOSYS: Self = Self(libc::ENOSYS);
    pub const ENOTDIR: Self = Self(libc::ENOTDIR);
    pub const EOPNOTSUPP: Self = Self(libc::EOPNOTSUPP);
    pub const EOVERFLOW: Self = Self(libc::EOVERFLOW);
    pub const EPERM: Self = Self(libc::EPERM);
    pub const ESTALE: Self = Self(libc::ESTALE);

    /// An invalid number becomes EIO.
    pub fn from_i32(code: i32) -> Self {
        if code > 0 { Self(code) } else { Self::EIO }
    }

    pub fn code(self) -> i32 {
        self.0
    }
}

impl From<io::Error> for Errno {
    fn from(error: io::Error) -> Self {
        Self::from_i32(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

/// An inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct INodeNo(pub u64);

impl INodeNo {
    pub const ROOT: Self = Self(1);
}

/// The number that the daemon assigned to a file when it was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct FileHandle(pub u64);

/// The kernel's id for the owner of a lock: a process or an open file description. It is unique while that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LockOwner(pub u64);

/// The generation of an inode, which tells apart files that have had the same inode number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Generation(pub u64);

/// The flags of open(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenFlags(pub u32);

impl OpenFlags {
    /// Whether the file is opened for writing.
    pub fn writes(self) -> bool {
        self.0 & libc::O_ACCMODE.cast_unsigned() != libc::O_RDONLY.cast_unsigned()
    }

    /// Whether it has `O_RDWR`. Only such a file can be changed through a mapping (mmap(2), EACCES).
    pub fn reads_and_writes(self) -> bool {
        self.0 & libc::O_ACCMODE.cast_unsigned() == libc::O_RDWR.cast_unsigned()
    }

    /// Whether this `O_` flag of libc is set.
    pub fn has(self, flag: i32) -> bool {
        self.0 & flag.cast_unsigned() != 0
    }

    /// Whether it has `O_TRUNC`, which the kernel passes on only with [`Features::ATOMIC_O_TRUNC`].
    pub fn truncates(self) -> bool {
        self.0 & libc::O_TRUNC.cast_unsigned() != 0
    }

    /// Whether `execve` has opened the file (`__FMODE_EXEC` in `do_open_execat`, fs/exec.c).
    pub fn executes(self) -> bool {
        self.0 & 0x20 != 0
    }

    pub fn appends(self) -> bool {
        self.0 & libc::O_APPEND.cast_unsigned() != 0
    }

    /// Whether it has `O_EXCL`.
    pub fn is_exclusive(self) -> bool {
        self.0 & libc::O_EXCL.cast_unsigned() != 0
    }
}

/// The flags in the answer to OPEN, which tell the kernel how to treat the open file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FopenFlags(pub u32);

impl FopenFlags {
    pub const FOPEN_DIRECT_IO: Self = Self(1);
    pub const FOPEN_KEEP_CACHE: Self = Self(1 << 1);
    /// The kernel sends no FLUSH when a process closes the file.
    pub const FOPEN_NOFLUSH: Self = Self(1 << 5);
    pub const FOPEN_PARALLEL_DIRECT_WRITES: Self = Self(1 << 6);
    pub const FOPEN_PASSTHROUGH: Self = Self(1 << 7);

    #[must_use]
    pub const fn empty() -> Self {
        Self(0)
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

impl BitOr for FopenFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.union(other)
    }
}

/// The types of file that the mount can have. Devices are not among them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileType {
    Directory,
    RegularFile,
    Symlink,
    Socket,
    Pipe,
}

impl FileType {
    /// Reads the type from an `st_mode`. Returns `None` for a device.
    pub fn from_mode(mode: u32) -> Option<Self> {
        let all = [Self::Directory, Self::RegularFile, Self::Symlink, Self::Socket, Self::Pipe];
        all.into_iter().find(|kind| kind.mode() == mode & libc::S_IFMT)
    }

    /// The file type bits of `st_mode`.
    pub fn mode(self) -> u32 {
        match self {
            Self::Directory => libc::S_IFDIR,
            Self::RegularFile => libc::S_IFREG,
            Self::Symlink => libc::S_IFLNK,
            Self::Socket => libc::S_IFSOCK,
            Self::Pipe => libc::S_IFIFO,
        }
    }
}

/// What stat(2) shows of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileAttr {
    /// The inode number by which the kernel's requests refer to the file.
    pub node: INodeNo,
    /// The inode number that programs see in `st_ino`.
    pub ino: INodeNo,
    /// The size in bytes.
    pub size: u64,
    /// The number of blocks of 512 bytes.
    pub blocks: u64,
    pub atime: SystemTime,
    pub mtime: SystemTime,
    pub ctime: SystemTime,
    pub kind: FileType,
    /// The permission bits.
    pub perm: u16,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// The preferred size of a read in bytes.
    pub blksize: u32,
}

/// The feature flags that INIT negotiates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Features(pub u64);

impl Features {
    /// The kernel may send several reads of one file at a time.
    pub const ASYNC_READ: Self = Self(1);
    pub const POSIX_LOCKS: Self = Self(1 << 1);
    pub const ATOMIC_O_TRUNC: Self = Self(1 << 3);
    pub const FLOCK_LOCKS: Self = Self(1 << 10);
    /// A write may have more than a page.
    pub const BIG_WRITES: Self = Self(1 << 5);
    /// READDIRPLUS, which the kernel uses only as long as programs look the listed names up.
    pub const READDIRPLUS: Self = Self(1 << 13 | 1 << 14);
    pub const PARALLEL_DIROPS: Self = Self(1 << 18);
    /// `max_pages` says how long a request may be.
    pub const MAX_PAGES: Self = Self(1 << 22);
    pub const EXPLICIT_INVAL_DATA: Self = Self(1 << 25);
    /// The daemon clears set-ID bits, so the kernel need not ask for `security.capability` before each write.
    pub const HANDLE_KILLPRIV_V2: Self = Self(1 << 28);
    /// INIT has a second word of flags.
    pub const INIT_EXT: Self = Self(1 << 30);
    pub const PASSTHROUGH: Self = Self(1 << 37);
    pub const OVER_IO_URING: Self = Self(1 << 41);
    /// The kernel passes on `sync` and `syncfs` (protocol 7.47). It offers that only to a daemon with `CAP_SYS_ADMIN`.
    pub const HAS_SYNCFS: Self = Self(1 << 44);

    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}
