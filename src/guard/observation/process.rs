//! Reads from `/proc` who a process is and which files it uses (`proc(5)`).
//!
//! `litefs-py app add` infers from this where an application keeps its data and which programs it runs. While the
//! application runs, its supervisor uses it to find data that is written outside the replicated mount. A FUSE mount may
//! be stuck, so files are examined with `STATX_DONT_SYNC`, which takes the kernel's cached attributes.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};

use litefs_py_base::clock::since_boot;
use litefs_py_base::procfs::{Stat, pids, program_of, status_of};

/// The names of interpreters, shells and `sleep`. The version of such a program says nothing about the format of an
/// application's data.
const INTERPRETERS: [&str; 14] = [
    "python", "node", "nodejs", "perl", "ruby", "java", "php", "php-cgi", "php-fpm", "bash",
    "dash", "sh", "busybox", "sleep",
];

/// Whether a program has the name of an interpreter, alone or followed by a version, such as `python3.13`. The version
/// may have a suffix: Python marks its free-threaded and its debug build with `t` and `d`, and Debian adds the
/// architecture to Perl's version, as in `perl5.36-x86_64-linux-gnu`.
pub fn is_interpreter(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let (stem, version) = name.split_at(name.find(char::is_numeric).unwrap_or(name.len()));
    let suffix =
        version.trim_start_matches(|character: char| character.is_numeric() || character == '.');
    INTERPRETERS.contains(&stem) && (matches!(suffix, "" | "t" | "d") || suffix.contains("-linux-"))
}

/// When a process was started. Returns `None` if it has ended.
pub(super) fn start_time(pid: u32) -> Option<SystemTime> {
    let after_boot =
        Duration::from_millis(Stat::read(pid)?.start_ticks() * 1000 / procfs::ticks_per_second());
    SystemTime::now().checked_sub(since_boot().saturating_sub(after_boot))
}

/// The files that a process has mapped as code (`proc_pid_maps(5)`).
pub fn mapped_code(pid: u32) -> Vec<PathBuf> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    // A line has the range of addresses, the permissions such as `r-xp`, three more fields, and the path.
    let executable = maps
        .lines()
        .filter(|line| line.split(' ').nth(1).is_some_and(|permissions| permissions.contains('x')));
    executable.filter_map(|line| Some(line[line.find('/')?..].into())).collect()
}

/// The identity of a file. A file has another path in each container, but the same device and inode numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub fn from_metadata(metadata: &fs::Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }

    /// The file at a path. It follows links, including those in `/proc`. Returns `None` if the file is missing or has
    /// been removed.
    pub fn at(path: &Path) -> Option<Self> {
        let found =
            statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO | StatxFlags::NLINK).ok()?;
        let device = makedev(found.stx_dev_major, found.stx_dev_minor);
        (found.stx_nlink > 0).then_some(Self { device, inode: found.stx_ino })
    }

    /// Whether both files are on the same file system.
    pub fn is_on_device_of(self, other: Self) -> bool {
        self.device == other.device
    }
}

/// A snapshot of one process.
#[derive(Debug, Clone, Default)]
pub struct Process {
    pub pid: u32,
    /// The user and the group with which it accesses files.
    pub uid: u32,
    pub gid: u32,
    /// Its supplementary groups.
    pub groups: Vec<u32>,
    pub started: Option<SystemTime>,
    /// The path of its executable, even if that has been replaced since.
    pub program: PathBuf,
    /// The first file among the arguments of an interpreter.
    pub script: Option<PathBuf>,
    pub working_directory: PathBuf,
    /// The absolute paths in its arguments and its environment.
    pub named_paths: Vec<PathBuf>,
    /// The existing files that it has open for writing.
    pub written: Vec<PathBuf>,
}

/// The files that a process has open, each as a link in `/proc`, with whether it can write to them.
fn open_files(pid: u32) -> impl Iterator<Item = (PathBuf, bool)> {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    // The owner's write bit of the link tells whether the file was opened for writing (`proc_pid_fd(5)`).
    let by_descriptor = links.filter_map(|link| {
        Some((link.path(), link.metadata().ok()?.permissions().mode() & 0o200 != 0))
    });
    // A writable shared mapping (`rw-s`) counts too, and needs no descriptor (`proc_pid_maps(5)`).
    let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let writable_mapping = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        if !rest.starts_with("rw-s") {
            return None;
        }
        // Its link is named after its addresses, without leading zeros (`proc_pid_map_files(5)`).
        let (start, end) = range.split_once('-')?;
        let [start, end] = [start, end].map(|address| address.trim_start_matches('0'));
        Some((format!("/proc/{pid}/map_files/{start}-{end}").into(), true))
    };
    let by_mapping: Vec<_> =
        String::from_utf8_lossy(&maps).lines().filter_map(writable_mapping).collect();
    by_descriptor.chain(by_mapping)
}

/// The files that a process can write, each as its link in `/proc` and as the path that the process sees.
pub fn written_files(pid: u32) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    open_files(pid).filter(|(_, is_written)| *is_written).filter_map(|(link, _)| {
        // The link of a pipe or a socket has no absolute path.
        let path = fs::read_link(&link).ok().filter(|path| path.is_absolute())?;
        Some((link, path))
    })
}

/// Looks for a process, other than this one and those in `except`, that has a file open for which `is_wanted` holds.
/// That function gets the file, and whether the process can write to it. Returns a sentence about the first match.
pub fn find_user_of(except: &[u32], is_wanted: impl Fn(FileId, bool) -> bool) -> Option<String> {
    let others = pids().filter(|pid| *pid != std::process::id() && !except.contains(pid));
    others.into_iter().find_map(|pid| {
        open_files(pid).find_map(|(link, is_written)| {
            let path = fs::read_link(&link).ok().filter(|path| path.is_absolute())?;
            let program = || program_of(pid).unwrap_or_default();
            is_wanted(FileId::at(&link)?, is_written)
                .then(|| format!("{} (process {pid}) has {} open", program(), path.display()))
        })
    })
}

/// The absolute path in a word such as `/srv/a` or `--data=/srv/a`, if it has one.
pub fn path_in(word: &[u8]) -> Option<PathBuf> {
    let value = word.rsplit(|byte| *byte == b'=').next()?;
    value.starts_with(b"/").then(|| OsStr::from_bytes(value).into())
}

/// The first argument in the content of `cmdline` that names a regular file.
fn first_file_argument(cmdline: &[u8], working_directory: &Path) -> Option<PathBuf> {
    let is_file = |path: &PathBuf| {
        statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).is_ok_and(|file| {
            FileType::from_raw_mode(file.stx_mode.into()) == FileType::RegularFile
        })
    };
    let arguments = cmdline.split(|byte| *byte == 0).skip(1);
    arguments.map(|word| working_directory.join(OsStr::from_bytes(word))).find(is_file)
}

impl Process {
    /// Reads the process with this id. Returns `None` if it has ended.
    pub fn from_pid(pid: u32) -> Option<Self> {
        let directory = PathBuf::from(format!("/proc/{pid}"));
        let status = status_of(pid)?;
        let [cmdline, environ] =
            ["cmdline", "environ"].map(|file| fs::read(directory.join(file)).unwrap_or_default());
        let program = fs::read_link(directory.join("exe")).ok()?;
        // The kernel adds this suffix if the executable was removed or replaced, as by an upgrade.
        let path_of_deleted_program =
            program.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
        let written = written_files(pid).filter(|(link, _)| FileId::at(link).is_some());
        let working_directory = fs::read_link(directory.join("cwd")).ok()?;
        let script = if is_interpreter(&program) {
            first_file_argument(&cmdline, &working_directory)
        } else {
            None
        };
        Some(Self {
            pid,
            uid: status.fuid,
            gid: status.fgid,
            groups: status.groups,
            started: start_time(pid),
            script,
            program: path_of_deleted_program.map_or_else(|| program.clone(), PathBuf::from),
            working_directory,
            named_paths: [&cmdline, &environ]
                .into_iter()
                .flat_map(|words| words.split(|byte| *byte == 0))
                .filter_map(path_in)
                .collect(),
            written: written.map(|(_, path)| path).collect(),
        })
    }
}
