//! A leader claims the catalog of a target, or finds that it must leave it alone, so that it does not let another cluster's
//! backup expire (Rule 26).
//!
//! It reads the catalog, then asks a quorum whether it still leads, then writes the next revision. In this order, a
//! leader that is paused at any point never takes the catalog from a later leader (Rule 25).
//!
//! A clone of the cluster knows the same claims. It is refused if the backup has anything that the clone lacks. If not,
//! the original finds itself displaced while it still leads, and takes the catalog back for good.

use super::file::Route;
use crate::clock::SKEW_MAX_MS;
use crate::cluster::Committed;
use crate::error::BackupError;
use crate::layout::{Catalog, DrillCursor, LineRecord, files_of, header_of, position_after};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;
use litefs_py_config::BackupTarget;
use litefs_py_logic::cluster::{Claim, Claims};
use litefs_py_logic::ltx::Header;

/// The fewest lines that one thread checks, and the most threads that run.
const LINES_PER_THREAD_MIN: usize = 16;
const THREADS_MAX: usize = 16;

/// What a leader remembers between its attempts to claim a catalog.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClaimContext {
    /// An operator allows it to take the catalog from another cluster.
    pub takes_over: bool,
    /// This leader had the catalog of this lineage earlier in its term.
    pub lineage: Option<u64>,
    /// The claim of a failed attempt, which is reused. With a new claim for each attempt, the nodes would soon forget
    /// the one in the catalog.
    pub unused: Option<Claim>,
}

/// A catalog that this leader has claimed.
pub struct Claimed {
    pub catalog: Catalog,
    /// The claim of the last leader, if that belongs to this cluster's history and may hand lines over.
    pub predecessor: Option<Claim>,
}

/// Changes nothing in the target unless the claim is allowed.
pub fn claim(route: &Route, context: &mut ClaimContext) -> Result<Claimed, BackupError> {
    let Route { cluster, target, .. } = route;
    let (mut catalog, is_new) = match Catalog::read(target) {
        Err(BackupError::NoCatalog { .. }) => (Catalog::default(), true),
        catalog => (catalog?, false),
    };
    let claims = cluster.confirm()?;
    let found = catalog.summary.clone();
    let is_own = claims.knows(found.claim);
    let takes_back = !is_own && context.lineage == Some(found.lineage);
    let by_force = is_new || takes_back || context.takes_over || claims.is_abandoned(found.claim);
    if !by_force && !is_own {
        return Err(BackupError::OtherCluster { place: target.place(""), name: found.cluster });
    }
    let may_continue = !by_force
        && claims.restored_ms(found.claim).is_none()
        && catalog.live().any(|(_, line)| line.is_open);
    close_lines(target, &mut catalog)?;
    let committed = cluster.committed();
    match claims.restored_ms(found.claim) {
        _ if by_force => {}
        Some(restored_ms) => check_original_is_gone(route, &catalog, restored_ms)?,
        None if claims.is_forked(found.claim) || is_ahead(&catalog, &committed) => {
            cluster.store_claims(Claims::of_fork(found.claim))?;
            return Err(BackupError::Fork { place: target.place("") });
        }
        None => {}
    }
    let now_ms = check_clock(route, &catalog)?;
    catalog.summary.moments_since_ms.get_or_insert(now_ms.max(catalog.summary.time_ms));
    catalog.summary.addresses = cluster.addresses();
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
    catalog.summary.claim = context.unused.map_or_else(|| cluster.new_claim(), Ok)?;
    context.unused = Some(catalog.summary.claim);
    catalog.summary.index = committed.index;
    catalog.write(target)?;
    *context = ClaimContext { lineage: Some(catalog.summary.lineage), ..ClaimContext::default() };
    if takes_back {
        tracing::error!(
            url = target.place(""),
            "a clone of this cluster had claimed the backup, and is refused from now on; give it a target of its own"
        );
    }
    Ok(Claimed { catalog, predecessor: may_continue.then_some(found.claim) })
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

/// The time of the quorum, unless it is earlier than what the backup has. A restore by time would then find the wrong
/// state (Rule 27).
pub fn check_clock(route: &Route, catalog: &Catalog) -> Result<i64, BackupError> {
    route.cluster.compare_clocks()?;
    let now_ms = route.cluster.now_ms();
    let written_ms = catalog.summary.time_ms;
    // The last leader may have been ahead of the quorum by as much as this one is behind.
    if now_ms + 2 * SKEW_MAX_MS < written_ms {
        let place = route.target.place("");
        return Err(BackupError::ClockBehind { place, written: utc(written_ms), now: utc(now_ms) });
    }
    Ok(now_ms)
}

/// A cluster that was restored from a backup continues that backup automatically only if the original shows no sign of
/// life.
fn check_original_is_gone(
    route: &Route,
    catalog: &Catalog,
    restored_ms: i64,
) -> Result<(), BackupError> {
    let own = route.cluster.addresses();
    let mut theirs = catalog.summary.addresses.iter().filter(|address| !own.contains(address));
    let why = if catalog.summary.stored_ms > Some(restored_ms) {
        "which has written to it since".to_owned()
    } else if let Some(address) = theirs.find(|address| route.cluster.is_listening(address)) {
        format!("which still runs at {address}")
    } else {
        return Ok(());
    };
    Err(BackupError::OriginalLives { place: route.target.place(""), why })
}

/// Whether the backup has something that this cluster has not committed.
fn is_ahead(catalog: &Catalog, committed: &Committed) -> bool {
    let is_line_ahead = |(name, line): (_, &LineRecord)| {
        committed.databases.get(name).is_some_and(|own| {
            let is_same_incarnation = !line.is_stale && own.incarnation == line.incarnation;
            is_same_incarnation
                && own.position.txid <= line.position.txid
                && own.position != line.position
        })
    };
    catalog.summary.index > committed.index || catalog.live().any(is_line_ahead)
}

/// Records how far the lines of the last leader reach.
fn close_lines(target: &Target, catalog: &mut Catalog) -> Result<(), BackupError> {
    let open: Vec<_> = catalog.live().filter(|(_, line)| line.is_open).collect();
    let look = |lines: &[(&DatabaseName, &LineRecord)]| -> Result<Vec<_>, BackupError> {
        let one =
            |(name, line): &(&DatabaseName, &LineRecord)| match last_header(target, name, line) {
                Err(error) if !error.is_damage() => Err(error),
                header => Ok(((*name).clone(), header)),
            };
        lines.iter().map(one).collect()
    };
    let shares = open.chunks(open.len().div_ceil(THREADS_MAX).max(LINES_PER_THREAD_MIN));
    let found: Result<Vec<_>, _> = std::thread::scope(|scope| {
        let threads: Vec<_> = shares.map(|lines| scope.spawn(|| look(lines))).collect();
        let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
        joined.map(|found| found.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    });
    for (name, header) in found?.into_iter().flatten() {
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
    line: &LineRecord,
) -> Result<Option<Header>, BackupError> {
    let directory = line.directory(name);
    let target = &target.for_line(&directory)?;
    let last = files_of(target, &directory, 0, line.position.txid)?.pop();
    last.map(|file| header_of(target, &file.path(target, &directory))).transpose()
}
