//! The header and the trailer of an LTX file.

use super::LtxError;
use super::wal_span::WalSpan;
use litefs_py_base::{Checksum, Position, Txid};

pub(super) const MAGIC: [u8; 4] = *b"LTX1";
/// LTX spec: `HeaderFlagNoChecksum`.
const FLAG_NO_CHECKSUMS: u32 = 1 << 1;

/// The header of an LTX file (LTX spec: `Header`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// In bytes; a power of two from 512 to 65536.
    pub page_size: u32,
    /// Size of the database after this file, in pages. 0: the database is deleted.
    pub commit: u32,
    /// The first transaction in the file; 1 makes it a snapshot.
    pub min_txid: Txid,
    /// The last transaction in the file.
    pub max_txid: Txid,
    /// Milliseconds since 1970. Only for users.
    pub timestamp_ms: i64,
    /// The checksum of the database before this file; 0 if it was empty, and for a snapshot.
    pub pre_apply: Checksum,
    /// The node that made the file; 0 if unknown.
    pub node_id: u64,
    /// The part of a WAL that the pages came from.
    pub wal: WalSpan,
}

impl Header {
    /// Size in a file, in bytes.
    pub const SIZE: usize = 100;

    /// Whether the file has the whole database. It then begins with transaction 1.
    pub fn is_snapshot(&self) -> bool {
        self.min_txid == Txid(1)
    }

    /// Whether the file deletes the database.
    pub fn is_deletion(&self) -> bool {
        self.commit == 0
    }

    /// The position that the database must have for this file to follow.
    pub fn base(&self) -> Position {
        Position { txid: Txid(self.min_txid.0.saturating_sub(1)), checksum: self.pre_apply }
    }

    /// Checks the header and encodes it.
    pub(super) fn to_bytes(self) -> Result<[u8; Self::SIZE], LtxError> {
        let pre_apply = match (self.is_snapshot(), self.pre_apply.0) {
            (true, Checksum::FLAG) => Checksum(0),
            (false, 0) => Checksum(Checksum::FLAG),
            _ => self.pre_apply,
        };
        self.check(pre_apply)?;
        Ok(self.encode(0, pre_apply))
    }

    /// Like [`Self::to_bytes`], for a file without checksums of the database.
    pub(super) fn to_bytes_without_checksums(self) -> Result<[u8; Self::SIZE], LtxError> {
        self.check_fields()?;
        Ok(self.encode(FLAG_NO_CHECKSUMS, Checksum(0)))
    }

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
        if flags != 0 {
            return Err(LtxError::NoChecksums);
        }
        header.check(header.pre_apply)?;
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

    fn check_fields(&self) -> Result<(), LtxError> {
        if !(512..=65536).contains(&self.page_size) || !self.page_size.is_power_of_two() {
            return Err(LtxError::PageSize(self.page_size));
        }
        if self.min_txid.0 == 0 || self.min_txid > self.max_txid {
            return Err(LtxError::Txids { min: self.min_txid, max: self.max_txid });
        }
        if !is_valid(&self.wal) {
            return Err(LtxError::Wal(self.wal));
        }
        Ok(())
    }
}

/// The trailer of an LTX file (LTX spec: `Trailer`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailer {
    /// The checksum of the database after this file; 0 if it is deleted.
    pub post_apply: Checksum,
    /// The checksum of the file itself.
    pub file: Checksum,
}

impl Trailer {
    /// Size in a file, in bytes.
    pub const SIZE: usize = 16;
}

/// Converts `post_apply` for the file. `commit`: size of the database after the file, in pages.
///
/// LTX spec: `Trailer.Validate`, and `Encoder.Close` for deletions.
pub(super) fn post_apply_to_wire(post_apply: Checksum, commit: u32) -> Result<Checksum, LtxError> {
    let empty = matches!(post_apply.0, 0 | Checksum::FLAG);
    match (commit, empty) {
        (0, true) => Ok(Checksum(Checksum::FLAG)),
        (1.., _) if has_flag(post_apply) => Ok(post_apply),
        _ => Err(LtxError::PostApply { found: post_apply, commit }),
    }
}

/// Converts `post_apply` back from the file.
pub(super) fn post_apply_from_wire(wire: Checksum, commit: u32) -> Result<Checksum, LtxError> {
    match commit {
        0 if wire.0 == Checksum::FLAG => Ok(Checksum(0)),
        1.. if has_flag(wire) => Ok(wire),
        _ => Err(LtxError::PostApply { found: wire, commit }),
    }
}

/// Whether a WAL can have this part. Frames begin after its header, so a size or salts need an
/// offset.
fn is_valid(wal: &WalSpan) -> bool {
    let signed = i64::try_from(wal.offset).is_ok() && i64::try_from(wal.size).is_ok();
    let rest = wal.size != 0 || wal.salt1 != 0 || wal.salt2 != 0;
    signed && (wal.offset != 0 || !rest)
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
