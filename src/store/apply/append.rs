//! Appends transactions of other nodes to the live WAL.
//!
//! The frames are written first, where no reader looks yet. Then the wal-index makes them visible.
//! Open readers keep their snapshot.

use std::fs::File;
use std::io::Read;
use std::mem;

use super::page_source::PageSource;
use super::zero_pages::ZeroPages;
use crate::checksums::Changes;
use crate::database::Database;
use crate::error::StoreError;
use crate::files::shm::View;
use crate::files::wal_writer::WalWriter;
use crate::state::HistoryPoint;
use litefs_py_base::{EntryId, Incarnation, JournalMode, Position};
use litefs_py_logic::ltx::{Decoder, Header};
use litefs_py_logic::sqlite::wal_index;
use litefs_py_logic::sqlite::{IndexHeader, WalHeader};

impl Database {
    /// Appends a transaction to the WAL of a database in WAL mode. New readers see it (Rule 18).
    /// The caller holds byte 120 (Rule 1). `may_restart` allows restarting the WAL if all of it is
    /// in the database file.
    ///
    /// Needs about 40 bytes of memory for each page of the transaction.
    ///
    /// # Errors
    /// After any error nothing of the transaction is visible. `Diverged`: it builds on another
    /// position, or leads to another checksum here than on the node that made it.
    pub fn append(
        &self,
        ltx: impl Read,
        entry: EntryId,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        let decoder = Decoder::new(ltx).map_err(|e| self.ltx(e))?;
        self.append_as(decoder, entry, None, may_restart)
    }

    /// Appends a transaction. `snapshot_of` is set if the transaction is a snapshot, and names its incarnation.
    pub(super) fn append_as(
        &self,
        mut source: impl PageSource,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        let header = source.header();
        self.check_header(&header, snapshot_of.is_some())?;
        if self.state().recovering {
            return Err(self.invalid("the log is being replayed: apply the transaction in place"));
        }
        if self.journal_mode()? != JournalMode::Wal {
            return Err(self.invalid("it is not in WAL mode: apply the transaction in place"));
        }
        if header.page_size != self.page_size() {
            return Err(self.invalid("in WAL mode a page size cannot change"));
        }

        let view = self.header_view()?;
        wal_index::repair_header(&view).map_err(|e| self.index(e))?;
        let live = self.live_header(&view)?;
        let files = self.files()?;
        let mut writer =
            self.wal_writer(&files.wal, &view, &live, header.page_size, may_restart)?;
        let mut pages = ZeroPages::new(&header, self.pages());
        let mut changes = Changes::new(header.page_size, header.commit);
        // Each page is written one step late, because the last frame is marked as the last.
        let mut held: Option<(u32, Vec<u8>)> = None;
        let mut page = Vec::new();
        while let Some(pgno) = source.next_page(&mut page).map_err(|e| self.ltx(e))? {
            if snapshot_of.is_some() && self.has_page(header.page_size, pgno, &page) {
                continue;
            }
            while let Some(zero) = pages.before(pgno) {
                let zeros = vec![0; header.page_size as usize];
                self.frame(&mut writer, &mut changes, held.replace((zero, zeros)), 0)?;
            }
            let spare = match held.take() {
                Some((number, bytes)) => {
                    self.frame(&mut writer, &mut changes, Some((number, bytes)), 0)?
                }
                None => Vec::new(),
            };
            held = Some((pgno, mem::replace(&mut page, spare)));
        }
        while let Some(zero) = pages.rest() {
            let zeros = vec![0; header.page_size as usize];
            self.frame(&mut writer, &mut changes, held.replace((zero, zeros)), 0)?;
        }
        if held.is_none() {
            return Err(self.invalid("a transaction has no pages"));
        }
        self.frame(&mut writer, &mut changes, held, header.commit)?;
        let checksum = source.finish().map_err(|e| self.ltx(e))?;

        let preview = {
            let state = self.state();
            state.table.preview(&changes, header.base(), header.max_txid)
        };
        let expected = Position { txid: header.max_txid, checksum };
        if preview.position != expected {
            return Err(self.diverged(
                "the position after a transaction",
                expected,
                preview.position,
            ));
        }
        let (tip, first, frames) =
            writer.finish().map_err(|e| self.io("appending frames", "wal", e))?;
        let view = self.grow_index(tip.frame)?;
        // The record must name the snapshot before a checkpoint can copy any of its frames.
        let _recording = match snapshot_of {
            Some(incarnation) => Some(self.record_snapshot(&preview, entry, incarnation)?),
            None => None,
        };
        wal_index::append(&view, first, &frames).map_err(|e| self.index(e))?;

        let mut state = self.state();
        let next = IndexHeader::of_tip(&tip, live.change.wrapping_add(1));
        wal_index::write_header(&view, &next).map_err(|e| self.index(e))?;
        state.adopt_sums(&|| self.folder(), &preview);
        match snapshot_of {
            Some(incarnation) => state.incarnation = Some(incarnation),
            None => state.take_incarnation(entry),
        }
        state.head =
            HistoryPoint { entry, position: expected, pages: header.commit, tip: Some(tip) };
        state.visible = state.head;
        self.save_progress(&state);
        Ok(expected)
    }

    /// Checks a transaction's header before anything is written.
    pub(crate) fn check_header(&self, header: &Header, whole: bool) -> Result<(), StoreError> {
        let state = self.state();
        self.check_published(&state)?;
        if header.is_deletion() {
            return Err(
                self.invalid("this LTX file deletes the database; call Store::delete instead")
            );
        }
        if !whole {
            return self.check_base(&state, header.base());
        }
        if header.is_snapshot() {
            Ok(())
        } else {
            let found = header.min_txid.0;
            Err(self.invalid(format!("a snapshot begins at transaction 1, not {found}")))
        }
    }

    /// A writer at the live end of the WAL (Rule 4). Restarts the WAL first if that is allowed and
    /// possible.
    fn wal_writer<'a>(
        &self,
        file: &'a File,
        view: &View,
        live: &IndexHeader,
        page_size: u32,
        may_restart: bool,
    ) -> Result<WalWriter<'a>, StoreError> {
        if let Some(tip) = live.tip()
            && !(may_restart && self.try_restart(view, live)?)
        {
            if tip.page_size != page_size {
                return Err(self.invalid("its WAL has another page size"));
            }
            return Ok(WalWriter::after(file, tip));
        }
        let salts = self.live_header(view)?.salts;
        let header = WalHeader { big_endian: false, page_size, sequence: 0, salts };
        Ok(WalWriter::begin(file, &header))
    }

    /// Writes the page that was kept back, and returns its buffer.
    fn frame(
        &self,
        writer: &mut WalWriter<'_>,
        changes: &mut Changes,
        held: Option<(u32, Vec<u8>)>,
        commit: u32,
    ) -> Result<Vec<u8>, StoreError> {
        let Some((pgno, page)) = held else { return Ok(Vec::new()) };
        changes.page(pgno, &page).map_err(|e| self.change(e))?;
        writer.frame(pgno, &page, commit).map_err(|e| self.io("appending frames", "wal", e))?;
        Ok(page)
    }
}
