//! The replicated state machine.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Imported;
use super::applications::{ApplicationChange, Applications, with_histories};
use super::batches::{Batches, LoggedBatch};
use super::verdicts::NodeVerdicts;
use super::{
    Batch, Change, Claims, Command, Commit, Cursors, Lease, Payload, Refusal, Refused,
    Registration, Registry, Resize, Setting, Settings, Verdict,
};
use litefs_py_base::EngineKind;
use litefs_py_base::approvals::{Approval, Approvals};
use litefs_py_base::{
    ClusterVersion, DatabaseName, EntryId, Incarnation, NodeId, Position, TransactionId, Txid,
};

/// A database, as the cluster knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DatabaseState {
    pub incarnation: Incarnation,
    pub position: Position,
    /// In bytes.
    pub page_size: u32,
    /// Its size, in pages.
    pub pages: u32,
    /// The last entry that changed it.
    pub index: u64,
}

/// What an entry did to the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The database changed: a `Commit` is its newest transaction (the first, if the entry's
    /// index is the incarnation's number), or a `Delete` ended this incarnation. Records have the incarnation of the tree,
    /// and a bundle has that of its last transaction.
    Accepted { incarnation: Incarnation, index: u64 },
    /// No database changed, and this transaction will never change one.
    ///
    /// [`Refusal::Forgotten`] is an exception. It says only that *this* entry did nothing, because the effect of an
    /// earlier entry of the same transaction is no longer known.
    Refused(Refusal),
    /// An earlier entry has decided this transaction. This entry changed nothing, so nothing must be applied, whatever
    /// the verdict is.
    Duplicate(Verdict),
}

impl Effect {
    /// The answer for the proposer.
    #[must_use]
    pub fn verdict(self) -> Verdict {
        match self {
            Effect::Accepted { incarnation, index } => Verdict::Accepted { incarnation, index },
            Effect::Refused(refusal) => Verdict::Refused(refusal),
            Effect::Duplicate(verdict) => verdict,
        }
    }
}

/// The result of applying the log so far: the databases, the latest verdicts, the registry, LiteFS's lease, the
/// applications with their approvals, the witness, the records that the tree may not have yet, the cluster's version and
/// settings, the webhooks' cursors, the backup's claims and the engine.
///
/// # Life cycle
///
/// A cluster begins with the default state, or with [`Self::founded`] if it was converted. Each committed entry then
/// goes, in the order of the log, to one of [`Self::apply`], [`Self::change`] and [`Self::pass`]. [`Self::encode`]
/// stores the state in a snapshot or beside the log, and [`Self::decode`] continues from there.
///
/// # Invariants
///
/// - It depends on nothing but the entries, so all nodes have the same state at the same entry.
/// - A transaction is accepted only on the present incarnation and position of its database, and raises the TXID by one.
/// - A transaction is decided once. Its verdict never changes, until it is forgotten and any repetition is refused.
/// - While an application has a grant, changes in its directory are accepted only from that node, and only if they
///   were made in the present epoch.
/// - No database and no batch names an entry after [`Self::applied`], and the batches are in the order of the log.
/// - The version never falls. The fields after it have their defaults while it is 4.
///
/// The order of the fields is part of the stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct State {
    pub(super) databases: BTreeMap<DatabaseName, DatabaseState>,
    pub(super) verdicts: BTreeMap<NodeId, NodeVerdicts>,
    pub(super) applied: EntryId,
    pub(super) registry: Registry,
    pub(super) lease: Lease,
    #[serde(with = "with_histories")]
    pub(super) applications: Arc<Applications>,
    pub(super) witness: Option<Registration>,
    pub(super) batches: Batches,
    pub(super) version: ClusterVersion,
    pub(super) settings: Arc<Settings>,
    pub(super) cursors: Arc<Cursors>,
    pub(super) claims: Arc<Claims>,
    pub(super) approvals: Arc<Approvals>,
    pub(super) engine: Option<EngineKind>,
}

impl State {
    /// The initial state of a cluster whose databases are older than its log (`litefs-py convert`). The log begins
    /// after `applied`. Returns `None` if the state would be inconsistent.
    #[must_use]
    pub fn founded(
        applied: EntryId,
        databases: BTreeMap<DatabaseName, DatabaseState>,
    ) -> Option<Self> {
        let state = Self { databases, applied, version: ClusterVersion::NEWEST, ..Self::default() };
        state.is_consistent().then_some(state)
    }

    /// Replaces these parts. This is for a state that is being founded, or raised from version 4.
    pub fn import(&mut self, Imported { settings, cursors, claims, approvals }: Imported) {
        self.settings = settings.into();
        self.cursors = cursors.into();
        self.claims = claims.into();
        self.approvals = approvals.into();
    }

    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    /// The last entry that was applied.
    #[must_use]
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    #[must_use]
    pub fn database(&self, name: &DatabaseName) -> Option<&DatabaseState> {
        self.databases.get(name)
    }

    /// The databases, sorted by name.
    pub fn databases(&self) -> impl ExactSizeIterator<Item = (&DatabaseName, &DatabaseState)> {
        self.databases.iter()
    }

    /// The verdict that an entry for this transaction would get now, or `None` if no entry has decided it yet. The
    /// proposing node learns the outcome only from here, because a later leader may still commit what an earlier one
    /// gave up (Rule 6).
    #[must_use]
    pub fn verdict(&self, id: TransactionId) -> Option<Verdict> {
        self.verdicts.get(&id.node).and_then(|verdicts| verdicts.get(id))
    }

    /// Members, tokens and the CA.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// LiteFS's lease.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    #[must_use]
    pub fn applications(&self) -> &Arc<Applications> {
        &self.applications
    }

    #[must_use]
    pub fn witness(&self) -> Option<&Registration> {
        self.witness.as_ref()
    }

    #[must_use]
    pub fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    #[must_use]
    pub fn cursors(&self) -> &Arc<Cursors> {
        &self.cursors
    }

    #[must_use]
    pub fn claims(&self) -> &Arc<Claims> {
        &self.claims
    }

    #[must_use]
    pub fn approvals(&self) -> &Arc<Approvals> {
        &self.approvals
    }

    /// The batches of records that are not known to be folded into the tree, the oldest one first.
    pub fn batches(&self) -> impl DoubleEndedIterator<Item = &Arc<LoggedBatch>> {
        self.batches.all()
    }

    /// The newest transaction of this node that has a verdict.
    #[must_use]
    pub fn last_transaction_of(&self, node: NodeId) -> Option<TransactionId> {
        let (boot, sequence) = self.verdicts.get(&node)?.last()?;
        Some(TransactionId { node, boot, sequence })
    }

    /// Applies an entry that changes no database's content. This is total and deterministic (one-history). A refused
    /// change only advances the applied entry.
    ///
    /// # Errors
    /// The change was refused.
    pub fn change(&mut self, entry: EntryId, change: &Change) -> Result<(), Refused> {
        self.applied = entry;
        match change {
            Change::Engine(engine) => self.record_engine(*engine),
            Change::Lease(_) if self.refuses(EngineKind::Litefs) => Err(Refused::OtherEngine),
            Change::Lease(change) => self.lease.change(change),
            Change::Resize(resize) => self.resize(resize),
            Change::Application(change) => self.change_application(entry.index, change),
            Change::Witness(witness) => {
                self.witness.clone_from(witness);
                Ok(())
            }
            Change::Raise { version, imported } => {
                if self.version < ClusterVersion::V5 {
                    self.import((**imported).clone());
                }
                self.version = self.version.max(*version);
                Ok(())
            }
            Change::Settings(values) => {
                let settings = Arc::make_mut(&mut self.settings);
                for (key, json) in values.clone() {
                    settings.insert(key, Setting { json, id: entry.index });
                }
                Ok(())
            }
            Change::Cursors(moved) => {
                Arc::make_mut(&mut self.cursors).extend(moved.clone());
                Ok(())
            }
            Change::Claims(claims) => {
                Arc::make_mut(&mut self.claims).merge(claims);
                Ok(())
            }
            Change::Approve { name, approval } => self.approve(name, approval),
            change => self.registry.change(change),
        }
    }

    /// A step of an operation may replace the application's approval.
    fn change_application(
        &mut self,
        index: u64,
        change: &ApplicationChange,
    ) -> Result<(), Refused> {
        let present = change.name().and_then(|name| self.approvals.get(name));
        let mut approval = present.cloned();
        Arc::make_mut(&mut self.applications).change(index, change, &mut approval)?;
        if approval.as_ref() != present {
            Arc::make_mut(&mut self.approvals).extend(change.name().cloned().zip(approval));
        }
        Ok(())
    }

    fn approve(&mut self, name: &str, approval: &Approval) -> Result<(), Refused> {
        let revision = self.approvals.get(name).map_or(0, |present| present.revision);
        if revision.checked_add(1) != Some(approval.revision) {
            cov_mark::hit!(stale_approval_is_refused);
            return Err(Refused::ApplicationChanged);
        }
        Arc::make_mut(&mut self.approvals).insert(name.to_owned(), approval.clone());
        Ok(())
    }

    fn resize(&mut self, resize: &Resize) -> Result<(), Refused> {
        let present = self.databases.get_mut(&resize.database).filter(|present| {
            present.incarnation == resize.incarnation && present.position == resize.base
        });
        present.ok_or(Refused::DatabaseChanged)?.page_size = resize.page_size;
        Ok(())
    }

    /// Advances past an entry without a command, which is a blank entry or a membership change.
    pub fn pass(&mut self, entry: EntryId) {
        self.applied = entry;
    }

    /// Applies the next entry of the log. Total and deterministic (one-history).
    ///
    /// Rule 5: a transaction is identified by its id. A repeated id gets the same verdict, and an id whose verdict is
    /// forgotten is refused. So nothing is ever applied twice.
    pub fn apply(&mut self, entry: EntryId, command: &Command) -> Effect {
        self.applied = entry;
        let id = command.id();
        match self.verdict(id) {
            Some(Verdict::Refused(Refusal::Forgotten)) => {
                return Effect::Refused(Refusal::Forgotten);
            }
            Some(verdict) => {
                cov_mark::hit!(judged_transaction_keeps_its_verdict);
                return Effect::Duplicate(verdict);
            }
            None => {}
        }
        let is_fenced =
            |name: &DatabaseName| !self.applications.admits(id, name.as_str().as_bytes());
        let is_late =
            |batch: &Batch| !self.applications.has_grant(id.node, &batch.directory, batch.epoch);
        let judged = match command {
            _ if self.refuses(EngineKind::Embedded) => Err(Refusal::Engine),
            _ if command.databases().any(is_fenced) => Err(Refusal::Grant),
            _ if command.batch().is_some_and(is_late) => Err(Refusal::Grant),
            Command::Commit(commit) | Command::RecordsAndCommit { commit, .. } => {
                self.commit(entry.index, commit)
            }
            Command::Bundle { epoch, commits, .. } => {
                self.commit_bundle(entry.index, id.node, *epoch, commits)
            }
            Command::Records { .. } => self.incarnation_of_tree(),
            Command::Folded { index, .. } => {
                self.incarnation_of_tree().inspect(|_| self.batches.drop_up_to(*index))
            }
            // Rule 36: the copy that would replace the database lacks a transaction.
            Command::DeleteAt { database, base, .. }
                if self.database(database).is_some_and(|now| now.position != *base) =>
            {
                cov_mark::hit!(outdated_delete_is_refused);
                Err(Refusal::Base)
            }
            Command::Delete { database, incarnation, .. }
            | Command::DeleteAt { database, incarnation, .. } => {
                self.delete(database, *incarnation)
            }
            Command::Abandon { .. } => Err(Refusal::Abandoned),
        };
        if judged.is_ok()
            && let Some(batch) = command.batch()
        {
            self.batches.add(entry.index, id.node, batch);
        }
        let effect = match judged {
            Ok(incarnation) => Effect::Accepted { incarnation, index: entry.index },
            Err(refusal) => Effect::Refused(refusal),
        };
        self.verdicts.entry(id.node).or_default().keep(id, effect.verdict());
        effect
    }

    fn incarnation_of_tree(&self) -> Result<Incarnation, Refusal> {
        let tree = self.databases.get(DatabaseName::TREE);
        tree.map(|tree| tree.incarnation).ok_or(Refusal::Incarnation)
    }

    /// Rule 202: accepts the transactions of a bundle if its epoch lasts, and each is the next one of its database.
    fn commit_bundle(
        &mut self,
        index: u64,
        node: NodeId,
        epoch: u64,
        commits: &[Commit],
    ) -> Result<Incarnation, Refusal> {
        let is_sound = |commit: &Commit| {
            commit.incarnation.is_some() && matches!(commit.payload, Payload::Inline(_))
        };
        if !commits.iter().all(is_sound) || !commits.is_sorted_by(|a, b| a.database < b.database) {
            return Err(Refusal::Invalid);
        }
        for commit in commits {
            if !self.applications.has_grant(node, commit.database.as_str(), epoch) {
                return Err(Refusal::Grant);
            }
            self.judge(index, commit)?;
        }
        let (last, earlier) = commits.split_last().ok_or(Refusal::Invalid)?;
        for commit in earlier {
            self.commit(index, commit)?;
        }
        self.commit(index, last)
    }

    /// Returns the incarnation of a transaction that is the next one of its database.
    fn judge(&self, index: u64, commit: &Commit) -> Result<Incarnation, Refusal> {
        let present = self.databases.get(&commit.database);
        let (incarnation, position) = match (commit.incarnation, present) {
            (None, None) => (Incarnation(index), Position::EMPTY),
            (None, Some(_)) => return Err(Refusal::Exists),
            (Some(made_in), Some(database)) if made_in == database.incarnation => {
                (made_in, database.position)
            }
            (Some(_), _) => return Err(Refusal::Incarnation),
        };
        // one-history: the transaction must have been made on the current content.
        if commit.base != position {
            return Err(Refusal::Base);
        }
        if present.is_some_and(|database| database.page_size != commit.page_size) {
            return Err(Refusal::PageSize);
        }
        if !could_be_sqlites(commit) {
            return Err(Refusal::Invalid);
        }
        Ok(incarnation)
    }

    fn commit(&mut self, index: u64, commit: &Commit) -> Result<Incarnation, Refusal> {
        let incarnation = self.judge(index, commit)?;
        self.databases.insert(
            commit.database.clone(),
            DatabaseState {
                incarnation,
                position: commit.new,
                page_size: commit.page_size,
                pages: commit.pages,
                index,
            },
        );
        Ok(incarnation)
    }

    fn delete(
        &mut self,
        database: &DatabaseName,
        incarnation: Incarnation,
    ) -> Result<Incarnation, Refusal> {
        match self.databases.get(database) {
            Some(present) if present.incarnation == incarnation => {
                self.databases.remove(database);
                Ok(incarnation)
            }
            _ => Err(Refusal::Incarnation),
        }
    }

    /// Whether [`Self::apply`] could have produced this state. Used to validate what was read from disk.
    pub(super) fn is_consistent(&self) -> bool {
        self.lease.is_consistent()
            && self.batches.is_consistent(self.applied.index)
            && self.verdicts.values().all(NodeVerdicts::is_consistent)
            && self.databases.values().all(|database| {
                database.incarnation.0 <= database.index && database.index <= self.applied.index
            })
    }
}

/// Whether the TXID follows that of the base (Rule 5: no position repeats), and the size is possible for an SQLite
/// database. The page size must be a power of two from 512 to 65536 (SQLite file format 1.3.2). There must be at least
/// one page, because a commit size of 0 is a deletion (LTX spec).
fn could_be_sqlites(commit: &Commit) -> bool {
    commit.base.txid.0.checked_add(1).map(Txid) == Some(commit.new.txid)
        && commit.page_size.is_power_of_two()
        && (512..=65536).contains(&commit.page_size)
        && commit.pages > 0
}

#[cfg(test)]
mod tests;
