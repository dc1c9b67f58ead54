//! Reads the states that earlier releases have stored.

use serde::de::DeserializeOwned;

use super::State;
use litefs_py_base::binary::DecodeError;

/// Reads the formats 1 to 6, each of which has added a part at the end. Also returns the bytes that are left.
pub(super) fn decode(format: u32, body: &[u8]) -> Result<(State, &[u8]), DecodeError> {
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

struct Parts<'a> {
    format: u32,
    rest: &'a [u8],
}

impl Parts<'_> {
    fn since<T: DeserializeOwned + Default>(&mut self, format: u32) -> Result<T, DecodeError> {
        if self.format < format {
            return Ok(T::default());
        }
        let (part, rest) = postcard::take_from_bytes(self.rest)?;
        self.rest = rest;
        Ok(part)
    }
}
