//! How long programs have waited for the next daemon, over all tries to start one.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::core::clock::since_boot;

/// A node starts in less, unless something is wrong. After that time programs get errors (bounded-answer).
const WAIT_MAX: Duration = Duration::from_secs(30);

/// In the data folder: when they began to wait, in seconds since the machine's start.
const NAME: &str = "mount-waits";

/// What is left of the time that programs wait. It begins with the first call after the last daemon.
pub fn time_left(data: &Path) -> Duration {
    let (path, now) = (data.join(NAME), since_boot().as_secs());
    let written = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse().ok());
    let began = written.filter(|began| *began <= now).unwrap_or_else(|| {
        // Without it each try has all the time.
        let _ = fs::write(&path, now.to_string());
        now
    });
    WAIT_MAX.saturating_sub(Duration::from_secs(now - began))
}

/// A daemon serves them, or they do not wait any more.
pub fn is_over(data: &Path) {
    // If it stays, the next wait is shorter.
    let _ = fs::remove_file(data.join(NAME));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_tries_together_have_so_much_time() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(time_left(data.path()), WAIT_MAX);
        let now = since_boot().as_secs().cast_signed();
        fs::write(data.path().join(NAME), (now - 20).to_string()).unwrap();
        assert!(time_left(data.path()) <= WAIT_MAX / 3);
        fs::write(data.path().join(NAME), (now - 40).to_string()).unwrap();
        assert_eq!(time_left(data.path()), Duration::ZERO);
        is_over(data.path());
        assert_eq!(time_left(data.path()), WAIT_MAX);
        fs::write(data.path().join(NAME), (now + 1000).to_string()).unwrap();
        assert_eq!(time_left(data.path()), WAIT_MAX, "of before the machine started anew");
    }
}
