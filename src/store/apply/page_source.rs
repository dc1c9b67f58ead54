//! The pages of a transaction or of a snapshot, wherever they come from.

use std::io::Read;

use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{Decoder, Header, LtxError};

/// Gives pages by rising page number.
pub trait PageSource {
    fn header(&self) -> Header;

    /// Reads the next page and returns its number. `None` after the last one.
    fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError>;

    /// Checks that all pages were read undamaged, and returns the checksum of the database after
    /// them. The pages must not be used before that.
    fn finish(self) -> Result<Checksum, LtxError>;
}

impl<R: Read> PageSource for Decoder<R> {
    fn header(&self) -> Header {
        *Decoder::header(self)
    }

    fn next_page(&mut self, page: &mut Vec<u8>) -> Result<Option<u32>, LtxError> {
        Decoder::next_page(self, page)
    }

    fn finish(self) -> Result<Checksum, LtxError> {
        Decoder::finish(self).map(|trailer| trailer.post_apply)
    }
}
