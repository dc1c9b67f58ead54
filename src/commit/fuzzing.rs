//! Fuzzes the decoding of the write path's requests and answers.

#![allow(clippy::missing_panics_doc)] // a panic is what is looked for

use std::fmt::Debug;

use crate::consensus::rpc::{
    AnnounceCall, AnnounceRecordsCall, CommitTimeCall, HeldCall, LockAnswer, LockCall, LockTicket,
    ProposeCall, RecallCall, StageCall, UnlockCall, UsageCall, WaitedForCall, WriterCall,
};
use litefs_py_base::{Boot, DatabaseName, NodeId, TransactionId};
use litefs_py_logic::cluster::{Command, Ticket};
use litefs_py_mesh::Call;

/// Checks that whatever decodes from these bytes, as any call's request or answer, survives another round trip.
pub fn rpc(bytes: &[u8]) {
    round_trip::<ProposeCall>(bytes);
    round_trip::<LockCall>(bytes);
    round_trip::<UnlockCall>(bytes);
    round_trip::<RecallCall>(bytes);
    round_trip::<HeldCall>(bytes);
    round_trip::<StageCall>(bytes);
    round_trip::<WriterCall>(bytes);
    round_trip::<WaitedForCall>(bytes);
    round_trip::<UsageCall>(bytes);
    round_trip::<AnnounceCall>(bytes);
    round_trip::<CommitTimeCall>(bytes);
    round_trip::<AnnounceRecordsCall>(bytes);
}

fn round_trip<C: Call<Request: PartialEq + Debug, Answer: PartialEq + Debug>>(bytes: &[u8]) {
    if let Ok(request) = C::read_request(bytes) {
        let again = C::write_request(&request).ok().and_then(|bytes| C::read_request(&bytes).ok());
        assert_eq!(again, Some(request));
    }
    if let Ok(answer) = C::read_answer(bytes) {
        let again = C::write_answer(&answer).ok().and_then(|bytes| C::read_answer(&bytes).ok());
        assert_eq!(again, Some(answer));
    }
}

/// Returns valid messages, as seeds for the fuzzer.
pub fn rpcs() -> Vec<Vec<u8>> {
    let id = TransactionId { node: NodeId(1), boot: Boot(2), sequence: 3 };
    let ticket = Ticket { boot: Boot(2), number: 9 };
    let Ok(database) = DatabaseName::new("app.db") else { return Vec::new() };
    let messages = [
        ProposeCall::write_request(&(4, Command::Abandon { id })).ok(),
        LockCall::write_request(&LockTicket { term: 3, database: database.clone(), ticket }).ok(),
        HeldCall::write_request(&u64::MAX).ok(),
        LockCall::write_answer(&LockAnswer::Granted { index: 77 }).ok(),
        HeldCall::write_answer(&vec![(database, ticket)]).ok(),
    ];
    messages.into_iter().flatten().map(Vec::from).collect()
}
