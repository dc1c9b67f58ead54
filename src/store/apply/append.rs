//! Appends transactions of other nodes to the live WAL.
//!
//! The frames are written first, where no reader looks yet. Then the wal-index makes them visible.
//! Open readers keep their snapshot.

use std::fs::File;
use std::io::Read;
use std::mem;

use super::page_source::PageSource;
use super::zero_pages::ZeroPages;
use crate::checkpoint::durability::Checkpoints;
use crate::checksums::Changes;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::shm::View;
use crate::files::wal_writer::WalWriter;
use crate::history::{Carried, History};
use crate::journal_choice::JournalChoice;
use crate::live_wal::LiveWal;
use crate::location::Location;
use crate::ports::Ports;
use litefs_py_base::{EntryId, Incarnation, JournalMode, Position};
use litefs_py_logic::ltx::Decoder;
use litefs_py_logic::sqlite::{IndexHeader, WalHeader, wal_index};

/// Appends to the WAL of one database. The caller holds byte 120.
pub struct Appender<'a> {
    location: &'a Location,
    wal: LiveWal<'a>,
    handles: &'a FileHandles,
    ports: &'a Ports,
    history: &'a History,
    choice: &'a JournalChoice,
    checkpoints: &'a Checkpoints,
}

impl<'a> Appender<'a> {
    pub(crate) fn new(
        handles: &'a FileHandles,
        ports: &'a Ports,
        history: &'a History,
        choice: &'a JournalChoice,
        checkpoints: &'a Checkpoints,
    ) -> Self {
        Self {
            location: handles.location(),
            wal: LiveWal::new(handles),
            handles,
            ports,
            history,
            choice,
            checkpoints,
        }
    }

    /// Appends the transaction in an LTX file.
    pub fn append(
        &self,
        ltx: impl Read,
        entry: EntryId,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        let decoder = Decoder::new(ltx).map_err(|e| self.location.ltx_error(e))?;
        self.append_as(decoder, entry, None, may_restart)
    }

    /// Appends a transaction. `snapshot_of` is set if the transaction is a snapshot, and names its incarnation.
    pub(crate) fn append_as(
        &self,
        mut source: impl PageSource,
        entry: EntryId,
        snapshot_of: Option<Incarnation>,
        may_restart: bool,
    ) -> Result<Position, StoreError> {
        let header = source.header();
        let carried = snapshot_of.map_or(Carried::Transaction, |_| Carried::Snapshot);
        self.history.check_header(&header, carried)?;
        if self.history.state().recovering {
            let reason = "the log is being replayed: apply the transaction in place";
            return Err(self.location.invalid(reason));
        }
        if self.choice.journal_mode()? != JournalMode::Wal {
            let reason = "it is not in WAL mode: apply the transaction in place";
            return Err(self.location.invalid(reason));
        }
        if header.page_size != self.history.page_size() {
            return Err(self.location.invalid("in WAL mode a page size cannot change"));
        }

        let view = self.wal.header_view()?;
        wal_index::repair_header(&view).map_err(|e| self.location.index_error(e))?;
        let live = self.wal.live_header(&view)?;
        let files = self.handles.files()?;
        let mut writer =
            self.wal_writer(&files.wal, &view, &live, header.page_size, may_restart)?;
        let mut pages = ZeroPages::new(&header, self.history.pages());
        let mut changes = Changes::new(header.page_size, header.commit);
        // Each page is written one step late, because the last frame is marked as the last.
        let mut held: Option<(u32, Vec<u8>)> = None;
        let mut page = Vec::new();
        while let Some(pgno) =
            source.next_page(&mut page).map_err(|e| self.location.ltx_error(e))?
        {
            if snapshot_of.is_some() && self.history.has_page(header.page_size, pgno, &page) {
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
            return Err(self.location.invalid("a transaction has no pages"));
        }
        self.frame(&mut writer, &mut changes, held, header.commit)?;
        let checksum = source.finish().map_err(|e| self.location.ltx_error(e))?;

        let preview =
            self.history.verify(&changes, &header, checksum, "the position after a transaction")?;
        let (tip, first, frames) =
            writer.finish().map_err(|e| self.location.io_error("appending frames", "wal", e))?;
        let view = self.wal.grow_index(tip.frame)?;
        // The record must name the snapshot before a checkpoint can copy any of its frames.
        let _recording = match snapshot_of {
            Some(incarnation) => {
                Some(self.checkpoints.record_snapshot(&preview, entry, incarnation)?)
            }
            None => None,
        };
        wal_index::append(&view, first, &frames).map_err(|e| self.location.index_error(e))?;
        self.history.adopt_appended(&preview, entry, snapshot_of, &view, &live, tip)?;
        Ok(preview.position)
    }

    /// A writer at the live end of the WAL, where it overwrites no committed frame (Rule 4). Restarts the WAL first if
    /// that is allowed and possible.
    fn wal_writer<'f>(
        &self,
        file: &'f File,
        view: &View,
        live: &IndexHeader,
        page_size: u32,
        may_restart: bool,
    ) -> Result<WalWriter<'f>, StoreError> {
        if let Some(tip) = live.tip()
            && !(may_restart && self.wal.try_restart(view, live, self.ports)?)
        {
            if tip.page_size != page_size {
                return Err(self.location.invalid("its WAL has another page size"));
            }
            return Ok(WalWriter::after(file, tip));
        }
        let salts = self.wal.live_header(view)?.salts;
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
        changes.page(pgno, &page).map_err(|e| self.location.change_error(e))?;
        writer
            .frame(pgno, &page, commit)
            .map_err(|e| self.location.io_error("appending frames", "wal", e))?;
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn an_appended_transaction_is_visible_and_leaves_the_file_alone() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let before = fixture.file();
        let next = fixture.append();
        assert_eq!(fixture.database.position(), next.position);
        assert_eq!(fixture.database.wal().backfill().unwrap(), (2, 0));
        assert!(fixture.file() == before);
    }

    #[test]
    fn nothing_is_appended_in_rollback_mode() {
        let mut fixture = Fixture::new(JournalMode::Rollback);
        let next = fixture.insert();
        let may_restart = false;
        let appended = fixture.database.append(&next.ltx[..], next.entry, may_restart);
        assert!(matches!(appended, Err(StoreError::Invalid { .. })));
    }
}
