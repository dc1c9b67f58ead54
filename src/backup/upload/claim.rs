//! Makes a Raft leader the only writer of a backup *target* (a bucket or a directory), or finds that it must leave that
//! alone.
//!
//! The target's *catalog* is its index, a series of numbered revisions. It lists the *lines* of each database, each a
//! full copy with the later changes. To *claim* the catalog, a leader stores a new random token, a [`BackupClaim`], on
//! a quorum, and writes it into the next revision. The next leader reads that token, and [`claim`] decides by it:
//!
//! | The catalog's claim is | The leader |
//! |---|---|
//! | known to this cluster | continues the backup, unless that has transactions that the cluster lacks (a *fork*) |
//! | that of the cluster from which this one was restored | continues the backup if the original is gone |
//! | unknown | refuses, unless it takes the catalog *by force*, after which each database gets a new line |
//!
//! A clone of the cluster knows the same claims. So it can claim the catalog if it has all that the backup has. The
//! original's leader then finds an unknown claim in the middle of its term, and takes the catalog back by force. The
//! clone does not know that new claim, and is refused from then on.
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
use litefs_py_config::BackupTarget;
use litefs_py_logic::cluster::{BackupClaim, BackupClaims};
use litefs_py_logic::ltx::Header;

/// The fewest lines that one thread checks, and the most threads that run.
const LINES_PER_THREAD_MIN: usize = 16;
const THREADS_MAX: usize = 16;

/// What a leader remembers between its attempts to claim a catalog.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClaimState {
    /// Whether an operator allows it to take the catalog from another cluster.
    pub takes_over: bool,
    /// The lineage of the catalog that this leader had earlier in its term. The lineage is a random number that changes
    /// only when a catalog is taken by force, so a foreign claim with the same lineage is that of a clone.
    pub lineage: Option<u64>,
    /// The claim of a failed attempt, which the next attempt reuses. The nodes remember only a limited number of
    /// claims. With a new one for each attempt, they would soon forget the one that is in the catalog.
    pub unused: Option<BackupClaim>,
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
    /// The databases whose lines it was extending, and for which it owed no bridge.
    pub open_lines: BTreeSet<DatabaseName>,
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
    // A quorum confirms that this node still leads, and says which claims this cluster knows.
    let claims = cluster.confirm()?;

    // Decide whose catalog this is.
    let previous = catalog.summary.clone();
    let is_known = claims.knows(previous.claim);
    let takes_back_from_clone = !is_known && claim_state.lineage == Some(previous.lineage);
    // A claim is abandoned if it is from before `litefs-py recover`, whose operator has given up later transactions.
    let by_force = is_new
        || takes_back_from_clone
        || claim_state.takes_over
        || claims.is_abandoned(previous.claim);
    if !by_force && !is_known {
        return Err(BackupError::OtherCluster { place: target.url_of(""), name: previous.cluster });
    }
    // This is set if the present cluster was made by restoring this backup.
    let restored_ms = claims.restored_ms(previous.claim);
    // A line is open if the last leader was still adding to it. This leader may be able to continue it.
    let mut predecessor = None;
    if !by_force && restored_ms.is_none() && catalog.live().any(|(_, line)| line.is_open) {
        let open = catalog.live().filter(|(_, line)| line.is_open && !line.needs_bridge);
        let open_lines = open.map(|(name, _)| name.clone()).collect();
        predecessor = Some(Predecessor { claim: previous.claim, open_lines });
    }

    // Find out how far the backup really reaches, and check that this cluster's history continues it.
    close_lines(target, &mut catalog)?;
    let committed = cluster.committed();
    if !by_force {
        if let Some(restored_ms) = restored_ms {
            check_original_is_gone(context, &catalog, restored_ms)?;
        } else if claims.is_forked(previous.claim) || is_ahead(&catalog, &committed) {
            // The fork is stored on a quorum, because `is_ahead` would miss it once this cluster has committed more.
            cluster.store_claims(BackupClaims::from_fork(previous.claim))?;
            return Err(BackupError::Fork { place: target.url_of("") });
        }
    }
    let now_ms = check_clock(context, &catalog)?;

    // Prepare and write the next revision. `moments_since_ms` is the time from which the backup has restore points.
    catalog.summary.moments_since_ms.get_or_insert(now_ms.max(catalog.summary.time_ms));
    catalog.summary.addresses = cluster.addresses();
    // After a claim by force, the lines may hold another history. Marking them as stale gives each database a new line.
    // The results of earlier test restores (drills) prove nothing any more.
    if by_force {
        catalog.summary.lineage = rand::random();
        catalog.summary.drill = None;
        catalog.summary.proven_ms = None;
        catalog.summary.drill_cursor = DrillCursor::default();
        let live: Vec<_> = catalog.live().map(|(name, _)| name.clone()).collect();
        for name in &live {
            catalog.change_line(name, |line| line.is_stale = true);
        }
    }
    catalog.summary.cluster = cluster.name();
    catalog.summary.claim = match claim_state.unused {
        Some(unused) => unused,
        None => cluster.new_claim()?,
    };
    claim_state.unused = Some(catalog.summary.claim);
    catalog.summary.index = committed.index;
    catalog.write(target)?;
    *claim_state = ClaimState { lineage: Some(catalog.summary.lineage), ..ClaimState::default() };
    if takes_back_from_clone {
        tracing::error!(
            url = target.url_of(""),
            "a clone of this cluster had claimed the backup, and is refused from now on; give it a target of its own"
        );
    }
    Ok(Claimed { catalog, predecessor })
}

/// Fails unless a leader could use this target: it is read, and a small file is created, read and removed. Whose backup
/// it has is left to the claim, because an operator may take that over.
pub fn check_target(settings: &BackupTarget) -> Result<(), BackupError> {
    let target = Target::open(settings)?;
    match Catalog::read(&target) {
        Ok(_) | Err(BackupError::NoCatalog { .. }) => {}
        Err(error) => return Err(error),
    }
    let name = format!(".probe-{:016x}", rand::random::<u64>());
    target.storage.create(&name, &target.seal(&name, name.as_bytes())?)?;
    let read = target.read_all(&name, name.len() as u64);
    target.storage.remove(std::slice::from_ref(&name))?;
    if read? == name.as_bytes() {
        Ok(())
    } else {
        Err(target.damaged(&name, "it is not what was written"))
    }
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
/// since, or still listens. Only otherwise does the restored one continue the backup automatically.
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
    Err(BackupError::OriginalLives { place: context.target.url_of(""), why })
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
    let open: Vec<_> = catalog.live().filter(|(_, line)| line.is_open).collect();
    // Returns each database with the result of `last_header`. Damage concerns only that one line, so it stays in the
    // inner result. Any other error fails the whole claim.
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
    for (name, header) in headers_by_share?.into_iter().flatten() {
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

/// The header of a line's last file, if the catalog does not know of that file.
fn last_header(
    target: &Target,
    name: &DatabaseName,
    line: &LineInfo,
) -> Result<Option<Header>, BackupError> {
    let directory = line.directory(name);
    let target = &target.for_line(&directory)?;
    // Level 0 has one file for each upload, so it reaches furthest.
    let level = 0;
    let last = files_of(target, &directory, level, line.position.txid)?.pop();
    last.map(|file| header_of(target, &file.path(target, &directory))).transpose()
}
