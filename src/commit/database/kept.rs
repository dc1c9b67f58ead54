//! What a daemon notes of the applications, so that the next one can go on with them ([`super::succession`]).

use std::collections::{BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::state::{Database, Opened, State};
use crate::commit::file_api::{Handle, Owner};
use crate::commit::gate::{ClusterLock, FileLocks, Hold};
use crate::core::{Position, TransactionId};
use crate::store;

/// What the applications have.
#[derive(Serialize)]
struct Users<'a> {
    locks: &'a FileLocks,
    hold: Option<&'a Hold>,
    /// On which the transaction under the hold is made.
    base: Option<Position>,
    cluster: ClusterLock,
    open: &'a HashMap<Handle, Opened>,
    backing_id: Option<u32>,
}

/// The same, as the next daemon reads it.
#[derive(Default, Deserialize)]
pub struct KeptUsers {
    pub locks: FileLocks,
    pub hold: Option<Hold>,
    pub base: Option<Position>,
    pub cluster: ClusterLock,
    pub open: HashMap<Handle, Opened>,
    pub backing_id: Option<u32>,
}

/// How far a change of the journal mode is. It follows the users; earlier daemons neither write nor read it.
#[derive(Default, Serialize, Deserialize)]
pub struct ModeChange {
    pub reads_without_wal: Option<Owner>,
    pub leaves_wal: Option<bool>,
}

/// The fenced handles come last. Earlier daemons neither write nor read them.
pub(super) fn read_users(
    bytes: &[u8],
) -> postcard::Result<(KeptUsers, ModeChange, BTreeSet<Handle>)> {
    if bytes.is_empty() {
        return Ok(Default::default());
    }
    let (users, rest) = postcard::take_from_bytes(bytes)?;
    let (change, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
    Ok((users, change, postcard::from_bytes(rest).unwrap_or_default()))
}

/// A transaction that was proposed, and where it leads to.
pub type Proposal = (TransactionId, Position);

pub(super) fn keep_proposal(store: &store::Database, id: TransactionId, new: Position) {
    let proposal: Proposal = (id, new);
    if let Ok(proposal) = postcard::to_allocvec(&proposal) {
        store.keep_proposal(&proposal);
    }
}

impl Database {
    /// Notes what the applications have. `is_first`: none had it open a moment ago.
    pub(in crate::commit) fn keep_users(&self, state: &mut State, is_first: bool) {
        if is_first && let Err(error) = self.store.begin_use() {
            tracing::debug!(database = %self.name, %error, "the next daemon will not know of its users");
        }
        // Two buffers take turns: this is done at each lock.
        let mut users = std::mem::take(&mut state.next_users);
        users.clear();
        if !state.open.is_empty() {
            let all = Users {
                locks: state.gate.locks(),
                hold: state.gate.hold.as_ref(),
                base: state.writing.as_ref().map(|writing| writing.base),
                cluster: state.gate.cluster,
                open: &state.open,
                backing_id: state.backing_id,
            };
            let change = ModeChange {
                reads_without_wal: state.reads_without_wal,
                leaves_wal: state.writing.as_ref().and_then(|writing| writing.leaves_wal),
            };
            users = match postcard::to_extend(&(all, change, &state.fenced), users) {
                Ok(users) => users,
                Err(error) => {
                    return tracing::error!(database = %self.name, %error, "its users were not kept");
                }
            };
        }
        if users != state.kept_users || is_first {
            self.store.keep_users(&users);
            std::mem::swap(&mut users, &mut state.kept_users);
        }
        state.next_users = users;
    }
}
