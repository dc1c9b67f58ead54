//! Answers `stat` for the files of a database, and refuses one that is bind-mounted into a container without its directory.
//!
//! SQLite in such a container would create its WAL inside the container, and its commits would reach no node. The mount
//! recognises that by the order of SQLite's calls:
//!
//! 1. SQLite locks the main file. If the database is in WAL mode, its `storage` now counts the process as *unproven*:
//!    it has yet to show that it sees the database's directory.
//! 2. SQLite looks for a journal and a WAL. If those lookups reach the mount, the process evidently sees the directory,
//!    and is proven ([`note_lookup`]).
//! 3. SQLite asks for the file's size. A process that is still unproven gets EIO ([`SharedState::get_attributes`]).
//!
//! Refusing its reads would not be enough: the kernel may answer those from the page cache, whereas it never caches the
//! attributes of a database.

use std::sync::Arc;
use std::time::Duration;

use super::shared::SharedState;
use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use litefs_py_base::procfs::{Stat, process_and_parent};
use litefs_py_fuse::{Errno, Reply};

/// How long a thread waits for the lookup that another thread of its process is about to make.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the process of this thread if it is unproven for this database. `process_of` is `None` for each process that
/// `/proc` does not show, so all of those count as one.
fn unproven_process(database: &KnownDatabase, thread: u32) -> Option<u32> {
    let process_of = |thread| process_and_parent(thread).map(|(process, _)| process);
    let mut unproven = database.storage.unproven_processes().into_iter();
    unproven.find(|process| *process == thread || process_of(*process) == process_of(thread))
}

/// Records that a thread has looked up a file beside the database, which proves that its process sees the directory.
/// The file need not exist.
pub(super) fn note_lookup(database: &KnownDatabase, thread: u32) {
    if let Some(process) = unproven_process(database, thread) {
        database.storage.note_directory_lookup(process);
    }
}

impl SharedState {
    /// Answers `stat` and `fstat`. An unproven process gets EIO for the main file: at once if it has one thread, and
    /// otherwise if no other thread makes the lookup within [`LOOKUP_TIMEOUT`].
    ///
    /// All requests from outside the daemon's PID namespace have the thread id 0, and cannot be told apart. They are not
    /// checked here, and the database refuses such a connection when it reads.
    pub(super) fn get_attributes(
        self: &Arc<Self>,
        thread: u32,
        inode: Option<Inode>,
        reply: Reply,
    ) {
        let database = match inode {
            Some(Inode::Part { slot, part: Part::Main }) if thread != 0 => {
                self.inodes.by_slot(slot)
            }
            _ => None,
        };
        let Some(database) = database else { return self.answer_attributes(inode, reply) };
        let Some(process) = unproven_process(&database, thread) else {
            return self.answer_attributes(inode, reply);
        };
        let is_single_threaded = Stat::read(process).is_some_and(|stat| stat.num_threads == 1);
        let shared = Arc::clone(self);
        database.storage.await_directory_lookup(
            process,
            if is_single_threaded { Duration::ZERO } else { LOOKUP_TIMEOUT },
            Box::new(move |proven| match proven {
                Ok(()) => shared.answer_attributes(inode, reply),
                Err(error) => reply.error(Errno::from_i32(error.0)),
            }),
        );
    }
}
