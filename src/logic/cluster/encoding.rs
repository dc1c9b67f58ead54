//! Encodes the cluster's replicated [`State`], for Raft snapshots and for the file beside the Raft log.
//!
//! The encoding is eight bytes of magic, the number of the format (4 bytes, big-endian), the CRC-32C of the rest (4
//! bytes, big-endian), and the state as postcard. A released format never changes. A new shape of the state gets a new
//! format, and the earlier ones are converted when they are read.
//!
//! The format is distinct from the [`ClusterVersion`], which says what all members understand. The leader raises that
//! version only after every member has been upgraded, and the version decides which format is written.
//!
//! # Rules
//!
//! - **The previous release can read everything.** Until the cluster's version is raised, neither the log
//!   ([`super::Change::needed_version`]) nor the state file gets anything that the release before cannot read. Without
//!   this, the members that are not upgraded yet stop, and no machine can go back.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::State;
use litefs_py_base::ClusterVersion;

/// The first bytes of an encoded state, short for "litefs-py cluster state".
const MAGIC: [u8; 8] = *b"LFSPYCST";
/// The present format. Its body has up to three parts:
///
/// 1. The `State` as serde derives it, which is the whole of format 7.
/// 2. The checksums of the data that updates of applications have saved.
/// 3. The instances of the applications that run on every machine. This part is left out if there are none.
///
/// The last two are fields inside the state that serde skips, so that the first part keeps its shape.
const FORMAT: u32 = 8;
/// The format that is written while the cluster's version is below 6.
const FORMAT_7: u32 = 7;
/// The size of the magic, the format and the checksum, in bytes.
const HEADER: usize = 16;

/// Why bytes cannot be decoded as a state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("not a cluster state: {0} bytes are too few")]
    Short(usize),
    #[error("not a cluster state: its magic number is wrong")]
    Magic,
    #[error(
        "the cluster state is of version {0}, and this program knows version {FORMAT}; \
         use the version of litefs-py that wrote it, or a later one"
    )]
    Format(u32),
    #[error(
        "the cluster state is damaged: its checksum is {found:08x}, but should be {expected:08x}"
    )]
    Checksum { expected: u32, found: u32 },
    #[error("the cluster state cannot be read, though its checksum is right: {0}")]
    Content(String),
}

impl State {
    /// Encodes the state, in the newest format that every release of the cluster's version can read.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        // The checksum's four bytes are zero until the body has been appended.
        let header = |format: u32| [&MAGIC[..], &format.to_be_bytes(), &[0; 4]].concat();
        let saved = self.applications.saved_states();
        let instances = self.applications.all_instances();
        let encoded = if self.version < ClusterVersion::V6 {
            postcard::serialize_with_flavor(self, header(FORMAT_7))
        } else if instances.is_empty() {
            postcard::serialize_with_flavor(&(self, saved), header(FORMAT))
        } else {
            postcard::serialize_with_flavor(&(self, saved, instances), header(FORMAT))
        };
        // Encoding into memory cannot fail, because every map knows its length. If it did, `decode` would refuse the
        // empty result.
        let mut bytes = encoded.unwrap_or_default();
        let crc = crc_fast::crc32_iscsi(bytes.get(HEADER..).unwrap_or_default());
        if let Some(crc_field) = bytes.get_mut(HEADER - size_of::<u32>()..HEADER) {
            crc_field.copy_from_slice(&crc.to_be_bytes());
        }
        bytes
    }

    /// Decodes the result of [`Self::encode`].
    ///
    /// # Errors
    /// The bytes are not a state, have an unknown format, or are damaged.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let short = || DecodeError::Short(bytes.len());
        let (magic, rest) = bytes.split_first_chunk::<8>().ok_or_else(short)?;
        let (format, rest) = rest.split_first_chunk::<4>().ok_or_else(short)?;
        let (crc, body) = rest.split_first_chunk::<4>().ok_or_else(short)?;
        if *magic != MAGIC {
            return Err(DecodeError::Magic);
        }
        let format = u32::from_be_bytes(*format);
        if !(1..=FORMAT).contains(&format) {
            return Err(DecodeError::Format(format));
        }
        let expected = u32::from_be_bytes(*crc);
        let found = crc_fast::crc32_iscsi(body);
        if found != expected {
            return Err(DecodeError::Checksum { expected, found });
        }
        let decoded = match format {
            FORMAT => Self::decode_present_format(body),
            FORMAT_7 => postcard::take_from_bytes::<Self>(body),
            old => decode_old_format(old, body),
        };
        let (state, rest) = decoded.map_err(|error| DecodeError::Content(format!("{error:?}")))?;
        if !rest.is_empty() {
            return Err(DecodeError::Content(format!("{} bytes are left over", rest.len())));
        }
        // `encode` writes the present format exactly from the cluster's version 6 on.
        let format_suits_version = (format == FORMAT) == (state.version >= ClusterVersion::V6);
        if !state.is_consistent() || !format_suits_version {
            return Err(DecodeError::Content("its parts contradict each other".into()));
        }
        Ok(state)
    }

    /// Decodes the body of a state in the present format, and also returns the bytes that are left.
    fn decode_present_format(
        body: &[u8],
    ) -> Result<(Self, &[u8]), litefs_py_base::binary::DecodeError> {
        let ((mut state, saved), rest) = postcard::take_from_bytes::<(Self, _)>(body)?;
        let applications = Arc::make_mut(&mut state.applications);
        applications.set_saved_states(saved);
        if rest.is_empty() {
            return Ok((state, rest));
        }
        let (instances, rest) = postcard::take_from_bytes(rest)?;
        applications.set_instances(instances);
        Ok((state, rest))
    }
}

/// Reads the formats 1 to 6, each of which has added a part at the end. Also returns the bytes that are left.
fn decode_old_format(
    format: u32,
    body: &[u8],
) -> Result<(State, &[u8]), litefs_py_base::binary::DecodeError> {
    let mut parts = Parts { format, rest: body };
    let state = State {
        databases: parts.since(1)?,
        verdicts: parts.since(1)?,
        applied: parts.since(1)?,
        registry: parts.since(2)?,
        lease: parts.since(3)?,
        applications: parts.since(4)?,
        witness: parts.since(5)?,
        batches: parts.since(6)?,
        ..State::default()
    };
    Ok((state, parts.rest))
}

/// Reads the parts of a state in an old format, one after the other.
struct Parts<'a> {
    format: u32,
    rest: &'a [u8],
}

impl Parts<'_> {
    /// Reads the next part, which exists since this format. An earlier format gives the part's default.
    fn since<T: DeserializeOwned + Default>(
        &mut self,
        format: u32,
    ) -> Result<T, litefs_py_base::binary::DecodeError> {
        if self.format < format {
            return Ok(T::default());
        }
        let (part, rest) = postcard::take_from_bytes(self.rest)?;
        self.rest = rest;
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::cluster::{
        Authority, Change, Command, Commit, IntendedRole, LeaseChange, Node, Payload,
        RootCertificate, Rotation, SessionEnd,
    };
    use litefs_py_base::{
        Boot, Checksum, ClusterVersion, DatabaseName, EntryId, NodeId, Position, TransactionId,
        Txid,
    };

    fn state() -> State {
        let mut state = State::default();
        let id = |sequence| TransactionId { node: NodeId(2), boot: Boot(3), sequence };
        state.apply_command(
            EntryId { term: 4, index: 300 },
            &Command::Commit(Commit {
                id: id(1),
                database: DatabaseName::new("app.db").unwrap(),
                incarnation: None,
                base: Position::EMPTY,
                new: Position { txid: Txid(1), checksum: Checksum(Checksum::FLAG | 5) },
                page_size: 4096,
                pages: 2,
                payload: Payload::Inline(Bytes::new()),
            }),
        );
        state.apply_command(EntryId { term: 4, index: 301 }, &Command::Abandon { id: id(2) });
        state
    }

    /// Prepends a header with the correct checksum to any content.
    fn sealed(body: &[u8]) -> Vec<u8> {
        sealed_as(FORMAT_7, body)
    }

    fn sealed_as(version: u32, body: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::from(MAGIC);
        bytes.extend(version.to_be_bytes());
        bytes.extend(crc_fast::crc32_iscsi(body).to_be_bytes());
        bytes.extend(body);
        bytes
    }

    /// Every release must read the bytes of all earlier ones.
    #[test]
    fn the_format_of_version_1_is_unchanged() {
        assert_eq!(State::decode(&VERSION_1), Ok(state()));
    }
    #[rustfmt::skip]
    const VERSION_1: [u8; 59] = [
        0x4c, 0x46, 0x53, 0x50, 0x59, 0x43, 0x53, 0x54, 0x00, 0x00, 0x00, 0x01, 0xb3, 0x66, 0xff, 0x96,
        0x01, 0x06, 0x61, 0x70, 0x70, 0x2e, 0x64, 0x62, 0xac, 0x02, 0x01, 0x85, 0x80, 0x80, 0x80, 0x80,
        0x80, 0x80, 0x80, 0x80, 0x01, 0x80, 0x20, 0x02, 0xac, 0x02, 0x01, 0x02, 0x02, 0x03, 0x01, 0x00,
        0xac, 0x02, 0xac, 0x02, 0x03, 0x02, 0x01, 0x03, 0x04, 0xad, 0x02,
    ];

    #[test]
    fn the_format_of_version_2_is_unchanged() {
        let mut state = state();
        let token = Change::CreateToken {
            id: "ab".into(),
            secret_sha256: [1; 32],
            expires: 300,
            role: IntendedRole::Learner,
            now: 1,
        };
        state.apply_change(EntryId { term: 4, index: 302 }, &token).unwrap();
        let admit = Change::Admit {
            token: "ab".into(),
            key_sha256: [2; 32],
            node: NodeId(4),
            name: "n4".into(),
            address: "h:1".into(),
            now: 2,
        };
        state.apply_change(EntryId { term: 4, index: 303 }, &admit).unwrap();
        let root =
            |name: &str| RootCertificate { certificate_pem: name.into(), key_pem: "k".into() };
        let rotation = Some(Rotation::Spreading { next: root("b") });
        let authority = Authority { signs: root("a"), rotation };
        state
            .apply_change(EntryId { term: 4, index: 304 }, &Change::ReplaceAuthority(authority))
            .unwrap();
        assert_eq!(State::decode(&VERSION_2), Ok(state.clone()));
        // Missing or extra bytes are noticed even if the checksum is correct.
        let body = &VERSION_2[HEADER..];
        for len in 0..body.len() {
            let cut = sealed_as(2, &body[..len]);
            assert!(State::decode(&cut).is_err(), "cut at {len}");
        }
    }
    #[rustfmt::skip]
    const VERSION_2: [u8; 153] = [
        0x4c, 0x46, 0x53, 0x50, 0x59, 0x43, 0x53, 0x54, 0x00, 0x00, 0x00, 0x02, 0xbb, 0x6b, 0xa8, 0x91,
        0x01, 0x06, 0x61, 0x70, 0x70, 0x2e, 0x64, 0x62, 0xac, 0x02, 0x01, 0x85, 0x80, 0x80, 0x80, 0x80,
        0x80, 0x80, 0x80, 0x80, 0x01, 0x80, 0x20, 0x02, 0xac, 0x02, 0x01, 0x02, 0x02, 0x03, 0x01, 0x00,
        0xac, 0x02, 0xac, 0x02, 0x03, 0x02, 0x01, 0x03, 0x04, 0xb0, 0x02, 0x01, 0x04, 0x02, 0x6e, 0x34,
        0x03, 0x68, 0x3a, 0x31, 0x01, 0x01, 0x02, 0x61, 0x62, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01,
        0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01,
        0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0x01, 0xac, 0x02, 0x01, 0x01, 0x04, 0x02, 0x02,
        0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02,
        0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x02, 0x01, 0x01,
        0x61, 0x01, 0x6b, 0x01, 0x00, 0x01, 0x62, 0x01, 0x6b,
    ];

    #[test]
    fn the_format_of_version_3_is_unchanged() {
        let mut state = state();
        let session = || "s".to_owned();
        let changes = [
            LeaseChange::Identify { cluster_id: "LFSC".into() },
            LeaseChange::Choose { node: NodeId(1), requested_by: None },
            LeaseChange::Acquire { node: NodeId(1), session: session(), ttl_ms: 3000, now_ms: 5 },
            LeaseChange::End {
                node: NodeId(1),
                session: session(),
                end: SessionEnd::Died,
                now_ms: 6,
            },
            LeaseChange::Choose { node: NodeId(2), requested_by: Some("n".into()) },
            LeaseChange::Acquire { node: NodeId(2), session: session(), ttl_ms: 3000, now_ms: 7 },
            LeaseChange::Choose { node: NodeId(1), requested_by: Some("m".into()) },
        ];
        for (index, change) in (302..).zip(changes) {
            state.apply_change(EntryId { term: 4, index }, &Change::Lease(change)).unwrap();
        }
        assert_eq!(State::decode(&VERSION_3), Ok(state.clone()));
        let body = &VERSION_3[HEADER..];
        for len in 0..body.len() {
            assert!(State::decode(&sealed_as(3, &body[..len])).is_err(), "cut at {len}");
        }
        state
            .apply_change(
                EntryId { term: 4, index: 310 },
                &Change::Lease(LeaseChange::End {
                    node: NodeId(2),
                    session: session(),
                    end: SessionEnd::Hung,
                    now_ms: 9,
                }),
            )
            .unwrap();
        assert_eq!(State::decode(&state.encode()), Ok(state), "also while it is free");
    }
    #[rustfmt::skip]
    const VERSION_3: [u8; 101] = [
        0x4c, 0x46, 0x53, 0x50, 0x59, 0x43, 0x53, 0x54, 0x00, 0x00, 0x00, 0x03, 0xb7, 0x40, 0xa4, 0x51,
        0x01, 0x06, 0x61, 0x70, 0x70, 0x2e, 0x64, 0x62, 0xac, 0x02, 0x01, 0x85, 0x80, 0x80, 0x80, 0x80,
        0x80, 0x80, 0x80, 0x80, 0x01, 0x80, 0x20, 0x02, 0xac, 0x02, 0x01, 0x02, 0x02, 0x03, 0x01, 0x00,
        0xac, 0x02, 0xac, 0x02, 0x03, 0x02, 0x01, 0x03, 0x04, 0xb4, 0x02, 0x00, 0x00, 0x00, 0x01, 0x04,
        0x4c, 0x46, 0x53, 0x43, 0x01, 0x01, 0x01, 0x01, 0x6d, 0x01, 0x02, 0x01, 0x73, 0xb8, 0x17, 0x02,
        0x00, 0x02, 0x02, 0x01, 0x01, 0x05, 0x00, 0x00, 0x00, 0x00, 0x02, 0x02, 0x07, 0x01, 0x01, 0x01,
        0x00, 0x01, 0x01, 0x6e, 0x01,
    ];

    #[test]
    fn the_formats_4_to_6_each_have_one_more_part() {
        let mut state = state();
        let witness =
            crate::cluster::WitnessRegistration { id: 7, address: "w:1".into(), token: "t".into() };
        let without = state.clone();
        state.apply_change(state.applied(), &Change::SetWitness(Some(witness))).unwrap();
        let State { databases, verdicts, applied, registry, lease, applications, .. } = &state;
        let format_6 = (databases, verdicts, applied, registry, lease, applications);
        let format_6 = postcard::to_vec(&(format_6, &state.witness, &state.batches)).unwrap();
        let format_5 = format_6.strip_suffix(&[0]).unwrap();
        let format_4 = format_5.strip_suffix(b"\x01\x07\x03w:1\x01t").unwrap();
        assert_eq!(State::decode(&sealed_as(4, format_4)), Ok(without));
        assert_eq!(State::decode(&sealed_as(5, format_5)), Ok(state.clone()));
        assert_eq!(State::decode(&sealed_as(6, &format_6)), Ok(state));
    }

    #[test]
    fn the_version_is_stored_and_never_falls() {
        let mut state = state();
        let leaving = Change::Register { node: NodeId(2), record: Node::leaving("n".into()) };
        state.apply_change(state.applied(), &leaving).unwrap();
        let registry = [1, 2, 1, b'n', 0, 0, 0, 0];
        let before = state.encode();
        assert_eq!((state.version(), before[11]), (ClusterVersion::V4, 7));
        assert!(before[HEADER..].starts_with(&[&VERSION_1[HEADER..], &registry].concat()));
        assert_eq!(State::decode(&before), Ok(state.clone()));

        for version in [ClusterVersion::V5, ClusterVersion::V4] {
            state
                .apply_change(
                    state.applied(),
                    &Change::RaiseVersion { version, imported: Box::default() },
                )
                .unwrap();
            assert_eq!((state.version(), state.encode()[11]), (ClusterVersion::V5, 7));
            assert_eq!(State::decode(&state.encode()), Ok(state.clone()));
        }
    }

    #[test]
    fn other_bytes_are_refused_with_the_reason() {
        let good = state().encode();
        assert_eq!(State::decode(&good), Ok(state()));
        assert_eq!(State::decode(&good[..15]), Err(DecodeError::Short(15)));
        let mut bytes = good.clone();
        bytes[0] = b'X';
        assert_eq!(State::decode(&bytes), Err(DecodeError::Magic));
        let mut bytes = good.clone();
        bytes[11] = 9;
        assert_eq!(State::decode(&bytes), Err(DecodeError::Format(9)));

        let mut body = good[HEADER..].to_vec();
        body.push(0);
        assert!(matches!(State::decode(&sealed(&body)), Err(DecodeError::Content(_))));
        // A map that claims 2^63 entries and has none.
        let huge = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x7f];
        assert!(matches!(State::decode(&sealed(&huge)), Err(DecodeError::Content(_))));
        // The database's last entry lies beyond the last that was applied.
        let mut body = VERSION_1[HEADER..].to_vec();
        let end = body.len() - 2;
        body[end] = 0;
        body.truncate(end + 1);
        assert!(matches!(State::decode(&sealed_as(1, &body)), Err(DecodeError::Content(_))));
    }

    #[test]
    fn every_damaged_bit_and_every_cut_is_noticed() {
        let good = state().encode();
        for bit in 0..good.len() * 8 {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(State::decode(&bytes).is_err(), "bit {bit}");
        }
        for len in 0..good.len() {
            assert!(State::decode(&good[..len]).is_err(), "cut at {len}");
        }
    }

    proptest! {
        /// No content causes a panic, and any accepted state survives a round trip.
        #[test]
        fn any_content_is_an_error_or_a_state(
            body in prop::collection::vec(any::<u8>(), 0..200),
            change in any::<(prop::sample::Index, u8)>(),
        ) {
            let mut near = state().encode()[HEADER..].to_vec();
            *change.0.get_mut(&mut near) = change.1;
            for content in [body, near] {
                if let Ok(state) = State::decode(&sealed(&content)) {
                    prop_assert_eq!(State::decode(&state.encode()), Ok(state));
                }
            }
        }
    }
}
