//! Streams the pages of one LTX file from a backup target, and verifies the file's checksum at its end.

use std::io::BufReader;

use crate::error::BackupError;
use crate::storage::{ALL, Reader, Target};
use litefs_py_logic::ltx::{Header, LitestreamDecoder};

const BUFFER_BYTES: usize = 256 << 10;

/// A reader of one LTX file.
pub struct PageReader {
    /// The file's URL, for errors.
    place: String,
    pub header: Header,
    /// This is `None` after the last page, and after an error.
    decoder: Option<LitestreamDecoder<BufReader<Reader>>>,
}

impl PageReader {
    pub fn open(target: &Target, path: &str) -> Result<Self, BackupError> {
        let place = target.url_of(path);
        let reader = BufReader::with_capacity(BUFFER_BYTES, target.read(path, ALL)?);
        let decoder = LitestreamDecoder::new(reader)
            .map_err(|error| BackupError::decoding(place.clone(), &error))?;
        Ok(Self { place, header: *decoder.header(), decoder: Some(decoder) })
    }

    /// Continues after the page `pgno`, which ends at `offset`. The checksum of the whole file is not checked then.
    pub fn resume(
        target: &Target,
        path: &str,
        header: Header,
        pgno: u32,
        offset: u64,
    ) -> Result<Self, BackupError> {
        let reader = BufReader::with_capacity(BUFFER_BYTES, target.read(path, offset..ALL.end)?);
        let decoder = Some(LitestreamDecoder::resume(reader, header, offset, pgno));
        Ok(Self { place: target.url_of(path), header, decoder })
    }

    /// Where the next page begins.
    pub fn offset(&self) -> u64 {
        self.decoder.as_ref().map_or(0, LitestreamDecoder::offset)
    }

    /// Reads the next page, and returns its number. `None` means that the file has ended, and that its checksum is right.
    pub fn next(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, BackupError> {
        let Some(mut decoder) = self.decoder.take() else { return Ok(None) };
        let read = match decoder.next_page(page) {
            Ok(Some(pgno)) => {
                self.decoder = Some(decoder);
                Ok(Some(pgno))
            }
            Ok(None) => decoder.finish().map(|()| None),
            Err(error) => Err(error),
        };
        read.map_err(|error| BackupError::decoding(self.place.clone(), &error))
    }

    /// Checks the rest of the file.
    pub fn finish(&mut self) -> Result<(), BackupError> {
        let mut page = Vec::new();
        while self.next(&mut page)?.is_some() {}
        Ok(())
    }
}
