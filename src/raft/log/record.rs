//! The on-disk format of the Raft log. The log is a series of preallocated files, the *segments*, each of which has a
//! header and then records. The log's writer encodes them with this module, and recovery and readers decode them.
//!
//! All numbers are little-endian. The header of a segment has 64 bytes:
//!
//! | Offset | Bytes | Content |
//! |---|---|---|
//! | 0 | 8 | magic |
//! | 8 | 4 | version, followed by 4 zeros |
//! | 16 | 8 | number of the segment |
//! | 24 | 8 | nonce |
//! | 32 | 8 | end of the previous segment |
//! | 40 | 4 | CRC-32C of the first 40 bytes, followed by zeros |
//!
//! A record begins at a multiple of 8:
//!
//! | Offset | Bytes | Content |
//! |---|---|---|
//! | 0 | 4 | length of the body |
//! | 4 | 4 | CRC-32C |
//! | 8 | 1 | kind, followed by 3 zeros |
//! | 12 | 4 | `synced` |
//! | 16 | | body, followed by zeros up to a multiple of 8 |
//!
//! - The CRC of a record covers the nonce of the segment, the offset of the record, and the record
//!   without the CRC itself. Files are reused, and the nonce keeps records of their earlier use
//!   from being read.
//! - `synced` is the offset up to which the segment was durable when the record was written. An
//!   unreadable record before the `synced` of a later record is therefore damaged, and not just
//!   incomplete.
//! - A new segment is begun when the previous one is durable, and has the offset where that one
//!   ends. An unreadable record before that end is damaged.

use crc_fast::{CrcAlgorithm, Digest};

const MAGIC: [u8; 8] = *b"LFSPYLOG";
/// The version of the format, including the bodies of the records.
const VERSION: u32 = 1;
/// The size of a segment's header, in bytes.
pub const SEGMENT_HEADER: usize = 64;
/// The size of a record's header, in bytes.
pub const RECORD_HEADER: usize = 16;
const ALIGN: usize = 8;

/// What the body of a record contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// This node's latest vote.
    Vote,
    /// One entry of the Raft log.
    Entry,
    /// The id of the last committed entry.
    Committed,
    /// The id of an entry, after which all entries are dropped.
    Truncate,
    /// The id of an entry, up to which all entries are dropped.
    Purge,
}

impl RecordKind {
    fn number(self) -> u8 {
        match self {
            RecordKind::Vote => 1,
            RecordKind::Entry => 2,
            RecordKind::Committed => 3,
            RecordKind::Truncate => 4,
            RecordKind::Purge => 5,
        }
    }

    fn from_number(number: u8) -> Option<Self> {
        [
            RecordKind::Vote,
            RecordKind::Entry,
            RecordKind::Committed,
            RecordKind::Truncate,
            RecordKind::Purge,
        ]
        .into_iter()
        .find(|kind| kind.number() == number)
    }
}

/// The content of the first [`SEGMENT_HEADER`] bytes of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub number: u64,
    /// A random number, which is new for each use of the file.
    pub nonce: u64,
    /// The offset at which the records of the previous segment end, or 0 in the first segment.
    pub previous_end: u64,
}

/// Why a file is not a segment that this program can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderError {
    /// The header is damaged, or was never completed.
    Invalid,
    /// The segment was written in this other version of the format.
    Version(u32),
}

fn crc(parts: &[&[u8]]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for part in parts {
        digest.update(part);
    }
    digest.finalize() as u32
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

impl SegmentHeader {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::from(MAGIC);
        bytes.extend(VERSION.to_le_bytes());
        bytes.extend([0; 4]);
        bytes.extend(self.number.to_le_bytes());
        bytes.extend(self.nonce.to_le_bytes());
        bytes.extend(self.previous_end.to_le_bytes());
        bytes.extend(crc(&[&bytes]).to_le_bytes());
        bytes.resize(SEGMENT_HEADER, 0);
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let covered = bytes.get(..40).ok_or(HeaderError::Invalid)?;
        if !covered.starts_with(&MAGIC) || u32_at(bytes, 40) != Some(crc(&[covered])) {
            return Err(HeaderError::Invalid);
        }
        match u32_at(bytes, 8) {
            Some(VERSION) => {}
            other => return Err(HeaderError::Version(other.unwrap_or_default())),
        }
        let number = |at| u64_at(bytes, at).ok_or(HeaderError::Invalid);
        Ok(Self { number: number(16)?, nonce: number(24)?, previous_end: number(32)? })
    }
}

/// A decoded record of a segment.
#[derive(Debug, PartialEq, Eq)]
pub struct RaftLogRecord<'a> {
    pub kind: RecordKind,
    /// The offset up to which the segment was durable when this record was written.
    pub synced: u32,
    pub body: &'a [u8],
    /// The offset after the record.
    pub end: usize,
}

/// The length of a record whose body has `body` bytes.
pub const fn record_len(body: usize) -> usize {
    (RECORD_HEADER + body).next_multiple_of(ALIGN)
}

/// Computes the CRC of a record. It skips the bytes 4 to 8 of the header, which are the CRC itself.
fn record_crc(nonce: u64, offset: usize, header: &[u8], body: &[u8]) -> u32 {
    let len = header.get(..4);
    let rest = header.get(8..RECORD_HEADER);
    crc(&[
        &nonce.to_le_bytes(),
        &(offset as u64).to_le_bytes(),
        len.unwrap_or_default(),
        rest.unwrap_or_default(),
        body,
    ])
}

/// Appends to `out` a record that will be written at `offset` of the segment.
pub fn write_record(
    out: &mut Vec<u8>,
    nonce: u64,
    offset: usize,
    kind: RecordKind,
    synced: u32,
    body: &[u8],
) {
    let mut header = [0; RECORD_HEADER];
    header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[8] = kind.number();
    header[12..].copy_from_slice(&synced.to_le_bytes());
    let crc = record_crc(nonce, offset, &header, body);
    header[4..8].copy_from_slice(&crc.to_le_bytes());
    let end = out.len() + record_len(body.len());
    out.extend(header);
    out.extend(body);
    out.resize(end, 0);
}

/// Whether the bytes at `offset` could be a record's header: the three zeros are there, and `synced` is an aligned offset
/// before the record. This costs far less than a CRC, and recovery uses it to search for records after a torn one.
pub fn has_plausible_header(segment: &[u8], offset: usize) -> bool {
    let synced = u32_at(segment, offset + 12).unwrap_or_default() as usize;
    segment.get(offset + 9..offset + 12) == Some(&[0; 3])
        && synced.is_multiple_of(ALIGN)
        && (SEGMENT_HEADER..=offset).contains(&synced)
}

/// The record at `offset` of a segment, if it is complete and its CRC is right.
pub fn read_record(segment: &[u8], nonce: u64, offset: usize) -> Option<RaftLogRecord<'_>> {
    parse_record(segment.get(offset..)?, nonce, offset)
}

/// The record at the beginning of `bytes`, if it is complete, its CRC is right, and it was written
/// at `offset`.
pub fn parse_record(bytes: &[u8], nonce: u64, offset: usize) -> Option<RaftLogRecord<'_>> {
    let header = bytes.get(..RECORD_HEADER)?;
    let kind = RecordKind::from_number(*header.get(8)?)?;
    let len = usize::try_from(u32_at(header, 0)?).ok()?;
    let padded_len = RECORD_HEADER.checked_add(len)?.checked_next_multiple_of(ALIGN)?;
    let body = bytes.get(RECORD_HEADER..RECORD_HEADER + len)?;
    // The padding belongs to the record: the next record can only begin after it.
    if bytes.get(RECORD_HEADER + len..padded_len)?.iter().any(|byte| *byte != 0) {
        return None;
    }
    let has_right_crc = u32_at(header, 4)? == record_crc(nonce, offset, header, body);
    let end = offset.checked_add(padded_len)?;
    has_right_crc.then_some(RaftLogRecord { kind, synced: u32_at(header, 12)?, body, end })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_with_a_wrong_nonce_offset_or_crc_is_not_read() {
        let mut bytes = vec![0; 64];
        write_record(&mut bytes, 7, 64, RecordKind::Entry, 64, b"hello");
        let record = read_record(&bytes, 7, 64).unwrap();
        assert_eq!((record.kind, record.body, record.end), (RecordKind::Entry, &b"hello"[..], 88));
        assert_eq!(read_record(&bytes, 8, 64), None);
        bytes.extend_from_within(64..);
        assert_eq!(read_record(&bytes, 7, 88), None, "the same bytes elsewhere");
        for flip in 64..88 {
            let mut damaged = bytes.clone();
            damaged[flip] ^= 1;
            assert_eq!(read_record(&damaged, 7, 64), None, "byte {flip} flipped");
        }
        for cut in 64..88 {
            assert_eq!(read_record(&bytes[..cut], 7, 64), None, "cut at {cut}");
        }
    }

    #[test]
    fn old_pages_with_a_length_and_a_kind_are_no_plausible_headers() {
        let mut bytes = vec![0; 64];
        write_record(&mut bytes, 7, 64, RecordKind::Entry, 64, b"hello");
        bytes.extend([[0, 0, 16, 0, 0, 0, 0, 0], [2, 0, 0, 0, 0, 0, 0, 0]].concat().repeat(100));
        let offsets = (0..bytes.len()).step_by(ALIGN);
        let plausible: Vec<_> = offsets.filter(|at| has_plausible_header(&bytes, *at)).collect();
        assert_eq!(plausible, [64]);
    }

    #[test]
    fn a_header_round_trips_and_damage_is_detected() {
        let header = SegmentHeader { number: 5, nonce: 6, previous_end: 7 };
        let bytes = header.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
        for flip in 0..44 {
            let mut damaged = bytes.clone();
            damaged[flip] ^= 1;
            assert_eq!(SegmentHeader::decode(&damaged), Err(HeaderError::Invalid));
        }
        assert_eq!(SegmentHeader::decode(&[]), Err(HeaderError::Invalid));
    }
}
