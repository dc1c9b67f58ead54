//! The Raft state machine: what each entry of the log means, and whether it is accepted.
//!
//! [`State`] holds no pages. It knows each database's *position* (transaction number, or TXID, and checksum) and its
//! *incarnation*, which tells the lives of one name apart. From those it gives each proposed transaction a *verdict*,
//! accepted or refused, and the caller writes the accepted pages to the files. The state also has everything else that
//! the nodes must agree on, such as members, settings and applications.
//!
//! An entry is a [`Command`] about the content of databases and files ([`State::apply_command`]), or a [`Change`] of
//! anything else ([`State::apply_change`]).
//!
//! An application's directory may be written only by the node that has its *grant*, the right to run it. Each new grant
//! has a higher number, its *epoch*.
//!
//! Ordinary files are stored in the *tree*, an internal database. A transaction of the tree is costly, so a node with a
//! grant logs its changes of files as *records*, in a [`Batch`]. It later *folds* them, which means that it writes them
//! into the tree in one transaction. The state keeps the batch until [`Command::Folded`] says that this has happened.
//!
//! # Rules
//!
//! - **A transaction is known by its id,** and verdicts are stored by id. Without this, two nodes that run the same
//!   `UPDATE n = n + 1` on the same position produce the same bytes, both report success, and `n` grows only once.
//! - **A copied database is deleted only as it was copied.** The mount renames a database by copying it, and the state
//!   deletes the original only at the position of that copy ([`Command::DeleteAt`]). Without this, a COMMIT is
//!   answered, and the copy lacks it.
//! - **Approvals follow each other.** An *approval* names the options, files and images with which the machines may
//!   run an application. It is accepted only if its revision is one above the present one. Without this, two updates
//!   at the same time both report success, and one of them is lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Imported;
use super::applications::{ApplicationChange, Applications, with_histories};
use super::batches::{Batches, LoggedBatch};
use super::verdicts::NodeVerdicts;
use super::{
    BackupClaims, Batch, Change, ChangeRefusal, Command, Commit, Cursors, Lease, Payload, Refusal,
    Registry, Resize, Setting, Settings, Verdict, WitnessRegistration,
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
    /// The page size in bytes.
    pub page_size: u32,
    /// The size in pages.
    pub pages: u32,
    /// The index of the last log entry that changed the database.
    pub index: u64,
}

/// What an entry did to the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The command took effect as the entry `index`.
    Accepted {
        /// That of the database which the command has changed or deleted, or of the last one if there are several. A
        /// command without a database concerns the tree.
        incarnation: Incarnation,
        index: u64,
    },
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
    /// Returns the verdict for the proposer.
    #[must_use]
    pub fn verdict(self) -> Verdict {
        match self {
            Effect::Accepted { incarnation, index } => Verdict::Accepted { incarnation, index },
            Effect::Refused(refusal) => Verdict::Refused(refusal),
            Effect::Duplicate(verdict) => verdict,
        }
    }
}

/// The result of applying the log so far.
///
/// # Life cycle
///
/// A cluster begins with the default state, or with [`Self::with_databases`] if it was converted. Each committed entry
/// then goes, in the order of the log, to [`Self::apply_command`], [`Self::apply_change`] or [`Self::skip`].
/// [`Self::encode`] stores the state in a snapshot or beside the log, and [`Self::decode`] continues from there.
///
/// # Invariants
///
/// - It depends on nothing but the entries, so all nodes have the same state at the same entry.
/// - A transaction is accepted only on the present incarnation and position of its database, and raises the TXID by
///   one.
/// - A transaction is decided once. Its verdict never changes, until it is forgotten and any repetition is refused.
/// - While an application has a grant, changes in its directory are accepted only from that node, and only if they
///   were made in the present epoch.
/// - No database and no batch names an entry after [`Self::applied`], and the batches are in the order of the log.
/// - The version never falls. In the oldest, 4, the state has no settings, cursors, claims, approvals or engine.
///
/// The order of the fields is part of the stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct State {
    pub(super) databases: BTreeMap<DatabaseName, DatabaseState>,
    /// The verdicts on each node's latest transactions.
    pub(super) verdicts: BTreeMap<NodeId, NodeVerdicts>,
    pub(super) applied: EntryId,
    /// The intended members, the join tokens and the certificate authority.
    pub(super) registry: Registry,
    /// The lease that names the primary, if LiteFS is the engine.
    pub(super) lease: Lease,
    #[serde(with = "with_histories")]
    pub(super) applications: Arc<Applications>,
    /// The service without data that decides which of two nodes may continue alone, if there is one.
    pub(super) witness: Option<WitnessRegistration>,
    /// The records that the tree may not have yet.
    pub(super) batches: Batches,
    /// The version of the formats that all members understand.
    pub(super) version: ClusterVersion,
    pub(super) settings: Arc<Settings>,
    /// The last event that each webhook has acknowledged.
    pub(super) cursors: Arc<Cursors>,
    /// The random numbers that leaders write into the backup, by which the cluster recognises it as its own.
    pub(super) claims: Arc<BackupClaims>,
    /// The approval of each application.
    pub(super) approvals: Arc<Approvals>,
    /// Whether the built-in engine or LiteFS replicates the databases, once an entry has recorded that.
    pub(super) engine: Option<EngineKind>,
}

impl State {
    /// Creates the initial state of a cluster whose databases are older than its log (`litefs-py convert`). The log
    /// begins after `applied`. Returns `None` if the state would be inconsistent.
    #[must_use]
    pub fn with_databases(
        applied: EntryId,
        databases: BTreeMap<DatabaseName, DatabaseState>,
    ) -> Option<Self> {
        let state = Self { databases, applied, version: ClusterVersion::NEWEST, ..Self::default() };
        state.is_consistent().then_some(state)
    }

    /// Replaces the settings, cursors, backup claims and approvals. This is for the state of a new cluster, and for one
    /// that is raised from version 4, which kept them in files.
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

    /// Returns the last entry that was applied.
    #[must_use]
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    #[must_use]
    pub fn database(&self, name: &DatabaseName) -> Option<&DatabaseState> {
        self.databases.get(name)
    }

    /// Returns the databases, sorted by name.
    pub fn databases(&self) -> impl ExactSizeIterator<Item = (&DatabaseName, &DatabaseState)> {
        self.databases.iter()
    }

    /// Returns the verdict that an entry for this transaction would get now, or `None` if no entry has decided it yet.
    /// The proposing node learns the outcome only from here. A leader's error proves nothing, because the next leader
    /// may still commit the entry.
    #[must_use]
    pub fn verdict(&self, id: TransactionId) -> Option<Verdict> {
        self.verdicts.get(&id.node).and_then(|verdicts| verdicts.get(id))
    }

    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    #[must_use]
    pub fn applications(&self) -> &Arc<Applications> {
        &self.applications
    }

    #[must_use]
    pub fn witness(&self) -> Option<&WitnessRegistration> {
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
    pub fn claims(&self) -> &Arc<BackupClaims> {
        &self.claims
    }

    #[must_use]
    pub fn approvals(&self) -> &Arc<Approvals> {
        &self.approvals
    }

    /// Returns the batches of records that are not known to be folded into the tree, the oldest one first.
    pub fn batches(&self) -> impl DoubleEndedIterator<Item = &Arc<LoggedBatch>> {
        self.batches.all()
    }

    /// Returns the newest transaction of this node that has a verdict.
    #[must_use]
    pub fn last_transaction_of(&self, node: NodeId) -> Option<TransactionId> {
        let (boot, sequence) = self.verdicts.get(&node)?.last()?;
        Some(TransactionId { node, boot, sequence })
    }

    /// Applies an entry that changes no database's content. Any input gives the same result on every node. A refused
    /// change only advances the applied entry.
    ///
    /// # Errors
    /// The change was refused.
    pub fn apply_change(&mut self, entry: EntryId, change: &Change) -> Result<(), ChangeRefusal> {
        self.applied = entry;
        match change {
            Change::Engine(engine) => self.record_engine(*engine),
            // Only a cluster that replicates with LiteFS has a lease.
            Change::Lease(_) if self.refuses_entries_of(EngineKind::Litefs) => {
                Err(ChangeRefusal::OtherEngine)
            }
            Change::Lease(change) => self.lease.change(change),
            Change::SetPageSize(change) => self.set_page_size(change),
            Change::Application(change) => self.change_application(entry.index, change),
            Change::SetWitness(witness) => {
                self.witness.clone_from(witness);
                Ok(())
            }
            // The cluster's version rises once all members understand the new one.
            Change::RaiseVersion { version, imported } => {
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
            Change::AddBackupClaims(claims) => {
                Arc::make_mut(&mut self.claims).merge(claims);
                Ok(())
            }
            Change::Approve { name, approval } => self.approve(name, approval),
            // The remaining changes concern members, join tokens and certificates.
            change => self.registry.change(change),
        }
    }

    /// Applies a change of an application, and stores its approval if the change has replaced that.
    fn change_application(
        &mut self,
        index: u64,
        change: &ApplicationChange,
    ) -> Result<(), ChangeRefusal> {
        let present = change.name().and_then(|name| self.approvals.get(name));
        let mut approval = present.cloned();
        Arc::make_mut(&mut self.applications).change(index, change, &mut approval)?;
        if approval.as_ref() != present
            && let (Some(name), Some(approval)) = (change.name(), approval)
        {
            Arc::make_mut(&mut self.approvals).insert(name.clone(), approval);
        }
        Ok(())
    }

    /// Replaces an application's approval, if the new revision is the next one.
    fn approve(&mut self, name: &str, approval: &Approval) -> Result<(), ChangeRefusal> {
        let revision = self.approvals.get(name).map_or(0, |present| present.revision);
        if revision.checked_add(1) != Some(approval.revision) {
            cov_mark::hit!(stale_approval_is_refused);
            return Err(ChangeRefusal::ApplicationChanged);
        }
        Arc::make_mut(&mut self.approvals).insert(name.to_owned(), approval.clone());
        Ok(())
    }

    /// Sets the page size that a database's next transaction must have.
    fn set_page_size(&mut self, change: &Resize) -> Result<(), ChangeRefusal> {
        let database =
            self.databases.get_mut(&change.database).ok_or(ChangeRefusal::DatabaseChanged)?;
        if database.incarnation != change.incarnation || database.position != change.base {
            return Err(ChangeRefusal::DatabaseChanged);
        }
        database.page_size = change.page_size;
        Ok(())
    }

    /// Advances past an entry without a command, which is a blank entry or a membership change.
    pub fn skip(&mut self, entry: EntryId) {
        self.applied = entry;
    }

    /// Applies an entry with a command. Any input gives the same result on every node.
    ///
    /// A repeated transaction id gets the same verdict, and an id whose verdict is forgotten is refused. So nothing is
    /// ever applied twice.
    ///
    /// An id is its node, that node's boot number, and a sequence number. A machine that was restored from a disk image can
    /// repeat a boot number, so each sequence begins at random, and a node continues above any id of its own that it finds
    /// in the log ([`Self::last_transaction_of`]).
    pub fn apply_command(&mut self, entry: EntryId, command: &Command) -> Effect {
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
        let effect = match self.execute(entry.index, command) {
            Ok(incarnation) => {
                if let Some(batch) = command.batch() {
                    self.batches.add(entry.index, id.node, batch);
                }
                Effect::Accepted { incarnation, index: entry.index }
            }
            Err(refusal) => Effect::Refused(refusal),
        };
        self.verdicts.entry(id.node).or_default().keep(id, effect.verdict());
        effect
    }

    /// Decides a command that has no verdict yet, and carries it out as the entry `index`, apart from storing its
    /// batch. Returns the incarnation for [`Effect::Accepted`].
    fn execute(&mut self, index: u64, command: &Command) -> Result<Incarnation, Refusal> {
        // A cluster that replicates with LiteFS, and not with the built-in engine, accepts no commands.
        if self.refuses_entries_of(EngineKind::Embedded) {
            return Err(Refusal::Engine);
        }
        let id = command.id();
        // A transaction names no epoch. Its id shows whether it was made before its node's present grant.
        let lacks_grant =
            |name: &DatabaseName| !self.applications.admits(id, name.as_str().as_bytes());
        let is_from_ended_epoch =
            |batch: &Batch| !self.applications.has_grant(id.node, &batch.directory, batch.epoch);
        if command.databases().any(lacks_grant) || command.batch().is_some_and(is_from_ended_epoch)
        {
            return Err(Refusal::Grant);
        }

        match command {
            Command::Commit(commit) | Command::RecordsAndCommit { commit, .. } => {
                self.commit(index, commit)
            }
            Command::Bundle { epoch, commits, .. } => {
                self.commit_bundle(index, id.node, *epoch, commits)
            }
            // Records only need a tree to exist.
            Command::Records { .. } => self.incarnation_of_tree(),
            Command::Folded { index: last_folded, .. } => {
                let incarnation = self.incarnation_of_tree()?;
                self.batches.drop_up_to(*last_folded);
                Ok(incarnation)
            }
            // The database has changed since it was copied, so the copy lacks a transaction.
            Command::DeleteAt { database, base, .. }
                if self.database(database).is_some_and(|present| present.position != *base) =>
            {
                cov_mark::hit!(outdated_delete_is_refused);
                Err(Refusal::Base)
            }
            Command::Delete { database, incarnation, .. }
            | Command::DeleteAt { database, incarnation, .. } => {
                self.delete(database, *incarnation)
            }
            // The proposer has given up on this id. Storing a refusal keeps the transaction from being accepted later.
            Command::Abandon { .. } => Err(Refusal::Abandoned),
        }
    }

    fn incarnation_of_tree(&self) -> Result<Incarnation, Refusal> {
        let tree = self.databases.get(DatabaseName::TREE);
        tree.map(|tree| tree.incarnation).ok_or(Refusal::Incarnation)
    }

    /// Accepts all transactions of a *bundle* or none. A bundle has what one application has committed to several
    /// databases, which must not survive without each other. Its node must still have the grant of `epoch`, or an old
    /// instance of the application could write after its successor began.
    fn commit_bundle(
        &mut self,
        index: u64,
        node: NodeId,
        epoch: u64,
        commits: &[Commit],
    ) -> Result<Incarnation, Refusal> {
        // A bundle creates no database, has its pages in the entry itself, and names each database once.
        let is_well_formed = |commit: &Commit| {
            commit.incarnation.is_some() && matches!(commit.payload, Payload::Inline(_))
        };
        if !commits.iter().all(is_well_formed)
            || !commits.is_sorted_by(|a, b| a.database < b.database)
        {
            return Err(Refusal::Invalid);
        }
        // Check all transactions before the first one changes the state.
        for commit in commits {
            if !self.applications.has_grant(node, commit.database.as_str(), epoch) {
                return Err(Refusal::Grant);
            }
            self.check_commit(index, commit)?;
        }
        let (last, earlier) = commits.split_last().ok_or(Refusal::Invalid)?;
        for commit in earlier {
            self.commit(index, commit)?;
        }
        self.commit(index, last)
    }

    /// Checks that a transaction is the next one of its database, and returns the database's incarnation. That of a new
    /// database is the `index` of this entry.
    fn check_commit(&self, index: u64, commit: &Commit) -> Result<Incarnation, Refusal> {
        let present = self.databases.get(&commit.database);
        let (incarnation, position) = match (commit.incarnation, present) {
            (None, None) => (Incarnation(index), Position::EMPTY),
            (None, Some(_)) => return Err(Refusal::Exists),
            (Some(made_in), Some(database)) if made_in == database.incarnation => {
                (made_in, database.position)
            }
            (Some(_), _) => return Err(Refusal::Incarnation),
        };
        // The transaction must have been made on the current content, so that there is only one history.
        if commit.base != position {
            return Err(Refusal::Base);
        }
        if present.is_some_and(|database| database.page_size != commit.page_size) {
            return Err(Refusal::PageSize);
        }
        if !is_plausible(commit) {
            return Err(Refusal::Invalid);
        }
        Ok(incarnation)
    }

    fn commit(&mut self, index: u64, commit: &Commit) -> Result<Incarnation, Refusal> {
        let incarnation = self.check_commit(index, commit)?;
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

    /// Whether the log could have produced this state. Used to validate what was read from disk.
    pub(super) fn is_consistent(&self) -> bool {
        self.lease.is_consistent()
            && self.batches.is_consistent(self.applied.index)
            && self.verdicts.values().all(NodeVerdicts::is_consistent)
            && self.databases.values().all(|database| {
                database.incarnation.0 <= database.index && database.index <= self.applied.index
            })
    }
}

/// Whether the TXID follows that of the base, so that no position repeats, and the size is possible for an SQLite
/// database. The page size must be a power of two from 512 to 65536 (SQLite file format 1.3.2). There must be at least
/// one page, because the LTX format takes a size of 0 for a deletion.
fn is_plausible(commit: &Commit) -> bool {
    commit.base.txid.0.checked_add(1).map(Txid) == Some(commit.new.txid)
        && commit.page_size.is_power_of_two()
        && (512..=65536).contains(&commit.page_size)
        && commit.pages > 0
}

#[cfg(test)]
mod tests;
