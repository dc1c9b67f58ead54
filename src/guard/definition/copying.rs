//! Copies a directory with its owners, modes, times and links.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use super::failed;
use crate::error::GuardError;
use crate::tool;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// It gets the name of what is being copied, the bytes that are done, and all bytes.
pub type Progress<'a> = &'a dyn Fn(&str, u64, u64);

/// The size of the files at and below a path. It does not follow links below it.
pub fn size_of(path: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size_of(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(size).sum(),
        Err(_) => path.metadata().map_or(0, |found| found.len()),
    }
}

/// `proc_pid_io(5)`.
fn written_bytes(pid: u32) -> u64 {
    let counts = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    counts.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse().ok()).unwrap_or(0)
}

/// Copies the content of `from` into `to`, which gets its owner and mode. A database may have its WAL beside it, which
/// SQLite recovers as it would on the local disk.
pub fn copy_directory(
    from: &Path,
    to: &Path,
    label: &str,
    progress: Progress<'_>,
) -> Result<(), GuardError> {
    let copy = || {
        fs::create_dir_all(to)?;
        let all_bytes = size_of(from);
        let mut command = tool::command("cp");
        command.args(["-a", "--"]).arg(from.join(".")).arg(to).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let mut errors = child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let reader = std::thread::spawn(move || {
            let mut said = Vec::new();
            errors.read_to_end(&mut said).map(|_| said)
        });
        while !reader.is_finished() {
            progress(label, written_bytes(child.id()).min(all_bytes), all_bytes);
            std::thread::sleep(PROGRESS_INTERVAL);
        }
        let stderr = reader.join().unwrap_or_else(|_| Ok(Vec::new()))?;
        tool::judge(
            &command,
            child.wait().map(|status| Output { status, stdout: Vec::new(), stderr }),
        )?;
        Ok(rustix::fs::syncfs(fs::File::open(to)?)?)
    };
    copy().map_err(failed("copy", from))
}
