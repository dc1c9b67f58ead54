//! One call's change of the tree.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::{FileError, Result};
use crate::tables::{Action, Tables};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// It rises from one record of a node and directory to the next.
    pub number: i64,
    pub time_ns: i64,
    pub actions: Vec<Action>,
}

impl Record {
    pub fn encode(&self) -> io::Result<Bytes> {
        postcard::to_vec(self).map(Bytes::from).map_err(io::Error::other)
    }

    /// Decodes records that follow each other, as they do in a batch.
    pub fn decode_all(mut bytes: &[u8]) -> Result<Vec<Self>> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            let (record, rest) = postcard::take_from_bytes(bytes).map_err(|_| {
                FileError::refused(
                    libc::EIO,
                    "a later version has changed files; upgrade litefs-py",
                )
            })?;
            records.push(record);
            bytes = rest;
        }
        Ok(records)
    }

    /// Applies the record of the node `author`. That node has checked it, and nobody else changes its directory. If it
    /// fails all the same, it fails on all nodes, and must not keep them from reading the tree.
    pub fn replay(&self, tables: &Tables<'_>, author: i64) -> Result<()> {
        let tables = tables.as_of(author, self.time_ns);
        let mut applied = Ok(());
        tables.transaction().under_savepoint(|| {
            applied = self.actions.iter().try_for_each(|action| tables.actions().apply(action));
            applied.is_ok()
        })?;
        match applied {
            Err(
                error @ (FileError::Errno(_) | FileError::Refused { .. } | FileError::PieceGone),
            ) => {
                tracing::error!(node = author, number = self.number, %error, "a change of a file does not fit the tree, and is skipped");
                Ok(())
            }
            applied => applied,
        }
    }
}
