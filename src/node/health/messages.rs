//! The messages in which nodes tell each other about their health, in JSON.
//!
//! Each node long-polls each other one with a [`HealthCall`]. A member's [`Health`] has two halves: the [`NodeInfo`], which
//! it knows without waiting for its disk, and the [`Condition`], which it has to measure. The *stamp* is a hash of both,
//! with which a poll says what it knows already. The *tree* is the internal database that stores the ordinary files.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::safety::{Condition, NoCondition};
use crate::standing::{Message, Standing};
use litefs_py_logic::cluster::Fingerprint;
use litefs_py_mesh::calls;

calls! {
    /// Asks a node for its health.
    pub HealthCall = 92: Json<Question> => Json<Answer>;
}

/// How long a node holds a long poll while its health does not change. It then answers, to show that it is alive.
pub const HOLD_TIME: Duration = Duration::from_secs(4);

/// The stamp counts a node's capacity in steps of this size, so that small changes do not end a long poll.
const ROOM_STEP_BYTES: u64 = 256 << 10;

/// When and how thoroughly a node is to answer with its health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Answer at once.
    Now,
    /// Answer when the health no longer has this stamp, or after [`HOLD_TIME`].
    Change(u64),
    /// Run a self-test first: catch up with the log, write to the disk, make the witness write, and read the backup's targets.
    Exercise,
}

/// The response to a [`HealthCall`]. The fields beside `health` change all the time, so each response has them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    /// `None` if the health still has the stamp of the request.
    pub health: Option<Health>,
    pub stamp: u64,
    /// How long the node has taken to answer.
    pub held_ms: u64,
    /// How long a sync of its disk takes.
    pub sync_ms: u64,
    /// The time by its clock, and by that of a witness that votes.
    pub unix_ms: i64,
    pub witness_unix_ms: Option<i64>,
    /// Its last log entry, with a digest of its databases at that entry.
    pub data: Fingerprint,
}

/// The part of a node's health that is sent only when it has changed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Health {
    pub message: Message,
    pub condition: Result<Condition, NoCondition>,
}

impl Health {
    /// Hashes the health, without the figures that change all the time. Only the node that has made a stamp compares it, so the
    /// hash need not be stable between releases.
    pub fn stamp(&self) -> u64 {
        let mut health = self.clone();
        if let Some(Standing { room, disk, .. }) = &mut health.message.standing {
            if let Some(room) = room {
                room.tree_bytes_max /= ROOM_STEP_BYTES;
            }
            disk.sync_ms = 0;
        }
        let mut hasher = DefaultHasher::new();
        // These types have no value that JSON refuses.
        hasher.write(&serde_json::to_vec(&health).unwrap_or_default());
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::standing::{Restart, Room};
    use litefs_py_base::engine::DiskCondition;

    fn stamp(change: fn(&mut Standing, &mut Condition)) -> u64 {
        let mut standing = Standing {
            digests: BTreeMap::new(),
            has_files: true,
            restart: Restart::Possible,
            room: Some(Room { tree_bytes_max: 1 << 30, is_exhausted: false }),
            disk: DiskCondition { sync_ms: 3, fault: None },
        };
        let mut condition = Condition::default();
        change(&mut standing, &mut condition);
        let message = Message { standing: Some(standing), ..Message::default() };
        Health { message, condition: Ok(condition) }.stamp()
    }

    #[test]
    fn a_fault_is_news_and_noise_is_not() {
        let usual = stamp(|_, _| {});
        assert_eq!(usual, stamp(|it, _| it.disk.sync_ms = 9));
        assert_eq!(usual, stamp(|it, _| it.room.as_mut().unwrap().tree_bytes_max += 4096));
        assert_ne!(usual, stamp(|it, _| it.room.as_mut().unwrap().tree_bytes_max -= 1 << 20));
        assert_ne!(usual, stamp(|it, _| it.disk.fault = Some("full".into())));
        assert_ne!(usual, stamp(|_, it| it.blocks.missing_bytes = 1));
    }
}
