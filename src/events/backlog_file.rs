//! Stores the backlog in a file across restarts. Later events are replayed from the Raft log.
//!
//! Format: eight bytes of magic, the last of which is the version; the CRC-32C of the rest, big-endian; [`Records`] by
//! postcard.

use std::io;
use std::path::Path;

use super::backlog::Records;
use litefs_py_base::durable;

const MAGIC: &[u8; 8] = b"LFSPYEV1";

pub fn write_backlog(path: &Path, records: &Records) -> io::Result<()> {
    let body = postcard::to_vec(records).map_err(io::Error::other)?;
    let crc = crc_fast::crc32_iscsi(&body).to_be_bytes();
    durable::write(path, &[MAGIC.as_slice(), &crc, &body].concat())
}

/// Returns `None` if the file is missing or damaged. That is harmless, because the other nodes have the same events.
pub fn read_backlog(path: &Path) -> Option<Records> {
    let bytes = std::fs::read(path).ok()?;
    let (crc, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let is_whole = u32::from_be_bytes(*crc) == crc_fast::crc32_iscsi(body);
    is_whole.then(|| postcard::from_bytes(body).ok())?
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::record::{Fact, Record};
    use litefs_py_base::console::EventMember;
    use litefs_py_base::{Checksum, DatabaseName, Incarnation, Position, Txid, hex};

    #[test]
    fn the_format_is_stable_and_damage_is_detected() {
        let database = Arc::new(DatabaseName::new("a").unwrap());
        let incarnation = Incarnation(2);
        let position = Position { txid: Txid(1), checksum: Checksum(7) };
        let member = EventMember { name: "n".into(), address: "h:1".into(), voter: true };
        let facts = [
            Fact::Leader { term: 1 },
            Fact::Position { database: Arc::clone(&database), incarnation, position },
            Fact::Deleted { database, incarnation },
            Fact::Members(vec![member]),
        ];
        let records = (1..).zip(facts).map(|(index, fact)| Record { index, fact }).collect();
        let records = Records { after: 0, until: 5, records };
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("events");
        write_backlog(&path, &records).unwrap();
        assert_eq!(read_backlog(&path), Some(records));
        let good = std::fs::read(&path).unwrap();
        assert_eq!(hex(&good[12..]), "000504010201020001610201070301016102040301016e03683a3101");
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            std::fs::write(&path, bad).unwrap();
            assert_eq!(read_backlog(&path), None, "byte {at}");
        }
    }
}
