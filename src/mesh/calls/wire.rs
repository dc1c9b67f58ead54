//! The wire format of remote procedure calls between nodes. Each [`Message`] is one frame of an `rpc` connection, on
//! which only the node that connected makes calls.
//!
//! A frame begins with its kind (1 byte). A *call* continues with its id (8 bytes, big-endian), the
//! method (1 byte) and the request; an *answer*, a *failure* (a text) and *busy* with the id and
//! their body. Both sides send *pings*, which have no content and no answer.

use bytes::{Buf, Bytes};

use crate::HandlerError;

const CALL: u8 = 1;
const ANSWER: u8 = 2;
const FAILURE: u8 = 3;
const BUSY: u8 = 4;
const PING: u8 = 5;

/// The most bytes before the body of a message.
pub const HEAD_MAX: usize = 10;

/// A request, one of the three kinds of answer to it, or a ping. `id` connects an answer to its call. `Busy` says that
/// the call was not carried out, because too many others are running.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    Call { id: u64, method: u8, request: Bytes },
    Answer { id: u64, body: Bytes },
    Failure { id: u64, text: Bytes },
    Busy { id: u64 },
    Ping,
}

impl Message {
    /// Returns a buffer with the header, the length of that header, and the body, which is not copied.
    pub fn encode(&self) -> ([u8; HEAD_MAX], usize, &[u8]) {
        let mut head = [0; HEAD_MAX];
        let (kind, id, body): (u8, Option<u64>, &[u8]) = match self {
            Message::Call { id, method, request } => {
                head[9] = *method;
                (CALL, Some(*id), request)
            }
            Message::Answer { id, body } => (ANSWER, Some(*id), body),
            Message::Failure { id, text } => (FAILURE, Some(*id), text),
            Message::Busy { id } => (BUSY, Some(*id), &[]),
            Message::Ping => (PING, None, &[]),
        };
        head[0] = kind;
        if let Some(id) = id {
            head[1..9].copy_from_slice(&id.to_be_bytes());
        }
        let len = match (kind, id) {
            (CALL, _) => 10,
            (_, Some(_)) => 9,
            (_, None) => 1,
        };
        (head, len, body)
    }

    /// Parses a frame. Returns `None` if it is not a message of this protocol.
    pub fn decode(mut frame: Bytes) -> Option<Message> {
        let kind = frame.try_get_u8().ok()?;
        if kind == PING {
            return Some(Message::Ping);
        }
        let id = frame.try_get_u64().ok()?;
        match kind {
            CALL => {
                let method = frame.try_get_u8().ok()?;
                Some(Message::Call { id, method, request: frame })
            }
            ANSWER => Some(Message::Answer { id, body: frame }),
            FAILURE => Some(Message::Failure { id, text: frame }),
            BUSY => Some(Message::Busy { id }),
            _ => None,
        }
    }
}

/// Returns the failure text with which a node answers a method that it does not know, because it runs another release or
/// replication engine. These words are part of the wire format, so that the caller can tell them from other failures.
#[must_use]
pub fn unknown_method(method: u8) -> String {
    HandlerError::UnknownMethod(method).to_string()
}

/// Whether a node answered that it does not know this method. A reason may follow after a colon.
pub fn is_unknown_method(answer: &str, method: u8) -> bool {
    let rest = answer.strip_prefix(&unknown_method(method));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message() -> impl Strategy<Value = Message> {
        let body = || proptest::collection::vec(any::<u8>(), 0..100).prop_map(Bytes::from);
        prop_oneof![
            (any::<u64>(), any::<u8>(), body()).prop_map(|(id, method, request)| Message::Call {
                id,
                method,
                request
            }),
            (any::<u64>(), body()).prop_map(|(id, body)| Message::Answer { id, body }),
            (any::<u64>(), body()).prop_map(|(id, text)| Message::Failure { id, text }),
            any::<u64>().prop_map(|id| Message::Busy { id }),
            Just(Message::Ping),
        ]
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(message in message()) {
            let (head, len, body) = message.encode();
            let frame = [&head[..len], body].concat();
            prop_assert_eq!(Message::decode(frame.into()), Some(message));
        }

        #[test]
        fn any_bytes_are_survived(bytes in proptest::collection::vec(any::<u8>(), 0..30)) {
            let _ = Message::decode(bytes.into());
        }
    }

    #[test]
    fn only_the_answer_about_this_method_is_recognised() {
        assert!(is_unknown_method("there is no method 68", 68));
        assert!(is_unknown_method("there is no method 74: the engine is embedded", 74));
        assert!(!is_unknown_method("there is no method 68", 6));
        assert!(!is_unknown_method("there is no method 6", 68));
        assert!(!is_unknown_method("no quorum answered, whatever the method", 68));
    }
}
