//! Reads the log's events from this node's backlog, or from another node's if this one has a gap.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::recorder::Recorder;
use litefs_py_base::console::{
    ApplicationPlace, ClusterState, DatabasePosition, Event, EventBatch, EventData, EventFilter,
    EventMember,
};
use litefs_py_base::{DatabaseName, Position};
use litefs_py_events::{Fact, Placement, Record, Records};
use litefs_py_members::Membership;
use litefs_py_members::methods::EVENTS;
use litefs_py_mesh::HandlerError;

/// How many events are read at once, and sent to a webhook in one request.
const BATCH_EVENTS_MAX: usize = 1000;

/// How long another node may take to answer, and the leader to say what is committed.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a member that does not answer is waited for, if no other one has the events.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the history may take to learn of a new leader.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(50);

pub struct EventSource {
    pub membership: Arc<Membership>,
    pub recorder: Arc<Recorder>,
}

impl EventSource {
    /// The id up to which the backlog is complete.
    pub fn last_id(&self) -> u64 {
        self.recorder.backlog.lock().until()
    }

    /// The present state as an event.
    pub fn state(&self, filter: &EventFilter, missed: bool) -> EventBatch {
        let (state, known) = (self.membership.raft.state(), self.membership.roster.now());
        let databases = state.databases().filter(|(name, _)| filter.has_database(name));
        let databases = databases.map(|(name, at)| DatabasePosition {
            database: name.clone(),
            incarnation: at.incarnation,
            position: at.position,
        });
        let members = known.members.iter().map(|(id, member)| EventMember {
            name: member.name.clone(),
            address: member.address.clone(),
            voter: known.voters.contains(id),
        });
        let all = state.applications();
        let applications = all.all().map(|(name, _)| self.place_of(Placement::of(name, all)));
        let (id, term) = (Some(state.applied().index), state.applied().term);
        let data = EventData::State(ClusterState {
            missed,
            databases: databases.collect(),
            term,
            leader: self.leader_of(term),
            members: members.collect(),
            applications: applications.collect(),
        });
        EventBatch { events: vec![Event { id, data }], cursor: id }
    }

    /// The id after which a client at this position of a database continues. `None` if the position is too old, or
    /// never existed.
    pub async fn id_of(&self, name: &DatabaseName, position: Position) -> Option<u64> {
        let find = || {
            let state = self.membership.raft.state();
            if state.database(name).is_some_and(|now| now.position == position) {
                return Some(state.applied().index);
            }
            self.recorder.backlog.lock().index_of(name, position)
        };
        if let found @ Some(_) = find() {
            return found;
        }
        // The client may have read it on a node that is ahead of this one.
        self.membership.databases.until_applied(ANSWER_TIMEOUT).await.ok()?;
        find()
    }

    /// Waits until the log has entries after an id, and returns their events. `None`: no node has these, or the id is
    /// from another history.
    pub async fn records_after(&self, id: u64) -> Option<Records> {
        let databases = &self.membership.databases;
        while id > databases.applied().borrow().index {
            match databases.until_applied(ANSWER_TIMEOUT).await {
                Ok(committed) if committed < id && self.last_id() < id => return None,
                _ => sleep(RETRY_DELAY).await,
            }
        }
        let applied = databases.applied().wait_for(|entry| entry.index > id).await.ok()?.index;
        let mut records = match self.own_records_after(id) {
            Some(records) => records,
            None => self.fetch_records_after(id).await?,
        };
        records.end_at(applied);
        Some(records)
    }

    fn own_records_after(&self, id: u64) -> Option<Records> {
        self.recorder.backlog.lock().records_after(id, BATCH_EVENTS_MAX)
    }

    /// A node lacks the events of the entries that a snapshot has replaced.
    async fn fetch_records_after(&self, id: u64) -> Option<Records> {
        let Membership { me, mesh, roster, .. } = &*self.membership;
        let mut deadline = Instant::now() + MEMBER_TIMEOUT;
        let mut unanswered = Vec::from_iter(roster.others(*me));
        while !unanswered.is_empty() && Instant::now() < deadline {
            for node in std::mem::take(&mut unanswered) {
                let request = id.to_be_bytes().to_vec().into();
                let answer = if self.membership.is_up(node) {
                    mesh.call(node, EVENTS, request, ANSWER_TIMEOUT).await.ok()
                } else {
                    None
                };
                match answer.and_then(|bytes| postcard::from_bytes::<Option<Records>>(&bytes).ok())
                {
                    Some(Some(records)) if records.until > id => return Some(records),
                    Some(None) => {}
                    // The node is unreachable, or has not caught up.
                    _ => unanswered.push(node),
                }
            }
            // During a network partition, missing answers say nothing about the other nodes.
            if !self.membership.databases.shared().group.in_touch() {
                deadline = Instant::now() + MEMBER_TIMEOUT;
            }
            sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Answers another node that lacks events.
    pub fn answer(&self, request: &[u8]) -> Result<Vec<u8>, HandlerError> {
        let id = request.try_into().map(u64::from_be_bytes).map_err(HandlerError::failed)?;
        Ok(postcard::to_allocvec(&self.own_records_after(id))?)
    }

    pub async fn event_of(&self, record: Record) -> Event {
        let data = match record.fact {
            Fact::Position { database, incarnation, position } => {
                let database = Arc::unwrap_or_clone(database);
                EventData::Position(DatabasePosition { database, incarnation, position })
            }
            Fact::Deleted { database, incarnation } => {
                EventData::Deleted { database: Arc::unwrap_or_clone(database), incarnation }
            }
            Fact::Leader { term } => {
                let deadline = Instant::now() + HISTORY_TIMEOUT;
                while self.leader_of(term).is_none() && Instant::now() < deadline {
                    sleep(RETRY_DELAY).await;
                }
                EventData::Leader { term, leader: self.leader_of(term) }
            }
            Fact::Members(members) => EventData::Members { members },
            Fact::Application(placement) => EventData::Application(self.place_of(placement)),
        };
        Event { id: Some(record.index), data }
    }

    fn place_of(&self, Placement { name, state, grant }: Placement) -> ApplicationPlace {
        let (node, epoch) = grant.unzip();
        let node = node.map(|node| self.membership.roster.now().name_of(node));
        ApplicationPlace { application: name, state, node, epoch }
    }

    /// The log does not name its leaders.
    fn leader_of(&self, term: u64) -> Option<String> {
        let history = self.membership.leaders.history();
        history.into_iter().find(|change| change.term == term).map(|change| change.leader)
    }

    /// Rule 18: waits until a new reader on this node sees what the event reports.
    pub async fn until_shown(&self, event: &Event) {
        let positions = match &event.data {
            EventData::State(state) => state.databases.as_slice(),
            EventData::Position(position) => std::slice::from_ref(position),
            _ => return,
        };
        let (databases, index) = (&self.membership.databases, event.id.unwrap_or_default());
        // It fails only when the node stops.
        let _ = databases.applied().wait_for(|entry| entry.index >= index).await;
        for database in positions.iter().filter_map(|at| databases.find(&at.database)) {
            database.until_shown(index).await;
        }
    }
}
