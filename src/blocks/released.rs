//! Finds the replaced content of files that no node needs any more, so that it can be deleted early.
//!
//! When a file is overwritten or removed, its old content stays for two minutes, because a program on some node may
//! still be reading it. To free the space sooner, each node lists the old content that it does not need, and so
//! *releases* it ([`Blocks::set_released`]). The leader deletes what all members have released
//! ([`Blocks::released_by_all`]). The crate `files` makes these lists, whose items are rows of its replicated database.
//! This module only stores and exchanges them.
//!
//! # Rules
//!
//! - **Early deletion needs every member.** Old content is deleted before the two minutes are over only if every member
//!   has seen that no file uses it, and needs it neither for an open file nor for a reader such as the backup
//!   ([decision](../../docs/internals/decisions/replaced-content.md)). Without this, a download on one node would break
//!   off when another node replaces the file.

use std::sync::Arc;

use futures::future::join_all;

use super::shared::Blocks;
use super::wire::{Answer, Released, Request};
use litefs_py_base::NodeId;

/// The most rows that a node reports as released, because the report has to fit into one network frame. Further rows
/// follow in later reports, when the leader has deleted these.
const ROWS_MAX: usize = 32_768;

impl Blocks {
    /// Replaces the list of the old content that this node does not need.
    pub fn set_released(&self, rows: Released) {
        *self.released.lock() = rows.into_iter().take(ROWS_MAX).collect();
    }

    /// Returns the rows that this node and all of `others` have released. The result is empty if any of them does not
    /// answer. Works with any executor.
    pub async fn released_by_all(self: &Arc<Self>, others: Vec<NodeId>) -> Released {
        let ask = |node| {
            let peer = self.peer(node);
            self.runtime.spawn(async move { peer.ask(&Request::Released, None).await })
        };
        let mut by_all = self.released.lock().clone();
        for answer in join_all(others.into_iter().map(ask)).await {
            match answer {
                Ok(Ok((Answer::Released(rows), _))) => by_all.retain(|row| rows.contains(row)),
                _ => by_all.clear(),
            }
        }
        by_all
    }
}
