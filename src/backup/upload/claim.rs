//! Makes a Raft leader the only writer of a backup *target* (a bucket or a directory), or finds that it must leave that
//! alone.
//!
//! The target's *catalog* is its index, a series of numbered revisions. It lists the *lines* of each database, each a
//! full copy with the later changes. To *claim* the catalog, a leader stores a new random token, a [`BackupClaim`], on
//! a quorum, and writes it into the next revision. The next leader reads that token, and so learns whose backup it has
//! found ([`Ownership`]).
//!
//! A clone of the cluster knows the same tokens. So it can claim the catalog if it has all that the backup has. The
//! original's leader then finds an unknown token in the middle of its term, but with the catalog's `lineage` unchanged,
//! a random number that only a takeover replaces. It takes the catalog back, and the clone, which does not know the new
//! token, is refused from then on.
//!
//! # Rules
//!
//! - **Read, confirm, write.** A leader reads the catalog, confirms with a quorum that it still leads, and creates the
//!   next revision only if neither that nor a later one exists. Without this order, a paused leader could wake up, and
//!   replace its successor's catalog by its old view.
//! - **Only the cluster's own backup is written.** A leader writes only to a catalog whose claim its cluster knows, and
//!   that is not ahead of it. Without this, a clone, or a cluster with a copied configuration, would let the real
//!   backup expire.

use std::collections::BTreeSet;

use super::job::UploadContext;
use crate::cluster::{Committed, SKEW_MAX_MS};
use crate::error::BackupError;
use crate::layout::{Catalog, DrillCursor, LineInfo, files_of, header_of, position_after};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;
use litefs_py_logic::cluster::{BackupClaim, BackupClaims};
use litefs_py_logic::ltx::Header;

/// The fewest lines that one thread checks, and the most threads that run.
const LINES_PER_THREAD_MIN: usize = 16;
const THREADS_MAX: usize = 16;

/// What a leader remembers between its attempts to claim a catalog.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClaimState {
    /// Whether an operator allows it to take the catalog from another cluster.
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
    /// The last leader, if that belongs to this cluster's history and has left lines that this one may continue.
    pub predecessor: Option<Predecessor>,
}

/// The leader that had claimed the catalog before this one.
pub struct Predecessor {
    pub claim: BackupClaim,
    /// The databases whose lines were still *open*, so that it may have been adding files to them. The lines that it had
    /// not finished taking over from its own predecessor are left out.
    pub open_lines: BTreeSet<DatabaseName>,
}

impl Predecessor {
    /// The leader that has written this catalog. Returns `None` if it has left no line open.
    fn from_catalog(catalog: &Catalog) -> Option<Self> {
        if !catalog.live().any(|(_, line)| line.is_open) {
            return None;
        }
        let open = catalog.live().filter(|(_, line)| line.is_open && !line.needs_bridge);
        let open_lines = open.map(|(name, _)| name.clone()).collect();
        Some(Self { claim: catalog.summary.claim, open_lines })
    }
}

/// Whose backup a leader has found.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    /// This cluster's. The leader continues it, unless it has transactions that the cluster lacks (a *fork*).
    Ours,
    /// That of the cluster from which this one was restored at this time. It is continued if the original is gone.
    Original { restored_ms: i64 },
    /// A clone has claimed it during this leader's term. The leader takes it over.
    ClaimedByClone,
    /// It is new, or an operator has released it. The leader takes it over.
    Free,
    /// Another cluster's. The leader leaves it alone.
    Foreign,
}

impl Ownership {
    /// Judges an existing catalog by the tokens that a quorum knows.
    fn new(catalog: &Catalog, known_tokens: &BackupClaims, claim_state: &ClaimState) -> Self {
        let token = catalog.summary.claim;
        let is_known = known_tokens.knows(token);
        if !is_known && claim_state.lineage == Some(catalog.summary.lineage) {
            Self::ClaimedByClone
        } else if claim_state.may_take_over || known_tokens.is_abandoned(token) {
            // A token is abandoned if it is from before `litefs-py recover`, which gives up later transactions.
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
    let previous_token = catalog.summary.claim;
    let ownership = match Ownership::new(&catalog, &known_tokens, claim_state) {
        Ownership::ClaimedByClone => Ownership::ClaimedByClone,
        _ if is_new => Ownership::Free,
        Ownership::Foreign => {
            let name = catalog.summary.cluster;
            return Err(BackupError::OtherCluster { place: target.url_of(""), name });
        }
        ownership => ownership,
    };
    // This comes first, because it needs to see which lines are open.
    let predecessor =
        if ownership == Ownership::Ours { Predecessor::from_catalog(&catalog) } else { None };

    // Find out how far the backup really reaches, and check that this cluster's history continues it.
    close_lines(target, &mut catalog)?;
    let committed = cluster.committed();
    if let Ownership::Original { restored_ms } = ownership {
        check_original_is_gone(context, &catalog, restored_ms)?;
    } else if ownership == Ownership::Ours
        && (known_tokens.is_forked(previous_token) || is_ahead(&catalog, &committed))
    {
        // The fork is stored on a quorum, because `is_ahead` would miss it once this cluster has committed more.
        cluster.store_claims(BackupClaims::from_fork(previous_token))?;
        return Err(BackupError::Fork { place: target.url_of("") });
    }
    let now_ms = check_clock(context, &catalog)?;

    // Prepare and write the next revision. `moments_since_ms` is the time from which the backup has restore points.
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

/// After a takeover, the lines may hold another history. Marking them as stale gives each database a new line. The
/// results of earlier test restores (drills) prove nothing any more.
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
/// since, or still listens. Call [`close_lines`] first, which brings the time of the last write up to date.
fn check_original_is_gone(
    context: &UploadContext,
    catalog: &Catalog,
    restored_ms: i64,
) -> Result<(), BackupError> {
    let own = context.cluster.addresses();
    // The catalog has the addresses of the original's members. Those that the restored cluster has taken over prove
    // nothing.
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

/// Whether the backup has something that this cluster has not committed.
fn is_ahead(catalog: &Catalog, committed: &Committed) -> bool {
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
    catalog.summary.index > committed.index || catalog.live().any(is_line_ahead)
}

/// Records in the catalog how far the last leader's open lines really reach, and closes them. That leader may have
/// uploaded files after its last revision.
fn close_lines(target: &Target, catalog: &mut Catalog) -> Result<(), BackupError> {
    for (name, header) in read_last_headers(target, catalog)? {
        catalog.change_line(&name, |line| {
            line.is_open = false;
            line.is_damaged |= header.is_err();
        });
        if let Ok(Some(header)) = header {
            catalog.change_line(&name, |line| line.position = position_after(&header));
            catalog.summary.time_ms = catalog.summary.time_ms.max(header.timestamp_ms);
            catalog.summary.stored_ms = catalog.summary.stored_ms.max(Some(header.timestamp_ms));
        }
    }
    Ok(())
}

/// A database with the result of [`last_header`] for its line.
type LastHeader = (DatabaseName, Result<Option<Header>, BackupError>);

/// Calls [`last_header`] for each open line. Damage concerns only one line, so it is returned with that line's database.
/// Any other error fails the whole call.
fn read_last_headers(target: &Target, catalog: &Catalog) -> Result<Vec<LastHeader>, BackupError> {
    let open: Vec<_> = catalog.live().filter(|(_, line)| line.is_open).collect();
    let read_headers = |lines: &[(&DatabaseName, &LineInfo)]| -> Result<Vec<_>, BackupError> {
        let mut headers = Vec::new();
        for (name, line) in lines {
            match last_header(target, name, line) {
                Err(error) if !error.is_damage() => return Err(error),
                header => headers.push(((*name).clone(), header)),
            }
        }
        Ok(headers)
    };
    // Each line takes requests to the target, so the lines are shared among threads.
    let shares = open.chunks(open.len().div_ceil(THREADS_MAX).max(LINES_PER_THREAD_MIN));
    let headers_by_share: Result<Vec<_>, _> = std::thread::scope(|scope| {
        let threads: Vec<_> = shares.map(|lines| scope.spawn(|| read_headers(lines))).collect();
        let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        joined.map(|share| share.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    Ok(headers_by_share?.into_iter().flatten().collect())
}

/// The header of a line's last file, if the catalog does not know of that file.
fn last_header(
    target: &Target,
    name: &DatabaseName,
    line: &LineInfo,
) -> Result<Option<Header>, BackupError> {
    let directory = line.directory(name);
    let target = &target.with_level_names_of(&directory)?;
    // Level 0 has one file for each upload, so it reaches furthest.
    let level = 0;
    let last = files_of(target, &directory, level, line.position.txid)?.pop();
    last.map(|file| header_of(target, &file.path(target, &directory))).transpose()
}
