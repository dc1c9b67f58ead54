//! Fuzzing of everything that the mesh reads from other machines, before and after the handshake.

#![allow(clippy::missing_panics_doc)] // a panic is what is looked for

use bytes::Bytes;

use super::calls::wire::Message;
use super::greeting::{Answer, Hello, Process};
use super::identity::token::JoinToken;
use super::joining::{self, JoinAnswer, JoinRequest};
use crate::framing::frame::Decoder;
use litefs_py_base::NodeId;

const MAX: usize = 300;

/// Feeds the bytes to the frame decoder in pieces, whose size the first byte chooses.
pub fn frame(bytes: &[u8]) {
    let Some((&piece, bytes)) = bytes.split_first() else { return };
    let mut decoder = Decoder::new(MAX);
    let mut encoded = Vec::new();
    for piece in bytes.chunks(usize::from(piece) + 1) {
        decoder.room().extend_from_slice(piece);
        loop {
            match decoder.next() {
                Ok(Some(frame)) => {
                    assert!(frame.len() <= MAX);
                    encoded.extend((frame.len() as u32).to_be_bytes());
                    encoded.extend_from_slice(&frame);
                }
                Ok(None) => break,
                Err(_) => {
                    assert!(bytes.starts_with(&encoded));
                    return;
                }
            }
        }
        assert!(decoder.room().capacity() <= 1 << 17, "memory for what did not arrive");
    }
    assert!(bytes.starts_with(&encoded));
    assert_eq!(encoded.len() == bytes.len(), decoder.is_empty());
}

/// The seed inputs for [`frame`].
pub fn frames() -> Vec<Vec<u8>> {
    vec![[&[3][..], &[0, 0, 0, 2, 7, 7], &[0, 0, 0, 0], &[0, 0, 0, 9, 1]].concat()]
}

/// Decodes the bytes as a hello, as its answer, and as a message of an `rpc` connection.
pub fn message(bytes: &[u8]) {
    if let Some(hello) = Hello::decode(bytes) {
        assert_eq!(Hello::decode(&hello.encode()), Some(hello));
    }
    if let Some(answer) = Answer::decode(bytes) {
        assert_eq!(Answer::decode(&answer.encode()), Some(answer));
    }
    if let Some(message) = Message::decode(Bytes::copy_from_slice(bytes)) {
        let (head, len, body) = message.encode();
        let encoded = [head.get(..len).unwrap_or_default(), body].concat();
        assert!(bytes.starts_with(&encoded));
        assert_eq!(Message::decode(encoded.into()), Some(message));
    }
}

/// The seed inputs for [`message`].
pub fn messages() -> Vec<Vec<u8>> {
    let hello =
        Hello { from: NodeId(1), to: NodeId(2), members_index: Some(3), process: Process::own(4) };
    let request = Bytes::from_static(b"what");
    let call = Message::Call { id: 9, method: 64, request };
    let (head, len, body) = call.encode();
    vec![hello.encode().to_vec(), [head.get(..len).unwrap_or_default(), body].concat()]
}

/// Decodes the bytes as a token, and as the messages of a join, which anybody can send.
pub fn joining(bytes: &[u8]) {
    if let Ok(token) = String::from_utf8_lossy(bytes).parse::<JoinToken>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
    if let Some(request) = joining::decode_request(bytes) {
        assert_eq!(joining::decode_request(&joining::encode(&request)), Some(request));
    }
    if let Some(answer) = joining::decode::<JoinAnswer>(bytes) {
        assert_eq!(joining::decode(&joining::encode(&answer)), Some(answer));
    }
}

/// The seed inputs for [`joining()`].
pub fn joinings() -> Vec<Vec<u8>> {
    let request = JoinRequest {
        token_id: "0011223344556677".into(),
        secret: [7; 16],
        name: "n4".into(),
        address: "10.0.0.4:4321".into(),
        request_pem: "-----BEGIN CERTIFICATE REQUEST-----".into(),
        unix_ms: 1_700_000_000_000,
        engine: None,
    };
    let text = format!("lfs1.{}.{}.{}", "ab".repeat(32), request.token_id, "07".repeat(16));
    let refused = JoinAnswer::Refused("no".into());
    vec![text.into(), joining::encode(&request).to_vec(), joining::encode(&refused).to_vec()]
}
