//! The background jobs that write and remove the copies of *kept states*, the daily, weekly, monthly and named restore
//! points.
//!
//! A kept state has to outlive the *lines*, the continuous series of each database's backup files. So each database has
//! a *chain* of copies: a full one, and then the pages that differ in each later state. The *catalog*, the index of the
//! backup, lists them. The jobs read only the backup, so they hold back no writer, and each state has been restored
//! once before it is kept.
//!
//! # Rules
//!
//! - **An expiring copy is merged.** Before a copy leaves its chain, the next one gets the pages that it has from it.
//!   Without this, the expiry of a daily state would break all later ones.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;
use std::os::unix::fs::FileExt;

use super::blocks::remove_unneeded;
use super::job::{LocalFile, UploadContext};
use crate::drill::DrillFindings;
use crate::error::{BackupError, io_at};
use crate::layout::{
    BlockManifest, Catalog, CopyContent, KeptCopy, MomentSearch, Stage, block_name,
    differing_pages, find_unneeded, kept_directory, mark_damaged, new_line_name, put_sums,
    read_sums, stored_blocks,
};
use crate::restore::{PageReader, Plan, ScratchCopy};
use litefs_py_base::date::utc;
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};
use litefs_py_logic::cluster::BackupClaim;
use litefs_py_logic::ltx::{Header, WalSpan, lock_page, page_checksum};

/// The job that brings the chains in line with the kept states. Its fields are what it has done so far, which the
/// leader enters into the catalog afterwards.
#[derive(Default)]
pub struct Copying {
    /// The chains that have changed.
    pub chains: BTreeMap<DatabaseName, Vec<KeptCopy>>,
    /// The new stages of states, by their times.
    pub stages: BTreeMap<i64, Stage>,
    /// The damage that it has met.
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
            while let Some(at) = find_unneeded(self.chain(&catalog, name), states) {
                let chain = self.chain_mut(&catalog, name);
                if let Err(error) = drop_copy(context, chain, at) {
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
        let search = MomentSearch::until(target, catalog, time_ms, &|_| true)?;
        let Some(moment) = search.moment.filter(|moment| moment.time_ms == time_ms) else {
            let why = format!("the restore point of {} cannot be read", utc(time_ms));
            return self.note_damage(target.damaged("", why)).map(|()| Stage::Lost);
        };
        for name in
            catalog.databases().keys().chain(moment.positions.keys()).collect::<BTreeSet<_>>()
        {
            let last = self.chain(catalog, name).last().cloned();
            let open = last.as_ref().filter(|last| last.until_ms.is_none());
            let position = moment.positions.get(name).copied();
            // The chain needs nothing if its last copy is still current and intact, or if this very state has tried it
            // already.
            let is_there = match open {
                Some(open) => {
                    Some(open.position) == position
                        && (open.intact_content().is_some() || open.from_ms == time_ms)
                }
                None => position.is_none(),
            };
            if is_there {
                continue;
            }
            let mut copy = None;
            if let Some(position) = position {
                let content = match write_copy(context, catalog, name, position, last.as_ref()) {
                    Ok(content) => Some(content),
                    Err(error) => {
                        self.note_damage(error)?;
                        self.findings.damaged.push(name.clone());
                        None
                    }
                };
                copy = Some(KeptCopy { from_ms: time_ms, until_ms: None, position, content });
            }
            let chain = self.chain_mut(catalog, name);
            if let Some(last) = chain.last_mut() {
                last.until_ms.get_or_insert(time_ms);
            }
            chain.extend(copy);
        }
        Ok(Stage::Copied)
    }
}

/// Restores a state of a database from its lines, and stores the pages that differ from the last copy.
fn write_copy(
    context: &UploadContext,
    catalog: &Catalog,
    name: &DatabaseName,
    position: Position,
    last: Option<&KeptCopy>,
) -> Result<CopyContent, BackupError> {
    let target = &context.target;
    let plan = Plan::for_moment(target, catalog, name, position)?;
    let Plan { page_size, pages, .. } = plan;
    let restored = ScratchCopy::download(target, &plan, &context.scratch)?;
    let reading = io_at("reading", restored.path());
    let file = File::open(restored.path()).map_err(&reading)?;
    let sums = sums_of(&file, &plan).map_err(&reading)?;
    // The checksums of the last copy's pages. Without them, this becomes a full copy.
    let mut before = None;
    // A file that begins with the first transaction has all pages (LTX spec: `IsSnapshot`).
    if let Some(last) = last
        && let Some(content) = last.intact_content()
        && content.page_size == page_size
        && position.txid > Txid(1)
    {
        before = read_sums(target, &content.sums_path(), content.pages, last.position.checksum)?;
    }
    let time_ms = context.cluster.now_ms();
    let id = new_line_name(time_ms);
    let is_whole = before.is_none();
    let content = CopyContent {
        file: id.clone(),
        id,
        is_whole,
        page_size,
        pages,
        has_blocks: name.is_tree(),
        lacks_blocks: false,
        is_damaged: false,
    };
    // The tree, the database of ordinary files, also gets a list of the blocks of its large files, so that those stay.
    if let Some(path) = content.blocks_path() {
        let stored = stored_blocks(target)?;
        let used = context.cluster.blocks_of(restored.path()).map_err(&reading)?;
        // A block that the cluster had lost is reported by the cluster, and never reached the target.
        let used = used.iter().filter(|(_, block)| stored.contains(&block_name(target, block)));
        let ids: BTreeSet<_> = used.map(|(_, block)| block.id).collect();
        BlockManifest { last_number: i64::MAX, ids: ids.into_iter().collect() }
            .put(target, &path, time_ms)?;
    }
    let changed = differing_pages(&before.unwrap_or_default(), &sums);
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

/// The LTX header of a copy. Only a full one may begin at transaction 1. The node id holds the database's checksum.
fn header_for(content: &CopyContent, position: Position, time_ms: i64) -> Header {
    Header {
        page_size: content.page_size,
        commit: content.pages,
        min_txid: Txid(if content.is_whole { 1 } else { 2 }),
        max_txid: position.txid,
        timestamp_ms: time_ms,
        pre_apply: Checksum(0),
        node_id: position.checksum.0,
        wal: WalSpan::default(),
    }
}

/// Takes a copy out of its chain, after merging it into the next one if that builds on it. If either is damaged, both
/// stay, and the next one is marked.
fn drop_copy(
    context: &UploadContext,
    chain: &mut Vec<KeptCopy>,
    at: usize,
) -> Result<(), BackupError> {
    if let Some([KeptCopy { content: Some(older), .. }, KeptCopy { position, content: next, .. }]) =
        chain.get_mut(at..at + 2)
        && let Some(newer) = next.as_mut().filter(|newer| !newer.is_whole)
    {
        cov_mark::hit!(expiring_copy_is_merged);
        match merge(context, older, newer, *position) {
            Ok(content) => *newer = content,
            Err(error) => {
                if error.is_damage() {
                    let file = newer.file.clone();
                    mark_damaged(chain, &file);
                }
                return Err(error);
            }
        }
    }
    chain.remove(at);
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
    let content =
        CopyContent { file: new_line_name(time_ms), is_whole: older.is_whole, ..newer.clone() };
    let mut old = PageReader::open(target, &older.pages_path())?;
    let mut new = PageReader::open(target, &newer.pages_path())?;
    let (mut old_page, mut new_page) = (Vec::new(), Vec::new());
    let (mut old_pgno, mut new_pgno) = (old.next(&mut old_page)?, new.next(&mut new_page)?);
    // This merges two sorted streams, and skips the old pages that were replaced or truncated. Both files are read to
    // their ends, where their checksums are, before the result is sent.
    let mut next_page = |page: &mut Vec<u8>| loop {
        if old_pgno.is_some_and(|pgno| pgno > content.pages || Some(pgno) == new_pgno) {
            old_pgno = old.next(&mut old_page)?;
        } else if old_pgno.is_some_and(|old| new_pgno.is_none_or(|new| old < new)) {
            std::mem::swap(page, &mut old_page);
            return Ok(std::mem::replace(&mut old_pgno, old.next(&mut old_page)?));
        } else {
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
    // A damaged page number can fail the encoder before the file's checksum is reached, so the inputs are checked first.
    merged.or_else(|error| old.finish().and(new.finish()).and(Err(error)))?.send(target)?;
    Ok(content)
}

/// Removes the files and blocks of the copies that the catalog has dropped, provided that it still has this leader's
/// `claim`. The catalog is read after the files are listed, so that no file of a later leader is among them.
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
