//! Inspects an ordinary file that SQLite is about to lock, and makes a replicated database of it if it can.
//!
//! The file is judged with its *parts*: itself, and any `-wal`, `-journal` and `-shm` beside it. All are entries of the
//! *tree*, the internal database of all ordinary files. [`Form::step`] chooses from the file's content and its locks:
//!
//! | The file | [`Step`] | What happens |
//! |---|---|---|
//! | Has SQLite's pages | `ToDatabase` | The parts are [imported](super::import), and then dropped |
//! | Is empty | `ToEmptyDatabase` | The parts are dropped, and an [empty database](super::empty) is created |
//! | Cannot be a database ([`Rejection`]), or has a byte-range lock | `Stay` | It stays an ordinary file |
//! | Is being converted by somebody else | `Wait` | It is inspected again afterwards |
//!
//! These are methods of [`ToDatabase`], the node's service for such conversions. `convert_if_possible` is the entry
//! point. It gets the step from `inspect_and_drop_if_empty`, and calls `import_and_drop_parts` for the first row. The
//! tree is changed by closures that `context.queue` runs in a transaction, and that get its [`Tables`].
//!
//! During an import, the node holds the *conversion lock*, a file lock that keeps the programs of all nodes away. The
//! import commits the database, and only a second commit drops the parts. So nothing is lost if the node dies in between.

use std::sync::Arc;

use super::parts::{Parts, drop_parts, find_parts, main_file_of, versions_of};
use super::rejection::{IN_USE, Rejection, find_rejection};
use super::{Outcome, SqliteCaller, ToDatabase};
use crate::conversion_lock::{await_conversion, use_by_locks};
use crate::error::{FileError, Result};
use crate::open::OpenFile;
use crate::queue::ChangeKind;
use crate::tables::{FileId, Tables};
use litefs_py_base::DatabaseName;
use litefs_py_commit::file_api::Databases;
use litefs_py_logic::life_cycle::{Call, Content, FileUse, Form, Step};

/// What an inspection has found out about a file.
struct Inspection {
    /// What has to happen to the file before SQLite gets its lock.
    step: Step,
    /// Why the file cannot be a database, if that is so.
    rejection: Option<Rejection>,
    /// The caller owns the file, and has opened it for writing. Only then may [`drop_parts`] change its permissions, or
    /// remove an ordinary `NAME-pos` file, whose name the mount needs to show the database's replication position.
    is_writing_owner: bool,
    parts: Arc<Parts>,
}

impl ToDatabase {
    /// Inspects the file and carries out the resulting step. It begins again if another conversion or lock came first.
    pub(super) async fn convert_if_possible(
        self: &Arc<Self>,
        open: &OpenFile,
        name: &DatabaseName,
        caller: SqliteCaller,
    ) -> Result<Outcome> {
        let file = open.instance.file;
        // Keep this node's programs from writing the file until the outcome is known.
        let _writer = open.writer.lock().await;
        let is_open_for_writing = open.draft.lock().state.is_writing_handle(caller.handle);
        loop {
            let inspection =
                self.inspect_and_drop_if_empty(file, name, caller.uid, is_open_for_writing);
            let Some(inspection) = inspection.await? else {
                // Somebody else has converted the file meanwhile.
                return Ok(Outcome::IsDatabase);
            };
            match inspection.step {
                // Another conversion is under way. The lock request fails with EAGAIN if that takes too long.
                Step::Wait => await_conversion(&self.context.tree, file, libc::EAGAIN).await?,
                // The inspection has dropped the parts already.
                Step::ToEmptyDatabase => {
                    let databases = &self.context.tree.databases;
                    databases.create(name).map_err(|errno| FileError::Errno(errno.0))?;
                    return Ok(Outcome::IsDatabase);
                }
                Step::ToDatabase => {
                    // `take` gets the lock only if it finds the file unused. Otherwise the inspection is outdated.
                    let find_use = move |tables: &Tables<'_>| use_by_locks(tables, file);
                    if self.conversion_locks.take(file, find_use).await? != FileUse::Unused {
                        continue;
                    }
                    let outcome = self.import_and_drop_parts(name, inspection).await;
                    self.conversion_locks.release(file).await;
                    return outcome;
                }
                // Only `Stay` occurs for an ordinary file.
                Step::Stay | Step::Refuse | Step::ToFile => {
                    let rejection =
                        inspection.rejection.unwrap_or_else(|| Rejection(IN_USE.to_owned()));
                    return Ok(Outcome::StaysOrdinary(rejection));
                }
            }
        }
    }

    /// Inspects the file in a transaction on the newest tree, for the user `uid`. `None` means that it is a database
    /// already. An empty file needs no import, so the same transaction drops its parts, before anybody can write them.
    async fn inspect_and_drop_if_empty(
        self: &Arc<Self>,
        file: FileId,
        name: &DatabaseName,
        uid: u32,
        is_open_for_writing: bool,
    ) -> Result<Option<Inspection>> {
        let name = name.clone();
        let this = Arc::clone(self);
        let inspect = move |tables: &Tables<'_>| {
            let parts = find_parts(tables, &name)?;
            // The file may have been renamed or replaced since its path was read.
            let Some(main) = main_file_of(&parts).filter(|main| main.id == file) else {
                return Err(FileError::Errno(libc::EAGAIN));
            };
            if this.context.tree.database_at(name.as_str().as_bytes())?.is_some() {
                return Ok(None);
            }
            // This fails if the file belongs to an application that another node runs.
            this.context.tree.check_entry_writable(tables, file)?;
            // Some reasons for a rejection show only during an import. `last_rejection` remembers the last of them, and
            // returns it as long as the parts are unchanged, so that the import is not repeated in vain.
            let earlier_rejection =
                || this.last_rejection.reason_for(&versions_of(&parts)).map(Rejection);
            let rejection = find_rejection(tables, main, &parts, uid, is_open_for_writing)?
                .or_else(earlier_rejection);
            let content = match (&rejection, main.size) {
                (Some(_), _) => Content::Other,
                (None, 0) => Content::Empty,
                (None, _) => Content::Pages,
            };
            let step = Form::File(content, use_by_locks(tables, file)?).step(Call::SqliteLock);
            let is_writing_owner = is_open_for_writing && uid == main.permissions.uid;
            if step == Step::ToEmptyDatabase {
                drop_parts(&this.context.tree, tables, &name, &parts, is_writing_owner)?;
            }
            Ok(Some(Inspection { step, rejection, is_writing_owner, parts: Arc::new(parts) }))
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, inspect).await
    }

    /// Imports the database, and then drops the content of its parts. The caller holds the conversion lock.
    async fn import_and_drop_parts(
        self: &Arc<Self>,
        name: &DatabaseName,
        inspection: Inspection,
    ) -> Result<Outcome> {
        let Inspection { is_writing_owner, parts, .. } = inspection;
        let name_to_import = name.clone();
        let parts_to_import = Arc::clone(&parts);
        let this = Arc::clone(self);
        let import = move || this.import(&name_to_import, &parts_to_import);
        match self.context.slow_pool.try_run(import).await {
            Ok(Outcome::StaysOrdinary(rejection)) => return Ok(Outcome::StaysOrdinary(rejection)),
            Ok(Outcome::IsDatabase) => {}
            Err(error) => {
                // The error does not count if another node has imported the database first.
                if self.context.tree.database_at(name.as_str().as_bytes())?.is_none() {
                    return Err(error);
                }
            }
        }
        // The database may have been deleted or turned into a file since. The parts may then be the only copy, and stay.
        // The conversion has succeeded all the same.
        let owned_name = name.clone();
        let tree = Arc::clone(&self.context.tree);
        let drop_if_imported = move |tables: &Tables<'_>| match tree.databases.find(&owned_name) {
            Some(_) => drop_parts(&tree, tables, &owned_name, &parts, is_writing_owner),
            None => Ok(()),
        };
        self.context.queue.submit_and_fetch(ChangeKind::Small, drop_if_imported).await?;
        Ok(Outcome::IsDatabase)
    }
}
