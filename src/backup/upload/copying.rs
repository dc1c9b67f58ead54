//! The background jobs that write and remove the data of *kept states*, the daily, weekly, monthly and named restore
//! points.
//!
//! The continuous backup, which has each database's recent transactions, expires after `backup.keep`. So a kept state
//! needs its own *copy* of each database. The copies of one database form a *chain*, which the *catalog*, the index of
//! the backup, lists:
//!
//! ```text
//! state:  Monday      Tuesday, Wednesday          Thursday
//! copy:   all pages   pages changed since Monday  pages changed since Tuesday
//! ```
//!
//! Here the database did not change on Wednesday, so one copy serves two states. A [`KeptCopy`] is one link of the
//! chain, and its [`CopyContent`] names its files: the pages, in the LTX format, and the checksums of all the
//! database's pages.
//!
//! 1. A new state is `Pending`, which means that only the continuous backup has it. [`Copying::run`] appends a copy to
//!    the chain of each database that has changed. [`write_copy`] makes that copy: it restores the database, and
//!    uploads the pages whose checksums differ from those of the last copy.
//! 2. The same job takes the copies of expired states out of the chains ([`drop_copy`], [`merge`]).
//! 3. A later job, [`sweep`], removes their files.
//!
//! The jobs read only the backup, so they hold back no writer, and each state has been restored once before it is kept.
//! Damage in the backup does not stop [`Copying`]. It notes the damage, and goes on with the next database or state.
//!
//! # Rules
//!
//! - **An expiring copy is merged.** When Monday's copy leaves the chain, Tuesday's copy first gets the pages that only
//!   Monday's has. Without this, the expiry of a daily state would break all later ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;
use std::os::unix::fs::FileExt;

use super::blocks::remove_unneeded;
use super::job::UploadContext;
use super::local_file::LocalFile;
use crate::drill::DrillFindings;
use crate::error::{BackupError, io_at};
use crate::layout::{
    BlockManifest, Catalog, CopyContent, KeptCopy, MomentSearch, Stage, block_name,
    differing_pages, find_unneeded, kept_directory, mark_damaged, put_sums, read_sums,
    stored_blocks, unique_name,
};
use crate::restore::{PageReader, Plan, ScratchCopy};
use litefs_py_base::date::utc;
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};
use litefs_py_logic::cluster::BackupClaim;
use litefs_py_logic::ltx::{Header, WalSpan, lock_page, page_checksum};

/// The job that makes the chains match the kept states. Its fields are what it has done so far, which the leader enters
/// into the catalog afterwards.
#[derive(Default)]
pub struct Copying {
    /// The chains that have changed.
    pub chains: BTreeMap<DatabaseName, Vec<KeptCopy>>,
    /// The outcome for each pending state, `Copied` or `Lost`, by the state's time.
    pub stages: BTreeMap<i64, Stage>,
    /// The damage that the job has found in the backup, in the same form in which a test restore (a *drill*) reports
    /// it.
    pub findings: DrillFindings,
}

impl Copying {
    /// Copies the pending states, and then drops the copies that no state needs.
    pub fn run(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        let catalog = Catalog::read(&context.target)?;
        let states = &catalog.summary.kept;
        for state in states.iter().filter(|state| state.stage == Stage::Pending) {
            let stage = self.copy_state(context, &catalog, state.time_ms)?;
            self.stages.insert(state.time_ms, stage);
        }
        for name in catalog.databases().keys() {
            // A copy whose merge meets damage stays in the chain, and its successor is marked as damaged. `find_unneeded`
            // never returns a copy that would have to be merged into a damaged one, so the loop ends.
            while let Some(index) = find_unneeded(self.chain(&catalog, name), states) {
                let chain = self.chain_mut(&catalog, name);
                if let Err(error) = drop_copy(context, chain, index) {
                    self.note_damage(error)?;
                }
            }
        }
        Ok(())
    }

    /// A database's chain, with this job's changes.
    fn chain<'a>(&'a self, catalog: &'a Catalog, name: &DatabaseName) -> &'a [KeptCopy] {
        self.chains.get(name).map_or(catalog.copies(name), Vec::as_slice)
    }

    fn chain_mut(&mut self, catalog: &Catalog, name: &DatabaseName) -> &mut Vec<KeptCopy> {
        self.chains.entry(name.clone()).or_insert_with(|| catalog.copies(name).to_vec())
    }

    /// Records an error that is damage in the backup, so that the job goes on. Returns any other error.
    fn note_damage(&mut self, error: BackupError) -> Result<(), BackupError> {
        if !error.is_damage() {
            return Err(error);
        }
        self.findings.failure.get_or_insert(format!("a state cannot be kept: {error}"));
        Ok(())
    }

    /// Extends the chain of each database that differs in the state of this time, and returns the state's new stage.
    fn copy_state(
        &mut self,
        context: &UploadContext,
        catalog: &Catalog,
        time_ms: i64,
    ) -> Result<Stage, BackupError> {
        let target = &context.target;
        // Find the state's *moment*, the backup's record of each database's position (transaction id and checksum) at
        // that time.
        let needs_every_database = &|_: &DatabaseName| true;
        let search =
            MomentSearch::ignoring_horizon(target, catalog, time_ms, needs_every_database)?;
        let Some(moment) = search.moment.filter(|moment| moment.time_ms == time_ms) else {
            let why = format!("the restore point of {} cannot be read", utc(time_ms));
            return self.note_damage(target.damaged("", why)).map(|()| Stage::Lost);
        };
        for name in
            catalog.databases().keys().chain(moment.positions.keys()).collect::<BTreeSet<_>>()
        {
            let last = self.chain(catalog, name).last().cloned();
            // `None` means that the database does not exist in this state.
            let position = moment.positions.get(name).copied();
            if is_up_to_date(last.as_ref(), position, time_ms) {
                continue;
            }
            let new_copy = match position {
                Some(position) => {
                    let written = write_copy(context, catalog, name, position, last.as_ref());
                    let content = self.content_unless_damaged(name, written)?;
                    Some(KeptCopy { from_ms: time_ms, superseded_at_ms: None, position, content })
                }
                None => None,
            };
            // The copy before serves no state from this time on.
            let chain = self.chain_mut(catalog, name);
            if let Some(last) = chain.last_mut() {
                last.superseded_at_ms.get_or_insert(time_ms);
            }
            chain.extend(new_copy);
        }
        Ok(Stage::Copied)
    }

    /// Returns `None` if the backup was too damaged for a copy. The chain then gets an entry without content, which
    /// records the loss.
    fn content_unless_damaged(
        &mut self,
        name: &DatabaseName,
        written: Result<CopyContent, BackupError>,
    ) -> Result<Option<CopyContent>, BackupError> {
        match written {
            Ok(content) => Ok(Some(content)),
            Err(error) => {
                self.note_damage(error)?;
                self.findings.damaged.push(name.clone());
                Ok(None)
            }
        }
    }
}

/// Whether a chain whose last copy is `last` needs no change for the state of `time_ms`, in which the database has this
/// `position`.
fn is_up_to_date(last: Option<&KeptCopy>, position: Option<Position>, time_ms: i64) -> bool {
    // The last copy has an end time if the database has been deleted since.
    let Some(current) = last.filter(|last| last.superseded_at_ms.is_none()) else {
        return position.is_none();
    };
    // An unchanged database needs a new copy only if its last copy is damaged. That is tried once for each state, so
    // not if an earlier run of the job has made the damaged copy for this same state.
    let is_for_this_state = current.from_ms == time_ms;
    Some(current.position) == position && (current.intact_content().is_some() || is_for_this_state)
}

/// Restores a state of a database from the continuous backup, and uploads the pages that differ from the `last` copy.
fn write_copy(
    context: &UploadContext,
    catalog: &Catalog,
    name: &DatabaseName,
    position: Position,
    last: Option<&KeptCopy>,
) -> Result<CopyContent, BackupError> {
    // Restore the database into a temporary file, and compute the checksum of each page.
    let target = &context.target;
    let plan = Plan::for_moment(target, catalog, name, position)?;
    let Plan { page_size, pages, .. } = plan;
    let restored = ScratchCopy::download(target, &plan, &context.scratch)?;
    let reading = io_at("reading", restored.path());
    let file = File::open(restored.path()).map_err(&reading)?;
    let sums = sums_of(&file, &plan).map_err(&reading)?;

    // Get the checksums of the last copy's pages. Without them, this becomes a full copy. A state at transaction 1
    // always does, because an LTX file that begins there must have all pages (LTX spec: `IsSnapshot`).
    let mut last_sums = None;
    if let Some(last) = last
        && let Some(content) = last.intact_content()
        && content.page_size == page_size
        && position.txid > Txid(1)
    {
        last_sums = read_sums(target, &content.sums_path(), content.pages, last.position.checksum)?;
    }
    let time_ms = context.cluster.now_ms();
    // All files of the copy get this name, with different extensions. It is stored twice, because a later merge writes
    // the pages under a new name, and keeps the file with the checksums.
    let stem = unique_name(time_ms);
    let content = CopyContent {
        pages_stem: stem.clone(),
        sums_stem: stem,
        is_full_copy: last_sums.is_none(),
        page_size,
        pages,
        uses_blocks: name.is_tree(),
        lacks_blocks: false,
        is_damaged: false,
    };
    if let Some(path) = content.blocks_path() {
        write_block_manifest(context, &restored, &path, time_ms)?;
    }

    // Upload the pages that differ, and then the checksums, with which the next copy will compare.
    let changed = differing_pages(&last_sums.unwrap_or_default(), &sums);
    let mut numbers = changed.iter().filter(|pgno| *pgno != lock_page(page_size));
    let mut next_page = |page: &mut Vec<u8>| {
        let Some(pgno) = numbers.next() else { return Ok(None) };
        page.resize(page_size as usize, 0);
        file.read_exact_at(page, u64::from(pgno - 1) * u64::from(page_size)).map_err(&reading)?;
        Ok(Some(pgno))
    };
    let header = header_for(&content, position, time_ms);
    let count = changed.iter().count() as u64;
    LocalFile::encode(context, content.pages_path(), header, count, &mut next_page)?
        .send(target)?;
    put_sums(target, &content.sums_path(), &sums, time_ms)?;
    Ok(content)
}

/// The *tree*, the database that stores the ordinary files, refers to *blocks*, the pieces of large files. This uploads
/// the list of those for a copy of the tree, which keeps them from being removed.
fn write_block_manifest(
    context: &UploadContext,
    tree: &ScratchCopy,
    path: &str,
    time_ms: i64,
) -> Result<(), BackupError> {
    let target = &context.target;
    let stored = stored_blocks(target)?;
    let used = context.cluster.blocks_of(tree.path()).map_err(io_at("reading", tree.path()))?;
    // A block that no node could provide never reached the target. The cluster reports that loss itself.
    let used = used.iter().filter(|(_, block)| stored.contains(&block_name(target, block)));
    let ids: BTreeSet<_> = used.map(|(_, block)| block.id).collect();
    BlockManifest::exactly(ids.into_iter().collect()).put(target, path, time_ms)
}

/// The checksum of each page of a restored database.
fn sums_of(file: &File, plan: &Plan) -> std::io::Result<Vec<u64>> {
    let mut reader = BufReader::with_capacity(1 << 20, file);
    let mut page = vec![0; plan.page_size as usize];
    let sum = |pgno| {
        std::io::Read::read_exact(&mut reader, &mut page)?;
        Ok(if pgno == lock_page(plan.page_size) { 0 } else { page_checksum(pgno, &page).0 })
    };
    (1..=plan.pages).map(sum).collect()
}

/// The LTX header of a copy. Only a full copy may begin at transaction 1, so all others claim to begin at 2.
fn header_for(content: &CopyContent, position: Position, time_ms: i64) -> Header {
    Header {
        page_size: content.page_size,
        commit: content.pages,
        min_txid: Txid(if content.is_full_copy { 1 } else { 2 }),
        max_txid: position.txid,
        timestamp_ms: time_ms,
        // Litestream restores only files without checksums of the database. So those fields stay 0, and the checksum
        // goes into the node id, which Litestream ignores.
        pre_apply: Checksum(0),
        node_id: position.checksum.0,
        wal: WalSpan::default(),
    }
}

/// Takes the copy at `index` out of its chain, after merging it into the next copy if that has only differences. If
/// either copy turns out to be damaged, both stay, and the next one is marked as damaged.
fn drop_copy(
    context: &UploadContext,
    chain: &mut Vec<KeptCopy>,
    index: usize,
) -> Result<(), BackupError> {
    if let Some([KeptCopy { content: Some(older), .. }, KeptCopy { position, content: next, .. }]) =
        chain.get_mut(index..index + 2)
        && let Some(newer) = next.as_mut().filter(|newer| !newer.is_full_copy)
    {
        cov_mark::hit!(expiring_copy_is_merged);
        match merge(context, older, newer, *position) {
            Ok(content) => *newer = content,
            Err(error) => {
                if error.is_damage() {
                    let file = newer.pages_stem.clone();
                    mark_damaged(chain, &file);
                }
                return Err(error);
            }
        }
    }
    chain.remove(index);
    Ok(())
}

/// Uploads a file with the pages of both copies, where `newer` wins, and returns the replacement for `newer`.
fn merge(
    context: &UploadContext,
    older: &CopyContent,
    newer: &CopyContent,
    position: Position,
) -> Result<CopyContent, BackupError> {
    let target = &context.target;
    let time_ms = context.cluster.now_ms();
    let content = CopyContent {
        pages_stem: unique_name(time_ms),
        is_full_copy: older.is_full_copy,
        ..newer.clone()
    };
    let mut old = PageReader::open(target, &older.pages_path())?;
    let mut new = PageReader::open(target, &newer.pages_path())?;
    let (mut old_page, mut new_page) = (Vec::new(), Vec::new());
    let (mut old_pgno, mut new_pgno) = (old.next(&mut old_page)?, new.next(&mut new_page)?);
    // This merges two streams that are sorted by page number. A number of `None` means that its stream has ended. Both
    // files are read to their ends, where their checksums are, before the result is sent.
    let mut next_page = |page: &mut Vec<u8>| loop {
        if old_pgno.is_some_and(|pgno| pgno > content.pages || Some(pgno) == new_pgno) {
            // The old page was truncated or replaced. Skip it.
            old_pgno = old.next(&mut old_page)?;
        } else if old_pgno.is_some_and(|old| new_pgno.is_none_or(|new| old < new)) {
            // The old page comes first. Return it, and read the next old one.
            std::mem::swap(page, &mut old_page);
            return Ok(std::mem::replace(&mut old_pgno, old.next(&mut old_page)?));
        } else {
            // The new page comes first, or both streams have ended.
            std::mem::swap(page, &mut new_page);
            return Ok(std::mem::replace(&mut new_pgno, new.next(&mut new_page)?));
        }
    };
    let header = header_for(&content, position, time_ms);
    let merged = LocalFile::encode(
        context,
        content.pages_path(),
        header,
        content.pages.into(),
        &mut next_page,
    );
    if merged.is_err() {
        // A damaged page number can fail the encoder before an input's checksum is reached. So both inputs are read to
        // their ends, and an error there is returned in place of the encoder's.
        let (old_check, new_check) = (old.finish(), new.finish());
        old_check?;
        new_check?;
    }
    merged?.send(target)?;
    Ok(content)
}

/// Removes the files and blocks of the copies that the catalog has dropped. It does nothing unless the catalog still
/// has `claim`, the token of this leader. The catalog is read after the files are listed, so that no file of a later
/// leader is among them.
pub fn sweep(context: &UploadContext, claim: BackupClaim) -> Result<(), BackupError> {
    let target = &context.target;
    let directory = kept_directory();
    let names = target.storage.list(&directory, "")?;
    let mut paths: BTreeSet<_> = names.iter().map(|name| format!("{directory}/{name}")).collect();
    let catalog = Catalog::read(target)?;
    if catalog.summary.claim != claim {
        return Ok(());
    }
    let copies = catalog.databases().values().flat_map(|history| &history.copies);
    for path in copies.filter_map(|copy| copy.content.as_ref()).flat_map(CopyContent::paths) {
        paths.remove(&path);
    }
    if paths.is_empty() {
        return Ok(());
    }
    target.storage.remove(&Vec::from_iter(paths))?;
    remove_unneeded(context, claim)
}
