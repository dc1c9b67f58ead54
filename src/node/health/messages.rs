//! What nodes tell each other about their health, in JSON.

use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::safety::{Condition, NoCondition};
use crate::standing::{Message, Standing};
use litefs_py_logic::cluster::Fingerprint;
use litefs_py_mesh::calls;

calls! {
    /// How are you?
    pub HealthCall = 92: Json<Question> => Json<Answer>;
}

/// A node whose health does not change answers after this time, which shows that it is not silent.
pub const HOLD_TIME: Duration = Duration::from_secs(4);

/// A smaller change of a node's room is no news.
const ROOM_STEP_BYTES: u64 = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    Now,
    /// Hold the question until your health no longer has this stamp.
    Change(u64),
    /// First catch up, write to your disk, have the witness write, and read the backup's targets.
    Exercise,
}

/// The fields beside `health` change all the time, so each answer has them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Answer {
    /// `None`: it has not changed.
    pub health: Option<Health>,
    pub stamp: u64,
    /// How long the node has taken to answer.
    pub held_ms: u64,
    pub sync_ms: u64,
    pub unix_ms: i64,
    pub witness_unix_ms: Option<i64>,
    pub data: Fingerprint,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Health {
    pub message: Message,
    pub condition: Result<Condition, NoCondition>,
}

impl Health {
    /// A hash of all that is worth sending. Only the node that has made it compares it.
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
