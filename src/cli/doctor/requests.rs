//! The check of `litefs-py doctor` that times a FUSE request to the running node's mount, and says what would make it
//! faster.
//!
//! Most of a slow request's time goes into waking an idle core for the daemon. FUSE over `io_uring` avoids that, because
//! the request stays on the caller's core. In a KVM guest, halt polling makes the wake-up cheaper. A slow request is no
//! fault, so it only adds advice to a passed check.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use litefs_py_base::report::doctor::Check;
use litefs_py_config::{Config, EngineKind};

const NAME: &str = "requests";
/// How long requests are repeated for the measurement, and how long the whole of it may take.
const SAMPLING_TIME: Duration = Duration::from_millis(30);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A request that stays on its core takes a fraction of this. One that takes longer waits for an idle core to wake up.
const SLOW: Duration = Duration::from_micros(40);

const ENABLE_URING: &str = "/sys/module/fuse/parameters/enable_uring";
const IDLE_DRIVER: &str = "/sys/devices/system/cpu/cpuidle/current_driver";

/// The properties of this machine that decide how long a request takes.
#[derive(Debug, Clone, Copy)]
struct Machine {
    /// Whether the node serves the mount over `io_uring`. It is `None` if the node's threads are not visible from here.
    uses_io_uring: Option<bool>,
    /// Whether FUSE over `io_uring` is enabled in the kernel. It is `None` if the kernel lacks the feature.
    offers_io_uring: Option<bool>,
    /// Whether halt polling would help, because this is a KVM guest whose idle cores halt at once.
    could_poll: bool,
}

impl Machine {
    fn detect(config: &Config) -> Self {
        let read = |path| fs::read_to_string(path).ok().map(|text| text.trim().to_owned());
        let clocks = read("/sys/devices/system/clocksource/clocksource0/available_clocksource");
        Self {
            uses_io_uring: uses_io_uring(&config.api.socket).ok(),
            offers_io_uring: read(ENABLE_URING).map(|value| value == "Y"),
            // `kvm-clock` shows a KVM guest. Without a cpuidle driver, its idle cores halt without polling first.
            could_poll: clocks.is_some_and(|clocks| clocks.contains("kvm-clock"))
                && read(IDLE_DRIVER).is_some_and(|driver| driver == "none"),
        }
    }

    /// Returns the advice that applies to this machine.
    fn remedies(self) -> Vec<&'static str> {
        let mut remedies = Vec::new();
        if self.uses_io_uring != Some(true) {
            remedies.push(match self.offers_io_uring {
                None => "Linux 6.14 or later can serve the mount over io_uring",
                Some(false) => "to serve the mount over io_uring, boot with fuse.enable_uring=1",
                Some(true) => {
                    "the kernel offers io_uring, so stop the node and start it again; it has to be root on all cores, and \
                     its log says what else is in the way"
                }
            });
        }
        if self.could_poll {
            remedies.push("modprobe cpuidle-haltpoll force=Y keeps idle cores awake for a moment, which costs processor time");
        }
        remedies
    }
}

/// Returns whether the daemon behind the API socket serves its mount over `io_uring`. It then has a thread for each core,
/// whose name begins with `fuse-core`.
fn uses_io_uring(socket: &Path) -> io::Result<bool> {
    let pid = rustix::net::sockopt::socket_peercred(UnixStream::connect(socket)?)?.pid;
    let mut threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    let name_of = |thread: fs::DirEntry| fs::read_to_string(thread.path().join("comm"));
    Ok(threads.any(|thread| name_of(thread).is_ok_and(|name| name.starts_with("fuse-core"))))
}

/// Measures the median time of statfs(2), which the kernel never caches.
fn sample(mount: &Path) -> io::Result<Duration> {
    let deadline = Instant::now() + SAMPLING_TIME;
    let mut times = Vec::new();
    while times.is_empty() || Instant::now() < deadline {
        let began = Instant::now();
        rustix::fs::statfs(mount)?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

/// Runs [`sample`] on a thread with a timeout, because a request to a stuck mount never returns.
fn sample_with_timeout(mount: PathBuf) -> io::Result<Duration> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || sender.send(sample(&mount)))?;
    receiver.recv_timeout(TIMEOUT).map_err(|_| io::ErrorKind::TimedOut)?
}

/// Checks the mount of a running node. Returns `None` if nothing is mounted, or if LiteFS serves the mount.
pub fn inspect(config: &Config) -> Option<Check> {
    let path = &config.mount.path;
    if config.engine != EngineKind::Embedded || !litefs_py_node::is_fuse_mounted(path) {
        return None;
    }
    Some(match sample_with_timeout(path.clone()) {
        Ok(time) => judge(time, Machine::detect(config)),
        Err(error) => Check::warning(
            NAME,
            format!("cannot time a request to {}: {error}", path.display()),
            "litefs-py status says whether the node or its disk is stuck",
        ),
    })
}

/// Reports the measured time, with the remedies if it is slow.
fn judge(time: Duration, machine: Machine) -> Check {
    let way = match machine.uses_io_uring {
        Some(true) => " over io_uring",
        Some(false) => " through /dev/fuse",
        None => "",
    };
    let found = format!("one takes {} µs{way}", time.as_micros());
    let remedies = machine.remedies();
    let advice = (time > SLOW && !remedies.is_empty()).then(|| remedies.join("; "));
    Check { advice, ..Check::fine(NAME, found) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CANNOT_POLL: bool = false;
    const COULD_POLL: bool = true;

    #[test]
    fn only_a_slow_request_gets_the_remedies_that_this_machine_has() {
        let advice = |micros, uses_io_uring, offers_io_uring, could_poll| {
            let machine = Machine { uses_io_uring, offers_io_uring, could_poll };
            judge(Duration::from_micros(micros), machine).advice.unwrap_or_default()
        };
        assert_eq!(advice(15, Some(false), Some(false), COULD_POLL), "");
        assert_eq!(advice(90, Some(true), Some(true), CANNOT_POLL), "");
        assert!(advice(90, Some(false), None, CANNOT_POLL).starts_with("Linux 6.14"));
        assert!(advice(90, Some(false), Some(false), CANNOT_POLL).ends_with("fuse.enable_uring=1"));
        assert!(advice(90, None, Some(true), CANNOT_POLL).contains("start it again"));
        assert!(
            advice(90, Some(true), Some(true), COULD_POLL).starts_with("modprobe cpuidle-haltpoll")
        );
    }
}
