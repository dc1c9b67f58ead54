//! The fields of a draft's state, in the order in which they are stored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::stage::{Failure, Stage};
use super::state::{Change, Edits, Opener, Sharing};
use crate::tables::Entry;

/// A draft's state, as postcard. Version 1 ends before the field `version`.
#[derive(Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "it is a stored format")]
pub struct StoredDraft {
    pub entry: Entry,
    pub base_size: u64,
    pub change: Change,
    pub handles: BTreeMap<u64, bool>,
    pub(super) is_overdue: bool,
    pub(super) is_nameless: bool,
    pub(super) is_fenced: bool,
    pub(super) last_append: u64,
    pub openers: BTreeMap<u64, Opener>,
    pub path: Vec<u8>,
    pub(super) has_lost_writes: bool,
    pub edits: Edits,
    pub(super) has_new_permissions: bool,
    pub(super) has_found_no_room: bool,
    pub(super) has_new_name: bool,
    pub(super) version: u8,
    pub(super) sharing: Sharing,
}

impl StoredDraft {
    pub(super) fn stage(&self) -> Stage {
        let failure = if self.has_found_no_room { Failure::NoRoom } else { Failure::Other };
        let stage = if self.is_overdue { Stage::Overdue(failure) } else { Stage::Live };
        let stage = if self.is_fenced { stage.fenced() } else { stage };
        if self.is_nameless { stage.removed() } else { stage }
    }
}
