//! Keeps a new, empty database and the ordinary file beneath it from being used at the same time.
//!
//! Until its first commit, only this node knows such a database. The other nodes still see an empty ordinary file, and
//! may use it. So each lock and write on the database first checks that file. For the first transaction, the node holds
//! the *conversion lock*, a file lock that keeps the programs of all nodes away.

use std::sync::Arc;

use super::ToDatabase;
use crate::conversion_lock::{await_conversion, use_by_locks};
use crate::database_entries::find_main_entry;
use crate::error::Result;
use crate::finding::was_used_as_ordinary_file;
use crate::tables::{FileId, Tables};
use crate::to_file::POLL_INTERVAL;
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_logic::life_cycle::{Call, DatabaseUse, FileUse, Form, Step};

impl ToDatabase {
    /// Returns the step that has to precede a program's `call` (a lock or a write) on an empty database. `used` says
    /// how this node's programs use the database. The step also depends on whether any node has used the file beneath
    /// it.
    ///
    /// When SQLite writes the header, its first transaction is about to make the database known to all nodes. This
    /// method then takes the conversion lock, starts a task that releases the lock when that transaction has ended, and
    /// returns [`Step::ToDatabase`].
    pub async fn prepare_call_on_empty(
        self: &Arc<Self>,
        name: &DatabaseName,
        used: DatabaseUse,
        call: Call,
    ) -> Result<Step> {
        let step = |file_use| Form::EmptyDatabase(file_use, used).step(call);
        let Some(file) =
            self.context.tree.read(|tables| find_main_entry(tables, name))?.map(|entry| entry.id)
        else {
            return Ok(step(FileUse::Unused));
        };
        // An earlier write of the header has taken the lock already.
        if call == Call::SqliteHeader && self.conversion_locks.is_held(file) {
            return Ok(Step::Stay);
        }
        let path = name.as_str().as_bytes().to_vec();
        let find_use = move |tables: &Tables<'_>| {
            if was_used_as_ordinary_file(tables, &path)? {
                Ok(FileUse::Used)
            } else {
                use_by_locks(tables, file)
            }
        };
        let mut file_use = self.context.tree.read(&find_use)?;
        loop {
            match step(file_use) {
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                Step::ToDatabase => {}
                step => return Ok(step),
            }
            // `take` checks the use again on the newest tree, and gets the lock only if the file is unused.
            file_use = self.conversion_locks.take(file, find_use.clone()).await?;
            if file_use == FileUse::Unused {
                let release = Arc::clone(self).unlock_after_first_transaction(name.clone(), file);
                self.context.tree.databases.cluster().runtime().spawn(release);
                return Ok(Step::ToDatabase);
            }
        }
    }

    /// Releases the conversion lock when the first transaction of an empty database is committed or given up.
    async fn unlock_after_first_transaction(self: Arc<Self>, name: DatabaseName, file: FileId) {
        // A database gets its incarnation (the id of this life of its name) with its first commit. Without one, the
        // transaction is still open if SQLite holds a lock, or if it was proposed to the log (`!is_only_here`).
        while self.context.tree.databases.find(&name).is_some_and(|database| {
            database.state().incarnation().is_none()
                && (database.database_use() == DatabaseUse::Locked || !database.is_only_here())
        }) {
            self.context.tree.sleep(POLL_INTERVAL).await;
        }
        self.conversion_locks.release(file).await;
    }
}
