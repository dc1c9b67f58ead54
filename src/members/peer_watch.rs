//! Watches whether the other nodes' processes are alive, and tells Raft and the [`Arbiter`], which hands out the write
//! locks.
//!
//! A refused connection shows that a process is dead. Its write locks are freed unless its next daemon starts at once.
//! If it was the leader, nobody has to wait for its lease. A node that is only silent loses its locks after a timeout.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use litefs_py_base::NodeId;
use litefs_py_commit::{Arbiter, NODE_SILENT};
use litefs_py_mesh::{Mesh, PeerEvent, PeerEventKind};
use litefs_py_raft::RaftNode;

/// How often the node looks for peers that have been silent for too long.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Passes the changes of the connections on, until the node stops.
pub async fn watch_peers(mesh: Mesh, raft: Arc<RaftNode>, arbiter: Arc<Arbiter>) {
    let mut events = mesh.peer_events();
    let mut silent_since: HashMap<NodeId, Instant> = HashMap::new();
    loop {
        tokio::select! {
            event = events.recv() => match event {
                Ok(PeerEvent { node, kind: PeerEventKind::Up }) => {
                    silent_since.remove(&node);
                    arbiter.node_returned(node);
                    raft.peer_came_back(node);
                }
                Ok(PeerEvent { node, kind: PeerEventKind::Broken }) => {
                    silent_since.entry(node).or_insert_with(Instant::now);
                }
                Ok(PeerEvent { node, kind: PeerEventKind::Refused }) => {
                    silent_since.remove(&node);
                    arbiter.handle_daemon_exit(node);
                    raft.peer_died(node);
                }
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            },
            () = tokio::time::sleep(POLL_INTERVAL), if !silent_since.is_empty() => {
                silent_since.retain(|node, since| {
                    let lost = since.elapsed() >= NODE_SILENT;
                    if lost {
                        arbiter.handle_unreachable_node(*node);
                    }
                    !lost
                });
            }
        }
    }
}
