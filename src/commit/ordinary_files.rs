//! Supports turning an ordinary file into a database, and a database into an ordinary file. All calls block.

use std::sync::Arc;

use futures::future::join_all;

use super::consensus::rpc::{Answer, Request, UNREADABLE, Usage};
use super::database::Database;
use super::databases::AllDatabases;
use super::file_api::DatabaseFiles;
use super::settings::CALL_TIMEOUT;
use super::transfer::prepare_file;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Incarnation, NodeId, Position};
use litefs_py_logic::cluster::{Command, Verdict};
use litefs_py_store::SqliteFile;

/// Who may have a database open on this node while it becomes an ordinary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Except {
    Nobody,
    /// This process, if it is idle.
    Process(u32),
    /// Programs that have the main file open without using SQLite on it.
    PlainHandles,
}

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

    /// Asks all reachable nodes. The answer of a node whose version does not know the request is `None`.
    fn ask_others(&self, request: Request) -> Result<Vec<(NodeId, Option<Answer>)>, TransferError> {
        let group = Arc::clone(&self.shared().group);
        self.wait_for(async move {
            let group = &group;
            let request = &request;
            let ask = |node| async move {
                match group.call(node, request.encode().ok()?, CALL_TIMEOUT).await {
                    Ok(answer) => Some((node, Some(Answer::decode(&answer).ok()?))),
                    Err(why) => why.to_string().contains(UNREADABLE).then_some((node, None)),
                }
            };
            let reached = group.others().into_iter().filter(|node| group.reaches(*node));
            join_all(reached.map(ask)).await.into_iter().flatten().collect()
        })
    }

    fn usage_elsewhere(
        &self,
        name: &DatabaseName,
    ) -> Result<Vec<(NodeId, Option<Usage>)>, TransferError> {
        let answers = self.ask_others(Request::Usage { database: name.clone() })?;
        let usage = |(node, answer)| match answer {
            Some(Answer::Usage(usage)) => Some((node, Some(usage))),
            Some(_) => None,
            None => Some((node, None)),
        };
        Ok(answers.into_iter().filter_map(usage).collect())
    }

    /// The name of a member that runs a version without files, as far as the members answer.
    pub fn member_without_files(&self) -> Result<Option<String>, TransferError> {
        let mut answers = self.usage_elsewhere(&DatabaseName::of_tree())?.into_iter();
        Ok(answers.find(|(_, usage)| usage.is_none()).map(|(node, _)| self.name_of(node)))
    }

    /// The names of the members that run a version without blocks, and of those that do not answer.
    pub fn members_without_blocks(&self) -> Result<(Vec<String>, Vec<String>), TransferError> {
        self.members_without(Request::KnowsBlocks)
    }

    /// Like [`Self::members_without_blocks`], for records.
    pub fn members_without_records(&self) -> Result<(Vec<String>, Vec<String>), TransferError> {
        self.members_without(Request::KnowsRecords)
    }

    fn members_without(
        &self,
        request: Request,
    ) -> Result<(Vec<String>, Vec<String>), TransferError> {
        let answers = self.ask_others(request)?;
        let mut silent = self.shared().group.others();
        silent.retain(|node| answers.iter().all(|(answered, _)| answered != node));
        let earlier = answers.iter().filter(|(_, answer)| answer.is_none());
        Ok((
            earlier.map(|(node, _)| self.name_of(*node)).collect(),
            silent.into_iter().map(|node| self.name_of(node)).collect(),
        ))
    }

    /// The name of a node whose use of this path satisfies `counts`, apart from `except`. An unreachable node is
    /// ignored, because the log refuses its commits to a deleted database.
    pub fn user_of(
        &self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
        except: Except,
    ) -> Result<Option<String>, TransferError> {
        let is_excepted = self.find(name).is_some_and(|database| match except {
            Except::Nobody => false,
            Except::Process(pid) => database.is_idle_in(pid),
            Except::PlainHandles => !database.is_used(),
        });
        if !is_excepted && counts(self.usage_here(name)) {
            return Ok(Some(self.name_of(self.shared().group.me())));
        }
        self.user_elsewhere(name, counts)
    }

    /// Like [`Self::user_of`], but only for the other nodes.
    pub fn user_elsewhere(
        &self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
    ) -> Result<Option<String>, TransferError> {
        let mut answers = self.usage_elsewhere(name)?.into_iter();
        Ok(answers.find(|(_, usage)| usage.is_some_and(counts)).map(|(node, _)| self.name_of(node)))
    }

    /// Asks the other nodes when a database was last committed to. Returns whether all of them answered.
    pub fn ask_commit_time(&self, database: &Database) -> Result<bool, TransferError> {
        let first_index = database.incarnation().map_or(u64::MAX, |incarnation| incarnation.0);
        let answers = self.ask_others(Request::CommitTime { database: database.name.clone() })?;
        for (_, answer) in &answers {
            if let Some(Answer::CommitTime(Some(time))) = answer
                && time.index >= first_index
            {
                database.storage.last_commit.set(*time);
            }
        }
        Ok(answers.len() == self.shared().group.others().len())
    }

    /// Makes a database of a file that the caller has checked. Its bytes stay as they are, and so does its journal mode.
    pub fn import_file(
        self: &Arc<Self>,
        name: &DatabaseName,
        file: &SqliteFile,
    ) -> Result<(), TransferError> {
        let prepared = prepare_file(
            self.shared(),
            name,
            file,
            &format!("{:016x}", rand::random::<u64>()),
            true,
        )?;
        let me = Arc::clone(self);
        let name = name.clone();
        self.wait_for(async move { me.import_prepared(name, prepared).await.map(drop) })?
    }

    /// Deletes a database on all nodes, unless it has moved on from `base`. Returns whether it did.
    pub fn delete_at(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        base: Position,
    ) -> Result<bool, TransferError> {
        let make = |id| Command::DeleteAt { id, database: name.clone(), incarnation, base };
        let used = self
            .find(name)
            .filter(|database| database.is_open())
            .and_then(|database| database.store().files().ok());
        let verdict = self.verdict_on(make, self.shared().settings.now().unlink_timeout)?;
        let is_deleted = matches!(verdict, Verdict::Accepted { .. });
        // SQLite takes every refused lock for "busy", so the program that moves its database would try for minutes.
        if is_deleted && let Some(Err(error)) = used.map(|files| files.close_index()) {
            tracing::debug!(database = %name, %error, "cannot close the wal-index of a deleted database");
        }
        Ok(is_deleted)
    }

    /// Removes a database to which nothing was committed, unless a program has it open. Returns whether it did.
    pub fn discard_empty(&self, name: &DatabaseName, except: Except) -> bool {
        let is_deleted = self.find(name).is_some_and(|database| {
            let is_needed = if except == Except::PlainHandles {
                database.is_used()
            } else {
                database.is_open()
            };
            !is_needed && database.delete_if_only_here()
        });
        if is_deleted {
            self.remove(name);
        }
        is_deleted
    }
}
