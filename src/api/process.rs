//! The metrics `process_*` that every Prometheus client has, read from `/proc` (proc(5)).

use std::fs;

use litefs_py_base::procfs::{Stat, boot_time_secs};

/// The resource usage of this process, from `/proc` (proc(5)). A field is `None` if it cannot be read.
#[derive(Debug, Default)]
pub(super) struct Process {
    pub cpu_seconds: Option<f64>,
    /// The start time in seconds since 1970.
    pub start_seconds: Option<f64>,
    pub resident_bytes: Option<u64>,
    pub virtual_bytes: Option<u64>,
    pub threads: Option<u64>,
    pub open_files: Option<u64>,
    pub max_files: Option<u64>,
}

impl Process {
    pub fn read() -> Self {
        let stat = Stat::of("self");
        let stat = stat.as_deref();
        let ticks = rustix::param::clock_ticks_per_second();
        let seconds = |count: u64| to_float(count) / to_float(ticks);
        let resources = rustix::process::getrlimit(rustix::process::Resource::Nofile);
        Self {
            cpu_seconds: stat.map(|stat| seconds(stat.utime + stat.stime)),
            start_seconds: stat
                .zip(boot_time_secs().ok())
                .map(|(stat, booted)| to_float(booted) + seconds(stat.starttime)),
            resident_bytes: stat.map(|stat| stat.rss * rustix::param::page_size() as u64),
            virtual_bytes: stat.map(|stat| stat.vsize),
            threads: stat.map(|stat| stat.num_threads.cast_unsigned()),
            open_files: fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as u64),
            max_files: resources.current,
        }
    }
}

/// Converts a count to a metric's value. Metrics are floats, which are exact up to 2^53.
#[allow(clippy::cast_precision_loss)]
pub(super) fn to_float(number: u64) -> f64 {
    number as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn the_metrics_of_this_process_are_plausible() {
        let process = Process::read();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        let age = now - process.start_seconds.unwrap();
        assert!((-2.0..86_400.0).contains(&age), "{age}");
        assert!(process.cpu_seconds.unwrap() < 100_000.0);
        assert!(process.resident_bytes.unwrap() > 1 << 20);
        assert!(process.virtual_bytes.unwrap() >= process.resident_bytes.unwrap());
        assert!(process.threads.unwrap() >= 1 && process.open_files.unwrap() >= 3);
        assert!(process.max_files.is_none_or(|most| most >= process.open_files.unwrap()));
    }
}
