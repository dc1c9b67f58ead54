//! Writes a *pinned file*, which holds the pages that a reader keeps a checkpoint from copying into the database file.
//! It has the LTX format of replicated transactions.

use std::io::{self, BufWriter, Write};

use super::Checkpoints;
use crate::error::{StoreError, io_at};
use crate::read::point::{FrameRange, PageLocations};
use crate::state::HistoryPoint;
use litefs_py_base::{Checksum, Txid, durable};
use litefs_py_logic::ltx::{Encoder, Header, WalSpan, lock_page};
use litefs_py_logic::sqlite::wal_index;

impl Checkpoints {
    /// Writes the pages that only the WAL has, up to `point`, to a pinned file in the LTX format. Fails with `Busy` if
    /// their frames exceed `cap` bytes.
    pub(super) fn write_pinned(
        &self,
        point: &HistoryPoint,
        page_size: u32,
        cap: u64,
    ) -> Result<(), StoreError> {
        let Some(tip) = point.tip else { return Ok(()) };
        let view = self.wal().view()?;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.location.index_error(e))?;
        let first = info.backfill.saturating_add(1);
        let frames = u64::from(tip.frame.saturating_sub(info.backfill));
        if frames * u64::from(page_size) > cap {
            let reason = "a reader needs more of the WAL than may be written to a pinned file";
            return Err(self.location.busy(reason));
        }
        // Leave out pages beyond the end of the database, and SQLite's lock-byte page, which has no content.
        let mut pages = self.wal().pages_in_frames(&view, first, tip.frame)?;
        pages.retain(|pgno| *pgno <= point.pages && *pgno != lock_page(page_size));
        self.check_room(pages.len() as u64 * u64::from(page_size))?;
        let header = Header {
            page_size,
            commit: point.pages,
            // This file is only a container of pages, so the remaining fields merely have to be valid. The transaction
            // number must not be 1, because that marks an LTX file as a snapshot, which needs all pages.
            min_txid: Txid(point.position.txid.0.max(2)),
            max_txid: Txid(point.position.txid.0.max(2)),
            timestamp_ms: 0,
            pre_apply: Checksum(Checksum::FLAG),
            node_id: 0,
            wal: WalSpan::default(),
        };
        let path = self.location.pinned_ltx_path(point.entry.index);
        let frames = Some(FrameRange { index: view, first, last: tip.frame });
        let locations =
            PageLocations::new(self.handles.location(), self.handles.files()?, page_size, frames);
        // The closure can return only an `io::Error`, so the `StoreError` leaves it through `encoded`.
        let mut encoded = Ok(());
        let written = durable::write_with(&path, |file| {
            encoded = self.encode_pages(BufWriter::new(file), header, &locations, &pages, point);
            match &encoded {
                Ok(()) => Ok(()),
                Err(error) => Err(io::Error::other(error.to_string())),
            }
        });
        encoded?;
        written.map_err(io_at("writing", &path))
    }

    /// Reads the pages with the numbers `pages` from `locations`, and writes them as an LTX file.
    fn encode_pages(
        &self,
        writer: impl Write,
        header: Header,
        locations: &PageLocations,
        pages: &[u32],
        point: &HistoryPoint,
    ) -> Result<(), StoreError> {
        let mut encoder = Encoder::new(writer, header).map_err(|e| self.location.ltx_error(e))?;
        let mut page = Vec::new();
        for pgno in pages {
            locations.read_page(*pgno, &mut page)?;
            encoder.page(*pgno, &page).map_err(|e| self.location.ltx_error(e))?;
        }
        let (mut writer, _) =
            encoder.finish(point.position.checksum).map_err(|e| self.location.ltx_error(e))?;
        writer.flush().map_err(|e| self.location.io_error("writing pinned pages", "pinned", e))
    }
}
