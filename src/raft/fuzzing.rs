//! The fuzz targets for everything that Raft decodes: messages of other nodes, the log, and the *state file*, which has
//! the replicated state as of one entry.
//!
//! Each target takes any bytes, and panics if it finds a fault. The function with its name in the plural returns its seed
//! inputs, as [`wires`] does for [`wire`].

#![allow(clippy::missing_panics_doc)] // a panic is what is looked for

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::snapshot::messages::{Part, Reply, Request};
use super::types::Member;
use super::wire::{
    WireAppend, WireAppended, WireEntry, WireMembership, WireMeta, WirePayload, WireTransfer,
    WireTransferred, WireVote, WireVoteRequest, WireVoteResponse, decode, decode_body, encode,
    encode_body,
};
use crate::snapshot::messages::{DatabaseHeader, Offer};
use crate::state_file;
use litefs_py_base::{
    Boot, Checksum, DatabaseName, EntryId, Incarnation, NodeId, Position, TransactionId, Txid,
};
use litefs_py_logic::cluster::{Change, Command, State};

pub use super::log::fuzzing::{log, logs, record, records};

/// Decodes a value, and checks that it survives encoding and decoding. Returns `None` if the bytes are no such value.
/// This compares the encodings, because not all types can be compared.
fn round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value: T = decode("fuzzed bytes", bytes).ok()?;
    let written = encode(&value);
    let read = decode::<T>("what was written", &written);
    assert!(read.is_ok(), "what was written cannot be read");
    assert!(read.is_ok_and(|read| encode(&read) == written));
    Some(value)
}

/// Fuzzes Raft's messages. The first byte selects the type of the message.
pub fn wire(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match kind % 7 {
        0 => {
            for entry in
                round_trip::<WireAppend>(bytes).into_iter().flat_map(|append| append.entries)
            {
                if let Ok(ours) = entry.clone().into_openraft() {
                    assert_eq!(WireEntry::from_openraft(&ours).id, entry.id);
                }
            }
        }
        1 => drop(round_trip::<WireAppended>(bytes)),
        2 => drop(round_trip::<WireVoteRequest>(bytes)),
        3 => drop(round_trip::<WireVoteResponse>(bytes)),
        4 => drop(round_trip::<WireTransfer>(bytes)),
        5 => drop(round_trip::<WireTransferred>(bytes)),
        _ => {
            if let Some(meta) = round_trip::<WireMeta>(bytes) {
                let _ = meta.membership();
            }
        }
    }
}

/// The seed inputs of [`wire`].
pub fn wires() -> Vec<Vec<u8>> {
    let vote = WireVote { term: 3, node: 1, committed: true };
    let last = Some(EntryId { term: 2, index: 300 });
    let append = WireAppend {
        vote,
        previous: last,
        commit: last,
        entries: vec![entry(301), entry(302)],
        quiet: false,
    };
    let request = WireVoteRequest { vote, last, transfer: false };
    let meta = WireMeta { applied: last, membership_entry: last, membership: membership() };
    [(0, encode(&append)), (2, encode(&request)), (6, encode(&meta))]
        .into_iter()
        .map(|(kind, bytes)| [&[kind][..], &bytes].concat())
        .collect()
}

fn membership() -> WireMembership {
    let member = Member { name: "n1".into(), address: "10.0.0.1:4321".into() };
    WireMembership { voters: vec![[1].into()], members: [(1, member)].into() }
}

/// Returns a sample entry with this index, which also selects its kind.
pub fn entry(index: u64) -> WireEntry {
    let id = TransactionId { node: NodeId(1), boot: Boot(2), sequence: index };
    let payload = match index % 4 {
        0 => WirePayload::Blank,
        3 => WirePayload::Change(Change::RevokeToken { id: "ab".into() }),
        1 => WirePayload::Command(Command::Abandon { id }),
        _ => WirePayload::Membership(membership()),
    };
    WireEntry { id: EntryId { term: 3, index }, payload }
}

/// Fuzzes the messages of a stream that carries a snapshot or a database.
pub fn snapshot(bytes: &[u8]) {
    drop(round_trip::<Request>(bytes));
    drop(round_trip::<Part>(bytes));
    drop(round_trip::<Reply>(bytes));
}

/// The seed inputs of [`snapshot`].
pub fn snapshots() -> Vec<Vec<u8>> {
    let header = DatabaseName::new("app.db").map(|name| {
        let header = DatabaseHeader { name, incarnation: Incarnation(5), index: 70 };
        let offer = Offer {
            header: header.clone(),
            page_size: 4096,
            pages: 3,
            position: Position { txid: Txid(9), checksum: Checksum(Checksum::FLAG | 5) },
        };
        [encode(&Request::Database(header)), encode(&Part::Offer(offer))]
    });
    let vote = WireVote { term: 3, node: 1, committed: true };
    let request = Request::Snapshot { vote, meta: WireMeta::default() };
    let others = [
        encode(&request),
        encode(&Part::Chunk(Bytes::from_static(b"bytes"))),
        encode(&Part::Failed("a reason".into())),
        encode(&Reply::Installed(vote)),
        encode(&Part::Round { last: true }),
        encode(&Part::Pages { numbers: vec![1, 3], lz4: Bytes::from_static(b"pages") }),
        encode(&Reply::Ready),
        encode(&Reply::Missing(Bytes::from_static(&[5]))),
        encode(&Reply::RoundReceived),
    ];
    header.into_iter().flatten().chain(others).map(Vec::from).collect()
}

/// Fuzzes the state file, with the bytes as they are, and as the content of a file with a valid header and checksum.
pub fn state(bytes: &[u8]) {
    let check = |bytes: &[u8]| {
        if let Ok((meta, state)) = state_file::decode("state".as_ref(), bytes) {
            let again = state_file::decode("state".as_ref(), &state_file::encode(&meta, &state));
            assert!(again.is_ok_and(|again| again == (meta, state)));
        }
    };
    check(bytes);
    // Keep the magic and the version (12 bytes) of a valid file, and append the checksum of the bytes and the bytes.
    let mut sealed = state_file::encode(&WireMeta::default(), &State::default());
    sealed.truncate(12);
    sealed.extend(crc_fast::crc32_iscsi(bytes).to_be_bytes());
    sealed.extend(bytes);
    check(&sealed);
    // Decode one half as the metadata, and the other as the state, for which `sealed` adds a valid header. If both are
    // valid, a file that is made of them has to pass the check.
    let (meta, content) = bytes.split_at(bytes.len() / 2);
    if let Ok(meta) = decode_body::<WireMeta>("a position", meta)
        && let Ok(state) = State::decode(&litefs_py_logic::cluster::fuzzing::sealed(content))
    {
        check(&state_file::encode(&meta, &state));
    }
}

/// The seed inputs of [`state`]: a state file, the content of one, and its metadata.
pub fn states() -> Vec<Vec<u8>> {
    let applied = Some(EntryId { term: 2, index: 300 });
    let meta = WireMeta { applied, membership_entry: None, membership: membership() };
    let mut state = State::default();
    state.skip(EntryId { term: 2, index: 300 });
    let whole = state_file::encode(&meta, &state);
    // The content follows the magic, the version and the checksum.
    let content = whole.get(16..).unwrap_or_default().to_vec();
    vec![whole, content, encode_body(&meta)]
}
