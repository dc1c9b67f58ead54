//! The header and the trailer of an LTX file, the format in which the nodes exchange SQLite transactions.
//!
//! Together they say where the file belongs in a database's history: which transactions it has, and the checksum of the
//! whole database before and after them. A transaction number with such a checksum is a *position*. "LTX spec" means
//! the source of the Go module `github.com/superfly/ltx`.
//!
//! A database checksum always has its top bit, [`Checksum::FLAG`], set. Only where there is no database to sum up do
//! this program and the file (the *wire* form) use different values, which the functions here convert:
//!
//! | Checksum | In this program | In the file |
//! |---|---|---|
//! | `pre_apply` of a snapshot, which replaces the whole database | 0 | 0 |
//! | `pre_apply` of any other file, if the database was empty | 0 | the flag alone |
//! | `post_apply` of a file that deletes the database | 0 | the flag alone |

use super::LtxError;
use litefs_py_base::{Checksum, Position, Txid};

pub(super) const MAGIC: [u8; 4] = *b"LTX1";
/// The header flag of a file without database checksums (LTX spec: `HeaderFlagNoChecksum`). The backup writes such
/// files, because the tool Litestream restores no others.
const FLAG_NO_CHECKSUMS: u32 = 1 << 1;

/// The header of an LTX file (LTX spec: `Header`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The page size in bytes, a power of two from 512 to 65536.
    pub page_size: u32,
    /// The size of the database after this file, in pages. It is 0 if the database is deleted.
    pub commit: u32,
    /// The first transaction in the file. If it is 1, the file is a snapshot.
    pub min_txid: Txid,
    /// The last transaction in the file.
    pub max_txid: Txid,
    /// When the file was made, in milliseconds since 1970. It is only shown to users.
    pub timestamp_ms: i64,
    /// The checksum of the database before this file. It is 0 if that was empty, and for a snapshot.
    pub pre_apply: Checksum,
    /// The node that made the file, or 0 if that is unknown.
    pub node_id: u64,
    /// The part of a WAL that the pages came from.
    pub wal: WalSpan,
}

impl Header {
    /// The size of an encoded header, in bytes.
    pub const SIZE: usize = 100;

    /// Whether the file has the whole database. It then begins with transaction 1.
    pub fn is_snapshot(&self) -> bool {
        self.min_txid == Txid(1)
    }

    /// Whether the file deletes the database.
    pub fn is_deletion(&self) -> bool {
        self.commit == 0
    }

    /// Returns the position that the database must have for this file to follow.
    pub fn base(&self) -> Position {
        Position { txid: Txid(self.min_txid.0.saturating_sub(1)), checksum: self.pre_apply }
    }

    /// Checks the header and encodes it.
    pub(super) fn to_bytes(self) -> Result<[u8; Self::SIZE], LtxError> {
        // Convert to the wire form. The caller may give an empty database as 0 or as the flag alone.
        let pre_apply = match (self.is_snapshot(), self.pre_apply.0) {
            (true, Checksum::FLAG) => Checksum(0),
            (false, 0) => Checksum(Checksum::FLAG),
            _ => self.pre_apply,
        };
        self.check(pre_apply)?;
        let no_flags = 0;
        Ok(self.encode(no_flags, pre_apply))
    }

    /// Like [`Self::to_bytes`], for a file without checksums of the database.
    pub(super) fn to_bytes_without_checksums(self) -> Result<[u8; Self::SIZE], LtxError> {
        self.check_fields()?;
        Ok(self.encode(FLAG_NO_CHECKSUMS, Checksum(0)))
    }

    /// Encodes the fields without checking them. `pre_apply` is in its wire form.
    fn encode(&self, flags: u32, pre_apply: Checksum) -> [u8; Self::SIZE] {
        let mut out = Fields { bytes: [0; Self::SIZE], at: 0 };
        out.put(MAGIC);
        out.put(flags.to_be_bytes());
        out.put(self.page_size.to_be_bytes());
        out.put(self.commit.to_be_bytes());
        out.put(self.min_txid.0.to_be_bytes());
        out.put(self.max_txid.0.to_be_bytes());
        out.put(self.timestamp_ms.to_be_bytes());
        out.put(pre_apply.0.to_be_bytes());
        out.put(self.wal.offset.to_be_bytes());
        out.put(self.wal.size.to_be_bytes());
        out.put(self.wal.salt1.to_be_bytes());
        out.put(self.wal.salt2.to_be_bytes());
        out.put(self.node_id.to_be_bytes());
        out.bytes
    }

    /// Parses a header and checks it. Ignores the last 20 bytes, which are reserved.
    pub fn from_bytes(bytes: [u8; Self::SIZE]) -> Result<Self, LtxError> {
        let (flags, mut header) = Self::decode(bytes)?;
        // `decode` accepts only one flag, which is `FLAG_NO_CHECKSUMS`.
        if flags != 0 {
            return Err(LtxError::NoChecksums);
        }
        header.check(header.pre_apply)?;
        // Convert from the wire form.
        if header.pre_apply.0 == Checksum::FLAG {
            header.pre_apply = Checksum(0);
        }
        Ok(header)
    }

    /// Like [`Self::from_bytes`], for a file without checksums of the database.
    pub(super) fn from_bytes_without_checksums(bytes: [u8; Self::SIZE]) -> Result<Self, LtxError> {
        let (flags, header) = Self::decode(bytes)?;
        if flags != FLAG_NO_CHECKSUMS {
            return Err(LtxError::Flags(flags));
        }
        header.check_fields()?;
        Ok(header)
    }

    /// Parses the flags and the fields. Only the magic and the flags are checked.
    fn decode(bytes: [u8; Self::SIZE]) -> Result<(u32, Self), LtxError> {
        let mut fields = Fields { bytes, at: 0 };
        let magic = fields.get();
        if magic != MAGIC {
            return Err(LtxError::Magic(magic));
        }
        let flags = u32::from_be_bytes(fields.get());
        if flags & !FLAG_NO_CHECKSUMS != 0 {
            return Err(LtxError::Flags(flags));
        }
        let header = Self {
            page_size: u32::from_be_bytes(fields.get()),
            commit: u32::from_be_bytes(fields.get()),
            min_txid: Txid(u64::from_be_bytes(fields.get())),
            max_txid: Txid(u64::from_be_bytes(fields.get())),
            timestamp_ms: i64::from_be_bytes(fields.get()),
            pre_apply: Checksum(u64::from_be_bytes(fields.get())),
            wal: WalSpan {
                offset: u64::from_be_bytes(fields.get()),
                size: u64::from_be_bytes(fields.get()),
                salt1: u32::from_be_bytes(fields.get()),
                salt2: u32::from_be_bytes(fields.get()),
            },
            node_id: u64::from_be_bytes(fields.get()),
        };
        Ok((flags, header))
    }

    /// Checks the header (LTX spec: `Header.Validate`). `pre_apply` is the checksum in the file.
    fn check(&self, pre_apply: Checksum) -> Result<(), LtxError> {
        self.check_fields()?;
        let well_formed = if self.is_snapshot() { pre_apply.0 == 0 } else { has_flag(pre_apply) };
        if !well_formed {
            return Err(LtxError::PreApply { min: self.min_txid, found: pre_apply });
        }
        Ok(())
    }

    /// Checks all fields except the checksum.
    fn check_fields(&self) -> Result<(), LtxError> {
        if !(512..=65536).contains(&self.page_size) || !self.page_size.is_power_of_two() {
            return Err(LtxError::PageSize(self.page_size));
        }
        if self.min_txid.0 == 0 || self.min_txid > self.max_txid {
            return Err(LtxError::Txids { min: self.min_txid, max: self.max_txid });
        }
        if !is_valid_wal_span(&self.wal) {
            return Err(LtxError::Wal(self.wal));
        }
        Ok(())
    }
}

/// The trailer of an LTX file (LTX spec: `Trailer`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailer {
    /// The checksum of the database after this file, or 0 if the database is deleted.
    pub post_apply: Checksum,
    /// The checksum of the file itself.
    pub file: Checksum,
}

impl Trailer {
    /// The size of an encoded trailer, in bytes.
    pub const SIZE: usize = 16;
}

/// Checks the database's final checksum, and converts it to the form that the trailer stores. `commit` is the size of
/// the database after the file, in pages.
///
/// LTX spec: `Trailer.Validate`, and `Encoder.Close` for deletions.
pub(super) fn post_apply_to_wire(post_apply: Checksum, commit: u32) -> Result<Checksum, LtxError> {
    let empty = matches!(post_apply.0, 0 | Checksum::FLAG);
    match (commit, empty) {
        // The file deletes the database.
        (0, true) => Ok(Checksum(Checksum::FLAG)),
        (1.., _) if has_flag(post_apply) => Ok(post_apply),
        _ => Err(LtxError::PostApply { found: post_apply, commit }),
    }
}

/// Checks the database's final checksum in a trailer, and reverses [`post_apply_to_wire`].
pub(super) fn post_apply_from_wire(wire: Checksum, commit: u32) -> Result<Checksum, LtxError> {
    match commit {
        0 if wire.0 == Checksum::FLAG => Ok(Checksum(0)),
        1.. if has_flag(wire) => Ok(wire),
        _ => Err(LtxError::PostApply { found: wire, commit }),
    }
}

/// Whether a WAL can have this part. Frames begin after the WAL's header, so the offset 0 means "not from a WAL", and
/// the other fields must then be 0 too.
fn is_valid_wal_span(wal: &WalSpan) -> bool {
    let fits_i64 = i64::try_from(wal.offset).is_ok() && i64::try_from(wal.size).is_ok();
    let has_size_or_salts = wal.size != 0 || wal.salt1 != 0 || wal.salt2 != 0;
    fits_i64 && (wal.offset != 0 || !has_size_or_salts)
}

fn has_flag(checksum: Checksum) -> bool {
    checksum.0 & Checksum::FLAG != 0
}

/// Reads or writes the fields of a header one after the other.
struct Fields {
    bytes: [u8; Header::SIZE],
    at: usize,
}

impl Fields {
    fn put<const N: usize>(&mut self, field: [u8; N]) {
        if let Some(place) = self.bytes.get_mut(self.at..self.at + N) {
            place.copy_from_slice(&field);
        }
        self.at += N;
    }

    fn get<const N: usize>(&mut self) -> [u8; N] {
        let mut field = [0; N];
        if let Some(place) = self.bytes.get(self.at..self.at + N) {
            field.copy_from_slice(place);
        }
        self.at += N;
        field
    }
}

/// The part of a WAL from which the pages of an LTX file came. All fields are 0 if they came from elsewhere.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalSpan {
    /// The offset from the beginning of the WAL, in bytes. It is at most `i64::MAX`.
    pub offset: u64,
    /// The size in bytes, at most `i64::MAX`.
    pub size: u64,
    /// The first salt in the WAL's header.
    pub salt1: u32,
    /// The second salt in the WAL's header.
    pub salt2: u32,
}

impl WalSpan {
    /// Returns both salts, as the WAL's header has them.
    #[must_use]
    pub fn salts(&self) -> [u8; 8] {
        (u64::from(self.salt1) << 32 | u64::from(self.salt2)).to_be_bytes()
    }
}

/// The fields of the header and the trailer that LTX versions 1 (which LiteFS writes), 2 and 3 have at the same
/// offsets. They tell where a file belongs without reading its pages. Only the magic number is checked, so the caller
/// has to compare them with the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSummary {
    /// The size of the database after the file, in pages. It is 0 if the database is deleted.
    pub commit: u32,
    pub min_txid: Txid,
    /// The checksum of the database before the file. It means nothing for a snapshot.
    pub pre_apply: Checksum,
    /// The position of the database after the file.
    pub position: Position,
    /// The part of a WAL that the file was made from.
    pub wal: WalSpan,
}

impl FileSummary {
    /// Parses the first [`Header::SIZE`] and the last [`Trailer::SIZE`] bytes of a file.
    ///
    /// # Errors
    /// The bytes are not those of an LTX file.
    pub fn parse(head: &[u8; Header::SIZE], tail: &[u8; Trailer::SIZE]) -> Result<Self, LtxError> {
        let [m0, m1, m2, m3, ..] = *head;
        if [m0, m1, m2, m3] != MAGIC {
            return Err(LtxError::Magic([m0, m1, m2, m3]));
        }
        // The byte offsets follow from the order of the fields in `Header::encode`: 8 `page_size`, 12 `commit`,
        // 16 `min_txid`, 24 `max_txid`, 40 `pre_apply`, and from 48 the WAL span. The trailer begins with `post_apply`.
        let position = Position { txid: Txid(be64(head, 24)), checksum: Checksum(be64(tail, 0)) };
        // The cast drops the upper half, which is the page size.
        let commit = be64(head, 8) as u32;
        let base = Checksum(be64(head, 40));
        let salts = be64(head, 64);
        let wal = WalSpan {
            offset: be64(head, 48),
            size: be64(head, 56),
            salt1: (salts >> 32) as u32,
            salt2: salts as u32,
        };
        Ok(Self { commit, min_txid: Txid(be64(head, 16)), pre_apply: base, position, wal })
    }
}

/// Reads the bytes `at..at + 8` as a big-endian number.
fn be64(bytes: &[u8], at: usize) -> u64 {
    bytes.iter().skip(at).take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ltx::{Encoder, page_checksum};

    #[test]
    fn the_ends_match_the_decoded_header_and_trailer() {
        let wal = WalSpan { offset: 32, size: 536, salt1: 0xfeed_0001, salt2: 7 };
        let header = Header {
            page_size: 512,
            commit: 7,
            min_txid: Txid(5),
            max_txid: Txid(9),
            timestamp_ms: 1,
            pre_apply: Checksum(Checksum::FLAG | 3),
            node_id: 1,
            wal,
        };
        let mut encoder = Encoder::new(Vec::new(), header).unwrap();
        encoder.page(3, &[1; 512]).unwrap();
        let after = page_checksum(3, &[1; 512]);
        let (mut bytes, _) = encoder.finish(after).unwrap();
        let position = Position { txid: Txid(9), checksum: after };
        let base = Checksum(Checksum::FLAG | 3);
        let said = FileSummary { commit: 7, min_txid: Txid(5), pre_apply: base, position, wal };
        let ends = |bytes: &[u8]| {
            FileSummary::parse(bytes.first_chunk().unwrap(), bytes.last_chunk().unwrap())
        };
        assert_eq!(ends(&bytes).unwrap(), said);
        // Version 1 has a flag that version 3 does not know.
        bytes[7] = 1;
        assert_eq!(ends(&bytes).unwrap(), said);
        bytes[3] = b'2';
        assert!(matches!(ends(&bytes), Err(LtxError::Magic(_))));
    }
}
