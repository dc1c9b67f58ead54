//! Asks the other members whether their programs use a path, and when a database was last committed to. All calls
//! block.

use std::sync::Arc;

use futures::future::join_all;

use super::consensus::rpc::{CommitTimeCall, Usage, UsageCall};
use super::database::{Database, Shared};
use super::settings::CALL_TIMEOUT;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_mesh::Call;

/// The answer of each node that has given one.
type Answers<T> = Vec<(NodeId, T)>;

/// Sends each question to all members that this node reaches, at the same time.
#[derive(Clone, Copy)]
pub struct MemberSurvey<'a> {
    shared: &'a Shared,
}

impl<'a> MemberSurvey<'a> {
    pub(crate) fn new(shared: &'a Shared) -> Self {
        Self { shared }
    }

    /// Asks all reachable nodes.
    fn ask_others<C: Call<Request: Send>>(
        self,
        request: C::Request,
    ) -> Result<Answers<C::Answer>, TransferError> {
        let group = Arc::clone(&self.shared.group);
        self.shared.wait_for(async move {
            let group = &group;
            let request = &request;
            let ask = |node| async move {
                Some((node, C::call(&**group, node, request, CALL_TIMEOUT).await.ok()?))
            };
            let reached = group.others().into_iter().filter(|node| group.can_reach(*node));
            join_all(reached.map(ask)).await.into_iter().flatten().collect()
        })
    }

    /// The name of another node whose use of this path satisfies `counts`. An unreachable node is ignored.
    pub fn user_elsewhere(
        self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
    ) -> Result<Option<String>, TransferError> {
        let mut answers = self.ask_others::<UsageCall>(name.clone())?.into_iter();
        Ok(answers.find(|(_, usage)| counts(*usage)).map(|(node, _)| self.shared.name_or_id(node)))
    }

    /// Asks the other nodes when a database was last committed to, and stores the newest time. Returns whether all of
    /// them answered.
    pub fn ask_commit_time(self, database: &Database) -> Result<bool, TransferError> {
        // An incarnation is the index of the entry that created the database. Earlier times belong to a deleted one.
        let first_index =
            database.state().incarnation().map_or(u64::MAX, |incarnation| incarnation.0);
        let answers = self.ask_others::<CommitTimeCall>(database.name.clone())?;
        for (_, answer) in &answers {
            if let Some(time) = answer
                && time.index >= first_index
            {
                database.storage().last_commit().set(*time);
            }
        }
        Ok(answers.len() == self.shared.group.others().len())
    }
}
