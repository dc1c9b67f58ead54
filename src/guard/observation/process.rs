//! Reads from `/proc` who a process is and which files it uses (`proc(5)`).
//!
//! `litefs-py app add` infers from this where an application keeps its data and which programs it runs, and the guard
//! finds data that it writes outside the replicated mount. Nothing here asks a FUSE mount, which may be stuck.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};

use litefs_py_base::clock::since_boot;
use litefs_py_base::procfs::{Stat, pids, program_of, status_of};

/// The names of interpreters and shells. The version of such a program says nothing about the format of an
/// application's data.
const INTERPRETERS: [&str; 14] = [
    "python", "node", "nodejs", "perl", "ruby", "java", "php", "php-cgi", "php-fpm", "bash",
    "dash", "sh", "busybox", "sleep",
];

/// Whether a program has the name of an interpreter, alone or followed by a version, such as `python3.13`.
/// Python marks its free-threaded and its debug build with a letter, and Debian adds the architecture to Perl's version.
pub fn is_interpreter(program: &Path) -> bool {
    let name = program.file_name().unwrap_or_default().to_string_lossy();
    let (stem, version) = name.split_at(name.find(char::is_numeric).unwrap_or(name.len()));
    let suffix = version.trim_start_matches(|it: char| it.is_numeric() || it == '.');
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
    let code = maps
        .lines()
        .filter(|line| line.split(' ').nth(1).is_some_and(|rights| rights.contains('x')));
    code.filter_map(|line| Some(line[line.find('/')?..].into())).collect()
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
    // The mode of the link tells how the file was opened (`proc_pid_fd(5)`).
    let open = links.filter_map(|link| {
        Some((link.path(), link.metadata().ok()?.permissions().mode() & 0o200 != 0))
    });
    // A writable shared mapping counts too, and needs no descriptor (`proc_pid_maps(5)`, `proc_pid_map_files(5)`).
    let maps = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
    let mapped = |line: &str| {
        let (range, rest) = line.split_once(' ')?;
        if !rest.starts_with("rw-s") {
            return None;
        }
        let (start, end) = range.split_once('-')?;
        let [start, end] = [start, end].map(|address| address.trim_start_matches('0'));
        Some((format!("/proc/{pid}/map_files/{start}-{end}").into(), true))
    };
    open.chain(String::from_utf8_lossy(&maps).lines().filter_map(mapped).collect::<Vec<_>>())
}

/// The files that a process can write, each as its link in `/proc` and as the path that the process sees.
pub fn written_files(pid: u32) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    open_files(pid).filter(|(_, is_written)| *is_written).filter_map(|(link, _)| {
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

impl Process {
    /// Reads the process with this id. Returns `None` if it has ended.
    pub fn from_pid(pid: u32) -> Option<Self> {
        let directory = PathBuf::from(format!("/proc/{pid}"));
        let status = status_of(pid)?;
        let words =
            ["cmdline", "environ"].map(|file| fs::read(directory.join(file)).unwrap_or_default());
        let program = fs::read_link(directory.join("exe")).ok()?;
        let replaced = program.to_str().and_then(|path| path.strip_suffix(" (deleted)"));
        let existing = written_files(pid).filter(|(link, _)| FileId::at(link).is_some());
        let working_directory = fs::read_link(directory.join("cwd")).ok()?;
        let has_script = is_interpreter(&program);
        let arguments = words[0].split(|byte| *byte == 0).skip(1);
        let mut paths = arguments.map(|word| working_directory.join(OsStr::from_bytes(word)));
        let is_file = |path: &PathBuf| {
            let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE);
            found.is_ok_and(|it| {
                FileType::from_raw_mode(it.stx_mode.into()) == FileType::RegularFile
            })
        };
        let script = if has_script { paths.find(is_file) } else { None };
        Some(Self {
            pid,
            uid: status.fuid,
            gid: status.fgid,
            groups: status.groups,
            started: start_time(pid),
            script,
            program: replaced.map_or_else(|| program.clone(), PathBuf::from),
            working_directory,
            named_paths: words
                .iter()
                .flat_map(|all| all.split(|byte| *byte == 0))
                .filter_map(path_in)
                .collect(),
            written: existing.map(|(_, path)| path).collect(),
        })
    }
}
