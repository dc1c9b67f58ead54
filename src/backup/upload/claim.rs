//! Makes a Raft leader the only writer of a backup *target* (a bucket or a directory), or finds that it must leave that
//! alone.
//!
//! The target's *catalog* is its index, a series of numbered revisions. Each new leader *claims* the catalog: it stores
//! a new random *token* ([`BackupClaim`]) on a quorum, and writes it into the next revision. [`claim`] takes these
//! steps:
//!
//! 1. It reads the catalog, and learns from the last token whose backup this is ([`Ownership`]).
//! 2. It checks that this leader may continue the backup: [`check_no_fork`] for the cluster's own, or
//!    [`check_original_is_gone`] for the one from which the cluster was restored. [`check_clock`] follows in any case.
//! 3. If the backup's history is not continued, the claim is a *takeover*. [`reset_after_takeover`] then has every
//!    database backed up afresh, and gives the catalog a new `lineage`.
//! 4. [`write_claim`] writes the next revision.
//!
//! The token and the `lineage` are both random numbers in the catalog. The token changes with each leader, and the
//! lineage only at a takeover. Together they expose a clone of the cluster:
//!
//! - A clone is started from copies of the disks. It knows the catalog's token, and claims it like any next leader.
//! - The original's leader finds an unknown token in the middle of its term. The lineage is unchanged, so this was no
//!   takeover by an operator.
//! - That leader answers with a takeover. The clone does not know the new token, and is refused from then on.
//!
//! For each database the catalog lists a *line*, which is a full copy with the changes that were uploaded after it.
//!
//! # Rules
//!
//! - **Read, confirm, write.** A leader reads the catalog, confirms with a quorum that it still leads, and creates the
//!   next revision only if neither that nor a later one exists. Without this order, a paused leader could wake up, and
//!   replace its successor's catalog by its old view.
//! - **Only the cluster's own backup is written.** A leader writes only to a catalog whose claim its cluster knows, and
//!   that is not ahead of it. Without this, a clone, or a cluster with a copied configuration, would let the real
//!   backup expire.

use super::job::UploadContext;
use super::predecessor::{Predecessor, close_open_lines};
use crate::cluster::{CommittedVersions, SKEW_MAX_MS};
use crate::error::BackupError;
use crate::layout::{Catalog, DrillCursor, LineInfo};
use litefs_py_base::date::utc;
use litefs_py_logic::cluster::{BackupClaim, BackupClaims};

/// What a leader remembers between its attempts to claim a catalog.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClaimState {
    /// Whether an operator allows a takeover from another cluster (`litefs-py backup now --take-over`).
    pub may_take_over: bool,
    /// The `lineage` of the catalog that this leader had earlier in its term.
    pub lineage: Option<u64>,
    /// The token of a failed attempt, which the next attempt reuses. The nodes remember only a limited number of
    /// tokens. With a new one for each attempt, they would soon forget the one that is in the catalog.
    pub retry_token: Option<BackupClaim>,
}

/// A catalog that this leader has claimed.
pub struct Claimed {
    pub catalog: Catalog,
    /// The last leader, if that belongs to this cluster's history and has left uploads that this one may continue.
    pub predecessor: Option<Predecessor>,
}

/// Whose backup a leader has found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    /// This cluster's. The leader continues it, unless it has transactions that the cluster lacks (a *fork*).
    Ours,
    /// That of the cluster from which this one was restored at this time. It is continued if the original is gone.
    Original { restored_ms: i64 },
    /// A clone has claimed it during this leader's term. The claim is a takeover.
    ClaimedByClone,
    /// Nobody's: there is no catalog yet, an operator allows a takeover, or the token is from before
    /// `litefs-py recover`, which gives up later transactions. The claim is a takeover.
    Free,
    /// Another cluster's. The leader leaves it alone.
    Foreign,
}

impl Ownership {
    /// Judges a catalog by `known_tokens`, which is what a quorum remembers about the tokens of this cluster.
    fn new(
        catalog: &Catalog,
        is_new: bool,
        known_tokens: &BackupClaims,
        claim_state: &ClaimState,
    ) -> Self {
        let token = catalog.summary.claim;
        let is_known = known_tokens.knows(token);
        if !is_known && claim_state.lineage == Some(catalog.summary.lineage) {
            Self::ClaimedByClone
        } else if is_new || claim_state.may_take_over || known_tokens.is_abandoned(token) {
            Self::Free
        } else if !is_known {
            Self::Foreign
        } else if let Some(restored_ms) = known_tokens.restored_ms(token) {
            Self::Original { restored_ms }
        } else {
            Self::Ours
        }
    }
}

/// Claims the catalog, or creates one. It changes nothing in the target unless the claim is allowed.
pub fn claim(
    context: &UploadContext,
    claim_state: &mut ClaimState,
) -> Result<Claimed, BackupError> {
    let UploadContext { cluster, target, .. } = context;
    let (mut catalog, is_new) = match Catalog::read(target) {
        Err(BackupError::NoCatalog { .. }) => (Catalog::default(), true),
        catalog => (catalog?, false),
    };
    // A quorum confirms that this node still leads, and says which tokens this cluster knows.
    let known_tokens = cluster.confirm_and_read_claims()?;
    let ownership = Ownership::new(&catalog, is_new, &known_tokens, claim_state);
    if ownership == Ownership::Foreign {
        let name = catalog.summary.cluster;
        return Err(BackupError::OtherCluster { place: target.url_of(""), name });
    }

    // A line is open while a leader extends it, and may then reach further than the catalog says. Note which lines the
    // last leader has left open, and then look in the target for their real ends.
    let predecessor =
        if ownership == Ownership::Ours { Predecessor::from_catalog(&catalog) } else { None };
    close_open_lines(target, &mut catalog)?;
    let committed = cluster.committed();
    match ownership {
        Ownership::Ours => check_no_fork(context, &catalog, &known_tokens, &committed)?,
        Ownership::Original { restored_ms } => {
            check_original_is_gone(context, &catalog, restored_ms)?;
        }
        // A takeover continues no history, and a foreign catalog was refused above.
        Ownership::ClaimedByClone | Ownership::Free | Ownership::Foreign => {}
    }
    let now_ms = check_clock(context, &catalog)?;

    // Prepare and write the next revision. If the backup has had no restore points (moments) so far, they begin now.
    catalog.summary.moments_since_ms.get_or_insert(now_ms.max(catalog.summary.time_ms));
    catalog.summary.addresses = cluster.addresses();
    if matches!(ownership, Ownership::ClaimedByClone | Ownership::Free) {
        reset_after_takeover(&mut catalog);
    }
    catalog.summary.index = committed.index;
    write_claim(context, &mut catalog, claim_state)?;
    if ownership == Ownership::ClaimedByClone {
        tracing::error!(
            url = target.url_of(""),
            "a clone of this cluster had claimed the backup, and is refused from now on; give it a target of its own"
        );
    }
    Ok(Claimed { catalog, predecessor })
}

/// After a takeover, the backup may hold another history. So each database's line is marked as stale, which makes the
/// next upload begin a new line. The results of earlier test restores (drills) prove nothing any more.
fn reset_after_takeover(catalog: &mut Catalog) {
    catalog.summary.lineage = rand::random();
    catalog.summary.drill = None;
    catalog.summary.last_good_drill_ms = None;
    catalog.summary.drill_cursor = DrillCursor::default();
    let live: Vec<_> = catalog.live().map(|(name, _)| name.clone()).collect();
    for name in &live {
        catalog.change_line(name, |line| line.is_stale = true);
    }
}

/// Writes the next revision of the catalog, with a token of this leader.
fn write_claim(
    context: &UploadContext,
    catalog: &mut Catalog,
    claim_state: &mut ClaimState,
) -> Result<(), BackupError> {
    catalog.summary.cluster = context.cluster.name();
    catalog.summary.claim = match claim_state.retry_token {
        Some(token) => token,
        None => context.cluster.new_claim()?,
    };
    claim_state.retry_token = Some(catalog.summary.claim);
    catalog.write(&context.target)?;
    *claim_state = ClaimState { lineage: Some(catalog.summary.lineage), ..ClaimState::default() };
    Ok(())
}

/// Returns the time on which a quorum agrees. Fails if that is earlier than what the backup has, because a restore by
/// time would then find the wrong state.
pub fn check_clock(context: &UploadContext, catalog: &Catalog) -> Result<i64, BackupError> {
    context.cluster.compare_clocks()?;
    let now_ms = context.cluster.now_ms();
    let written_ms = catalog.summary.time_ms;
    // The last leader may have been ahead of the quorum by as much as this one is behind.
    if now_ms + 2 * SKEW_MAX_MS < written_ms {
        let place = context.target.url_of("");
        return Err(BackupError::ClockBehind { place, written: utc(written_ms), now: utc(now_ms) });
    }
    Ok(now_ms)
}

/// For a cluster that was restored from this backup at `restored_ms`: fails if the original cluster has written to it
/// since, or still listens. Call [`close_open_lines`] first, which brings `stored_ms`, the time of the last upload, up
/// to date.
fn check_original_is_gone(
    context: &UploadContext,
    catalog: &Catalog,
    restored_ms: i64,
) -> Result<(), BackupError> {
    let own = context.cluster.addresses();
    // The catalog has the addresses of the original's members. Those that the restored cluster reuses prove nothing.
    let mut theirs = catalog.summary.addresses.iter().filter(|address| !own.contains(address));
    let why = if catalog.summary.stored_ms.is_some_and(|ms| ms > restored_ms) {
        "which has written to it since".to_owned()
    } else if let Some(address) = theirs.find(|address| context.cluster.is_listening(address)) {
        format!("which still runs at {address}")
    } else {
        return Ok(());
    };
    Err(BackupError::OriginalStillRuns { place: context.target.url_of(""), why })
}

/// Fails if the backup has, or once had, transactions that this cluster lacks.
fn check_no_fork(
    context: &UploadContext,
    catalog: &Catalog,
    known_tokens: &BackupClaims,
    committed: &CommittedVersions,
) -> Result<(), BackupError> {
    let token = catalog.summary.claim;
    if known_tokens.is_forked(token) || is_ahead(catalog, committed) {
        // The fork is stored on a quorum, because `is_ahead` would miss it once this cluster has committed more.
        context.cluster.store_claims(BackupClaims::from_fork(token))?;
        return Err(BackupError::Fork { place: context.target.url_of("") });
    }
    Ok(())
}

/// Whether the backup has something that this cluster has not committed.
fn is_ahead(catalog: &Catalog, committed: &CommittedVersions) -> bool {
    let is_line_ahead = |(name, line): (_, &LineInfo)| {
        committed.databases.get(name).is_some_and(|in_cluster| {
            // Positions can be compared only within one incarnation, which lasts until the database is deleted.
            let is_same_incarnation = !line.is_stale && in_cluster.incarnation == line.incarnation;
            // The line has later transactions, or the same transaction id with another checksum.
            is_same_incarnation
                && in_cluster.position.txid <= line.position.txid
                && in_cluster.position != line.position
        })
    };
    // `live` gives the newest line of each database that was not deleted.
    // Both `index` fields are indexes of the Raft log.
    catalog.summary.index > committed.index || catalog.live().any(is_line_ahead)
}
