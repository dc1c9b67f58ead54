//! Information from /proc about the processes that use the databases.

/// The name of a process's program (`proc_pid_comm(5)`: the first 15 bytes). Returns `None` if the process has ended,
/// or is not visible to this daemon.
pub(super) fn program_of(pid: u32) -> Option<String> {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some(name.trim_end().to_owned())
}

/// Whether the process has a pending signal that it does not block.
pub(super) fn has_signal(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| is_signalled(&status))
}

/// `proc_pid_status(5)`: `SigPnd` and `ShdPnd` are masks "of signals pending for thread and for process as a
/// whole", `SigBlk` of those that are blocked.
fn is_signalled(status: &str) -> bool {
    let mask = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
    };
    (mask("SigPnd:") | mask("ShdPnd:")) & !mask("SigBlk:") != 0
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
    fn a_program_has_a_name_while_it_runs() {
        assert!(program_of(std::process::id()).is_some_and(|name| !name.is_empty()));
        assert_eq!(program_of(0), None);
    }
}
