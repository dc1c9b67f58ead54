//! Measures what the [pace](crate::pace) depends on, and makes writers keep it.

use std::time::{Duration, Instant};

use super::error::Result;
use super::space::room_for_content;
use super::tree::Tree;

/// How often a waiting writer looks whether the room has come back.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Tree {
    pub fn adjust_pace(&self) -> Result<()> {
        if !self.exists() {
            return Ok(());
        }
        let (waiting_bytes, room_bytes) =
            self.waiting_and_room().inspect_err(|_| self.pace.lift())?;
        self.pace.adjust(waiting_bytes, room_bytes, self.expiry);
        Ok(())
    }

    fn waiting_and_room(&self) -> Result<(u64, u64)> {
        let (waiting_bytes, tree_bytes) = self.read_folded(|tables| {
            let waiting = tables.unused_rows().replaced_bytes()? + tables.pages().spare_bytes()?;
            Ok((waiting, tables.pages().bytes()?))
        })?;
        let limit = self.size_limit.lock().clone();
        Ok((waiting_bytes, room_for_content(&self.directory, limit, tree_bytes)?))
    }

    /// Returns when a write of this size has its turn.
    pub async fn keep_pace(&self, bytes: usize) {
        let turn = self.pace.take_turn(bytes);
        while let Some(left) = turn.and_then(|turn| turn.checked_duration_since(Instant::now()))
            && self.pace.is_limited()
            && !self.is_stopped()
        {
            self.sleep(left.min(POLL_INTERVAL)).await;
        }
    }
}
