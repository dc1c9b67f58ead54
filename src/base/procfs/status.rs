//! The file `status` of a process (`proc_pid_status(5)`).

use std::fs::{self, File};
use std::io::Read;

/// The first seven lines of a status file fit into this. The longest one has a name of at most 64 escaped bytes.
const HEAD_BYTES: usize = 512;

/// The process that a thread belongs to, and the parent of that process.
pub fn process_and_parent(thread: u32) -> Option<(u32, u32)> {
    // The kernel gives the file no size, so `fs::read` would read it in many small steps.
    let mut head = [0; HEAD_BYTES];
    let len = File::open(format!("/proc/{thread}/status")).ok()?.read(&mut head).ok()?;
    let head = String::from_utf8_lossy(&head[..len]);
    let id = |name| field(&head, name)?.parse().ok();
    id("Tgid:").zip(id("PPid:"))
}

/// The supplementary groups of a thread.
pub fn groups_of(thread: u32) -> Vec<u32> {
    let status = fs::read(format!("/proc/{thread}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    field(&status, "Groups:").unwrap_or_default().split(' ').flat_map(str::parse).collect()
}

/// Whether the process has a pending signal that it does not block.
pub fn has_signal(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| is_signalled(&status))
}

/// Whether this process ignores SIGHUP.
pub fn ignores_hangup() -> bool {
    fs::read_to_string("/proc/self/status").is_ok_and(|status| is_hangup_ignored(&status))
}

/// `SigPnd` and `ShdPnd` are the signals "pending for thread and for process as a whole".
fn is_signalled(status: &str) -> bool {
    (signals(status, "SigPnd:") | signals(status, "ShdPnd:")) & !signals(status, "SigBlk:") != 0
}

fn is_hangup_ignored(status: &str) -> bool {
    signals(status, "SigIgn:") & 1 == 1
}

/// A mask of signals, which the file has in hexadecimal. SIGHUP is the lowest bit.
fn signals(status: &str, name: &str) -> u64 {
    field(status, name).and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or_default()
}

fn field<'a>(status: &'a str, name: &str) -> Option<&'a str> {
    status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_counts_unless_it_is_blocked() {
        let status = |thread, process, blocked| {
            format!("Name:\tsh\nSigPnd:\t{thread}\nShdPnd:\t{process}\nSigBlk:\t{blocked}\n")
        };
        assert!(!is_signalled(&status("0000000000000000", "0000000000000000", "ffffffffffffffff")));
        assert!(is_signalled(&status("0000000000000100", "0000000000000000", "0000000000000000")));
        assert!(is_signalled(&status("0000000000000000", "0000000000000002", "0000000000000001")));
        assert!(!is_signalled(&status("0000000000000000", "0000000000000002", "0000000000000002")));
        assert!(!has_signal(std::process::id()));
    }

    #[test]
    fn a_process_started_by_nohup_ignores_sighup() {
        assert!(is_hangup_ignored("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!is_hangup_ignored("SigIgn:\t0000000000001000\n"));
        assert!(!is_hangup_ignored(""));
    }
}
