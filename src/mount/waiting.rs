//! Limits how long programs wait for the next daemon, over all attempts to start one.

use std::fs;
use std::path::Path;
use std::time::Duration;

use litefs_py_base::clock::since_boot;

/// A healthy node starts in less time. After it, programs get errors (bounded-answer).
pub const WAIT_MAX: Duration = Duration::from_secs(30);

/// The file in the data directory that says when the wait began, in seconds since boot.
const NAME: &str = "mount-waits";

/// How much longer programs may be kept waiting. The wait begins with the first call after the previous daemon exited.
pub fn time_left(data: &Path) -> Duration {
    let path = data.join(NAME);
    let now = since_boot().as_secs();
    let written = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    let began = written.filter(|began| *began <= now).unwrap_or_else(|| {
        // If this fails, each attempt gets the full time.
        let _ = fs::write(&path, now.to_string());
        now
    });
    WAIT_MAX.saturating_sub(Duration::from_secs(now - began))
}

/// Ends the wait, because a daemon serves the mount again or the mount has ended.
pub fn reset(data: &Path) {
    // If it stays, the next wait is shorter.
    let _ = fs::remove_file(data.join(NAME));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_start_attempts_share_one_timeout() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(time_left(data.path()), WAIT_MAX);
        let now = since_boot().as_secs().cast_signed();
        fs::write(data.path().join(NAME), (now - 20).to_string()).unwrap();
        assert!(time_left(data.path()) <= WAIT_MAX / 3);
        fs::write(data.path().join(NAME), (now - 40).to_string()).unwrap();
        assert_eq!(time_left(data.path()), Duration::ZERO);
        reset(data.path());
        assert_eq!(time_left(data.path()), WAIT_MAX);
        fs::write(data.path().join(NAME), (now + 1000).to_string()).unwrap();
        assert_eq!(time_left(data.path()), WAIT_MAX, "a time from before a reboot is ignored");
    }
}
