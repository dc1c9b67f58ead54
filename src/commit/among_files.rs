//! Databases among ordinary files: one is made of a file, and ends to be a file again. All calls block.

use std::sync::Arc;

use futures::future::join_all;

use super::consensus::rpc::{Answer, Request, Usage};
use super::databases::AllDatabases;
use super::door::DatabaseFiles;
use super::settings::CALL_TIMEOUT;
use super::transfer::prepare_file;
use crate::cluster::{Command, Verdict};
use crate::core::transfer::TransferError;
use crate::core::{DatabaseName, Incarnation, Position};
use crate::store::SqliteFile;

impl AllDatabases {
    pub(super) fn usage_here(&self, name: &DatabaseName) -> Usage {
        Usage {
            is_open: self.find(name).is_some_and(|database| database.is_open()),
            is_written_as_file: self
                .is_written_as_file
                .get()
                .is_some_and(|is_written| is_written(name)),
        }
    }

    /// The name of a node that uses this path in such a way. One that cannot be asked does not count: the log refuses
    /// what it commits to a database that has ended.
    pub fn user_of(
        &self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
    ) -> Result<Option<String>, TransferError> {
        let group = Arc::clone(&self.shared().group);
        if counts(self.usage_here(name)) {
            return Ok(Some(self.name_of(group.me())));
        }
        let request = Request::Usage { database: name.clone() };
        let user = self.wait_for(async move {
            let (group, request) = (&group, &request.encode().ok()?);
            let ask = |node| async move {
                let answer = group.call(node, request.clone(), CALL_TIMEOUT).await.ok()?;
                matches!(Answer::decode(&answer), Ok(Answer::Usage(usage)) if counts(usage))
                    .then_some(node)
            };
            let reached = group.others().into_iter().filter(|node| group.reaches(*node));
            join_all(reached.map(ask)).await.into_iter().flatten().next()
        })?;
        Ok(user.map(|node| self.name_of(node)))
    }

    /// Makes a database of a file that the caller has checked.
    pub fn import_file(
        self: &Arc<Self>,
        name: &DatabaseName,
        file: &SqliteFile,
    ) -> Result<(), TransferError> {
        let prepared =
            prepare_file(self.shared(), name, file, &format!("{:016x}", rand::random::<u64>()))?;
        let (me, name) = (Arc::clone(self), name.clone());
        self.wait_for(async move { me.bring_in(name, prepared).await.map(drop) })?
    }

    /// Deletes a database on all nodes, unless it has moved on from `base`. Returns whether it did.
    pub fn delete_at(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        base: Position,
    ) -> Result<bool, TransferError> {
        let make = |id| Command::DeleteAt { id, database: name.clone(), incarnation, base };
        let verdict = self.verdict_on(make, self.shared().settings.now().unlink_timeout)?;
        Ok(matches!(verdict, Verdict::Accepted { .. }))
    }

    /// Removes a database to which nothing was committed, unless a program has it open. Returns whether it did.
    pub fn discard_empty(&self, name: &DatabaseName) -> bool {
        let is_deleted = self
            .find(name)
            .is_some_and(|database| !database.is_open() && database.delete_if_only_here());
        if is_deleted {
            self.remove(name);
        }
        is_deleted
    }
}
