//! Compresses pages that are sent between nodes without an LTX file.

/// Why a block of pages cannot be decompressed.
#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error(transparent)]
    Damaged(#[from] lz4_flex::block::DecompressError),
    #[error("{found} bytes instead of {expected}")]
    Length { found: usize, expected: usize },
}

/// Compresses several pages into one LZ4 block.
pub fn pack(pages: &[u8]) -> Vec<u8> {
    lz4_flex::block::compress(pages)
}

/// Decompresses a block of [`pack`]. The caller knows the length, so a wrong one in the block
/// cannot cause a large allocation.
///
/// # Errors
/// The block is damaged or has another length.
pub fn unpack(block: &[u8], len: usize) -> Result<Vec<u8>, UnpackError> {
    let bytes = lz4_flex::block::decompress(block, len)?;
    if bytes.len() == len {
        Ok(bytes)
    } else {
        Err(UnpackError::Length { found: bytes.len(), expected: len })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_unpacks_only_with_its_exact_length() {
        let pages = vec![7; 3 * 4096];
        let block = pack(&pages);
        assert_eq!(unpack(&block, pages.len()).unwrap(), pages);
        assert!(unpack(&block, 4096).is_err());
        assert!(unpack(&block, 4 * 4096).is_err());
        assert!(unpack(&block[1..], 3 * 4096).is_err());
    }
}
