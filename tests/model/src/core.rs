//! The part of the program's `core` room that `cluster` and the gate use, compiled unchanged.

#[path = "../../../src/core/report/applications.rs"]
pub mod applications;
#[path = "../../../src/core/report/history.rs"]
pub mod history;
#[path = "../../../src/core/ids.rs"]
pub mod ids;
#[path = "../../../src/core/ports.rs"]
pub mod ports;
#[path = "../../../src/core/position.rs"]
pub mod position;

pub use ids::{Boot, DatabaseName, EntryId, Incarnation, NameError, NodeId, TransactionId};
pub use position::{Checksum, Position, Txid};
