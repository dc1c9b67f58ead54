//! Keeps a connection that does not see the directory of its database from using a WAL elsewhere (Rule 138).
//!
//! The kernel may answer its reads from the page cache, but never caches the attributes of a database. So the mount
//! refuses those, from the connection's lock until its process has looked for a file beside the database.

use std::sync::Arc;
use std::time::Duration;

use super::shared::Shared;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::table::KnownDatabase;
use litefs_py_base::procfs::{Stat, process_and_parent};
use litefs_py_fuse::{Errno, Reply};

/// How long a thread waits for the lookup that another thread of its process is about to make.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The process of this thread, if that has an unproven handle. Processes that `/proc` does not show count as one.
fn unproven_process(known: &KnownDatabase, thread: u32) -> Option<u32> {
    let process_of = |thread| process_and_parent(thread).map(|(process, _)| process);
    let mut unproven = known.files.unproven_processes().into_iter();
    unproven.find(|process| *process == thread || process_of(*process) == process_of(thread))
}

/// A thread looks for a file beside the database, whether that exists or not.
pub(super) fn note_lookup(known: &KnownDatabase, thread: u32) {
    if let Some(process) = unproven_process(known, thread) {
        known.files.prove_reach(process);
    }
}

impl Shared {
    /// Answers `stat` and `fstat`. The requests of other PID namespaces cannot be told apart, so a connection there is
    /// only refused when it reads.
    pub(super) fn get_attributes(
        self: &Arc<Self>,
        thread: u32,
        inode: Option<Inode>,
        reply: Reply,
    ) {
        let known = match inode {
            Some(Inode::Part { slot, part: Part::Database }) if thread != 0 => self.inodes.of(slot),
            _ => None,
        };
        let unproven = known.and_then(|known| Some((unproven_process(&known, thread)?, known)));
        let Some((process, known)) = unproven else { return self.answer_attributes(inode, reply) };
        let is_alone = Stat::of(process).is_some_and(|stat| stat.num_threads == 1);
        let shared = Arc::clone(self);
        known.files.await_proof(
            process,
            if is_alone { Duration::ZERO } else { LOOKUP_TIMEOUT },
            Box::new(move |proven| match proven {
                Ok(()) => shared.answer_attributes(inode, reply),
                Err(error) => reply.error(Errno::from_i32(error.0)),
            }),
        );
    }
}
