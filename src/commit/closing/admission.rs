//! [`Admission`], the flags that a request for a write lock checks first. They keep new writers off a node that is
//! stopping or is read-only, and pass some requests on to the next daemon during a restart.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::file_api::{LockRequest, Reply};
use litefs_py_base::ports::LockFile;

/// Decides whether new write transactions may begin on this node. Running transactions are not affected.
#[derive(Default)]
pub struct Admission {
    /// The node is stopping.
    closing: AtomicBool,
    /// The next daemon is about to replace this one.
    restarting: AtomicBool,
    /// Requests that this daemon leaves unanswered. The kernel sends them again to the next daemon.
    left_requests: Mutex<Vec<Reply<()>>>,
    /// The node is a learner: it replicates, and its applications only read.
    is_learner: AtomicBool,
    /// Nobody may write, because the cluster was found to run both replication engines, the built-in one and LiteFS.
    suspended: AtomicBool,
}

impl Admission {
    /// Admits no further write transaction, because the node is stopping.
    pub fn close(&self) {
        self.closing.store(true, Ordering::Release);
    }

    /// Notes that the next daemon is about to take over. See [`Self::is_for_next_daemon`].
    pub fn begin_restart(&self) {
        self.restarting.store(true, Ordering::Release);
    }

    /// Sets whether this node is a learner, and returns the previous value.
    pub fn set_learner(&self, is_learner: bool) -> bool {
        self.is_learner.swap(is_learner, Ordering::AcqRel)
    }

    /// Makes the node read-only until [`Self::resume`].
    pub fn suspend(&self) {
        self.suspended.store(true, Ordering::Release);
    }

    pub fn resume(&self) {
        self.suspended.store(false, Ordering::Release);
    }

    /// Whether the node is a learner, or is suspended.
    pub fn is_read_only(&self) -> bool {
        self.is_learner.load(Ordering::Acquire) || self.suspended.load(Ordering::Acquire)
    }

    /// Whether no new write transaction may begin, because the node is read-only or is stopping.
    pub fn is_closed(&self) -> bool {
        self.closing.load(Ordering::Acquire) || self.is_read_only()
    }

    /// Whether this request is left for the next daemon to answer. A transaction with a rollback journal must not begin
    /// during a restart, because its changes would be in the memory of the daemon that ends.
    pub fn is_for_next_daemon(&self, request: LockRequest) -> bool {
        self.restarting.load(Ordering::Acquire)
            && request.file == LockFile::Database
            && request.is_to_write()
    }

    /// Keeps a request unanswered until this daemon ends.
    pub fn leave_unanswered(&self, reply: Reply<()>) {
        self.left_requests.lock().push(reply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::JournalWriter;
    use litefs_py_base::ports::LockKind;
    use litefs_py_logic::sqlite::locks::{RESERVED, SHARED_FIRST, WRITE};

    #[test]
    fn a_learner_can_be_admitted_again_but_a_node_that_stops_cannot() {
        let admission = Admission::default();
        assert!(!admission.set_learner(true));
        assert!(admission.is_closed());
        assert!(admission.set_learner(false));
        assert!(!admission.is_closed());
        admission.close();
        admission.set_learner(false);
        assert!(admission.is_closed() && !admission.is_read_only());
    }

    #[test]
    fn a_restart_leaves_only_writers_with_a_journal_to_the_next_daemon() {
        let admission = Admission::default();
        let journal = JournalWriter::request(LockKind::Exclusive, RESERVED, RESERVED);
        let wal = LockRequest {
            file: LockFile::Shm,
            ..JournalWriter::request(LockKind::Exclusive, WRITE, WRITE)
        };
        let reader = JournalWriter::request(LockKind::Shared, SHARED_FIRST, SHARED_FIRST);
        assert!(!admission.is_for_next_daemon(journal));
        admission.begin_restart();
        assert_eq!(
            [journal, wal, reader].map(|it| admission.is_for_next_daemon(it)),
            [true, false, false]
        );
    }
}
