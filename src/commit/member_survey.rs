//! Asks the other members what their programs do, and what their versions know. All calls block.

use std::sync::Arc;

use futures::future::join_all;

use super::consensus::rpc::{CommitTimeCall, KnowsBlocksCall, KnowsRecordsCall, Usage, UsageCall};
use super::database::{Database, Shared};
use super::settings::CALL_TIMEOUT;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_mesh::Call;

type Answers<T> = Vec<(NodeId, Option<T>)>;

/// Each question goes to all members that this node reaches, at the same time.
#[derive(Clone, Copy)]
pub struct MemberSurvey<'a> {
    shared: &'a Shared,
}

impl<'a> MemberSurvey<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        Self { shared }
    }

    /// Asks all reachable nodes. The answer of a node whose version does not know the request is `None`.
    fn ask_others<C: Call<Request: Send>>(
        self,
        request: C::Request,
    ) -> Result<Answers<C::Answer>, TransferError> {
        let group = Arc::clone(&self.shared.group);
        self.shared.wait_for(async move {
            let group = &group;
            let request = &request;
            let ask = |node| async move {
                match C::call(&**group, node, request, CALL_TIMEOUT).await {
                    Ok(answer) => Some((node, Some(answer))),
                    Err(why) => why.is_unknown_request().then_some((node, None)),
                }
            };
            let reached = group.others().into_iter().filter(|node| group.reaches(*node));
            join_all(reached.map(ask)).await.into_iter().flatten().collect()
        })
    }

    fn usage_elsewhere(
        self,
        name: &DatabaseName,
    ) -> Result<Vec<(NodeId, Option<Usage>)>, TransferError> {
        self.ask_others::<UsageCall>(name.clone())
    }

    /// The name of a member that runs a version without files, as far as the members answer.
    pub fn member_without_files(self) -> Result<Option<String>, TransferError> {
        let mut answers = self.usage_elsewhere(&DatabaseName::of_tree())?.into_iter();
        Ok(answers.find(|(_, usage)| usage.is_none()).map(|(node, _)| self.shared.name_or_id(node)))
    }

    /// The names of the members that run a version without blocks, and of those that do not answer.
    pub fn members_without_blocks(self) -> Result<(Vec<String>, Vec<String>), TransferError> {
        self.members_without::<KnowsBlocksCall>()
    }

    /// Like [`Self::members_without_blocks`], for records.
    pub fn members_without_records(self) -> Result<(Vec<String>, Vec<String>), TransferError> {
        self.members_without::<KnowsRecordsCall>()
    }

    fn members_without<C: Call<Request = ()>>(
        self,
    ) -> Result<(Vec<String>, Vec<String>), TransferError> {
        let answers = self.ask_others::<C>(())?;
        let mut silent = self.shared.group.others();
        silent.retain(|node| answers.iter().all(|(answered, _)| answered != node));
        let earlier = answers.iter().filter(|(_, answer)| answer.is_none());
        Ok((
            earlier.map(|(node, _)| self.shared.name_or_id(*node)).collect(),
            silent.into_iter().map(|node| self.shared.name_or_id(node)).collect(),
        ))
    }

    /// The name of another node whose use of this path satisfies `counts`. An unreachable node is ignored.
    pub fn user_elsewhere(
        self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
    ) -> Result<Option<String>, TransferError> {
        let mut answers = self.usage_elsewhere(name)?.into_iter();
        Ok(answers
            .find(|(_, usage)| usage.is_some_and(counts))
            .map(|(node, _)| self.shared.name_or_id(node)))
    }

    /// Asks the other nodes when a database was last committed to. Returns whether all of them answered.
    pub fn ask_commit_time(self, database: &Database) -> Result<bool, TransferError> {
        let first_index =
            database.state().incarnation().map_or(u64::MAX, |incarnation| incarnation.0);
        let answers = self.ask_others::<CommitTimeCall>(database.name.clone())?;
        for (_, answer) in &answers {
            if let Some(Some(time)) = answer
                && time.index >= first_index
            {
                database.storage().last_commit().set(*time);
            }
        }
        Ok(answers.len() == self.shared.group.others().len())
    }
}
