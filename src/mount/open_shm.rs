//! Answers the OPEN of a database's `-shm` file, whose memory the daemon and the applications have to share.
//!
//! With FUSE passthrough, the kernel is given a backing file. Without it, the daemon opens the file on its own mount
//! before it answers the first application ([`crate::nodes::shm`]).

use std::fs::File;
use std::io;
use std::sync::Arc;

use super::process;
use super::shared::SharedState;
use crate::nodes::caching::{OWN_SHM_FLAGS, open_flags};
use crate::nodes::database::KnownDatabase;
use crate::nodes::names::Part;
use crate::nodes::shm;
use litefs_py_commit::file_api::FileKind;
use litefs_py_fuse::{BackingId, Errno, FileHandle, FopenFlags, Opened, Reply};

impl SharedState {
    /// Answers the OPEN of a `-shm` file, by an application or by the daemon itself.
    pub(super) fn open_shm(self: &Arc<Self>, thread: u32, slot: u64, write: bool, reply: Reply) {
        let database = match self.current_database(slot) {
            Ok(database) => database,
            Err(error) => return reply.error(error),
        };
        if self.passthrough() {
            return self.answer_open_with_backing(&database, write, reply);
        }
        // Without passthrough, the daemon's own open is answered at once. An application's open waits until the daemon
        // has the file open.
        if database.shm.is_daemon_thread(thread) {
            let handle = self.next_handle();
            database.shm.set_daemon_handle(handle);
            return reply.opened(&Opened::new(handle, OWN_SHM_FLAGS));
        }
        // Lookups find this file before it exists, because the daemon's own open would deadlock during a CREATE. So it
        // is created here.
        if !database.storage.exists(FileKind::Shm)
            && let Err(error) =
                database.storage.create_file(FileKind::Shm, process::of_thread(thread))
        {
            return reply.error(Errno::from_i32(error.0));
        }
        let shared = self.clone();
        let database_for_answer = database.clone();
        let answer = move |daemon_open: Result<(), Errno>| {
            if let Err(error) = daemon_open {
                return reply.error(error);
            }
            match shared.open_file(&database_for_answer, FileKind::Shm, write) {
                Ok(handle) => reply.opened(&Opened::new(handle, open_flags(Part::Shm))),
                Err(error) => reply.error(error),
            }
        };
        shm::when_opened(self, &database, Box::new(answer));
    }

    /// Answers the OPEN of a `-shm` file with a backing file for passthrough.
    fn answer_open_with_backing(&self, database: &KnownDatabase, write: bool, reply: Reply) {
        if !database.storage.exists(FileKind::Shm) {
            return reply.error(Errno::ESTALE);
        }
        match self.open_backed_shm(database, write, |file| reply.open_backing(file)) {
            Ok((handle, backing)) => {
                let flags = FopenFlags::empty();
                reply.opened(&Opened { handle, flags, backing: Some(&backing) });
            }
            Err(error) => reply.error(error),
        }
    }

    /// Opens a `-shm` file for passthrough. `register` makes the backing file known to the kernel if that is needed.
    pub(super) fn open_backed_shm(
        &self,
        database: &KnownDatabase,
        write: bool,
        register: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> Result<(FileHandle, Arc<BackingId>), Errno> {
        let backing = database.shm.acquire_backing(database.storage.as_ref(), register)?;
        let opened = self.open_file(database, FileKind::Shm, write);
        if opened.is_err() {
            database.shm.release_backing(database.storage.as_ref());
        }
        Ok((opened?, backing))
    }
}
