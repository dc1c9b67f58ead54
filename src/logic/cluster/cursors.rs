//! How far the webhooks have got. Only a leader moves a cursor, and only after the acknowledgement.

use std::collections::BTreeMap;

/// The id of the last event that each webhook has acknowledged, by its URL.
pub type Cursors = BTreeMap<String, u64>;
