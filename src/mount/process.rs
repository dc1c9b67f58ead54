//! Finds the process that a request came from.

use litefs_py_base::procfs::process_and_parent;

/// FUSE reports the calling thread, but locks belong to its process. Returns the thread's own id if `/proc` does not
/// show it, because it has ended or is in another PID namespace.
pub(super) fn of_thread(thread: u32) -> u32 {
    process_and_parent(thread).map_or(thread, |(process, _)| process)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_belongs_to_its_process() {
        let thread = std::thread::spawn(|| {
            let id = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
            (id, of_thread(id))
        });
        let (thread, process) = thread.join().unwrap();
        assert_ne!(thread, process);
        assert_eq!(process, std::process::id());
    }

    #[test]
    fn an_unknown_thread_counts_as_its_own_process() {
        assert_eq!(of_thread(0), 0);
    }
}
