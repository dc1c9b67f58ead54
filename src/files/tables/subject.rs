//! The keys by which a node tells the others what a transaction changes.

use crc_fast::{CrcAlgorithm, checksum};

use super::entry::FileId;

/// Something that a program can read and a transaction can change. A node announces the subjects of its changes to the
/// others, whose reads of them then wait for the change.
#[derive(Clone, Copy)]
pub enum Subject<'a> {
    /// The attributes and the content of an entry.
    Entry(FileId),
    /// One name in a directory.
    Name(FileId, &'a [u8]),
    /// The set of names in a directory.
    Listing(FileId),
}

impl Subject<'_> {
    /// Returns the number that stands for the subject in an announcement. The bits of a listing's id are inverted, so
    /// that its key differs from that of the directory's own entry.
    pub fn key(self) -> u64 {
        match self {
            Self::Entry(id) => id.cast_unsigned(),
            Self::Listing(id) => !id.cast_unsigned(),
            Self::Name(parent, name) => {
                checksum(CrcAlgorithm::Crc64Nvme, name) ^ parent.cast_unsigned()
            }
        }
    }

    /// The reverse of [`Self::key`], for entries and listings. The key of a name is a hash, so it yields an arbitrary id.
    pub(crate) fn from_key(key: u64) -> Self {
        let key = key.cast_signed();
        if key > 0 { Self::Entry(key) } else { Self::Listing(!key) }
    }

    /// Returns the id of the entry, or of the directory that has the name or the listing.
    pub(crate) fn entry_id(self) -> FileId {
        match self {
            Self::Entry(id) | Self::Name(id, _) | Self::Listing(id) => id,
        }
    }
}
