//! Keeps the history of the cluster for operators: who led when and why, and other *incidents*, such as a lost quorum.
//!
//! The history is not in the Raft log. Each node records what it sees, and merges what the other nodes report. It is
//! stored in a small file of the data directory, with a line of JSON for each change of the leader and for each other
//! incident. The file is always replaced as a whole. A line that cannot be read is skipped, because the history is only
//! for people, and the other nodes have it too.

use std::fs;
use std::io;
use std::path::PathBuf;

use parking_lot::Mutex;
use tokio::sync::watch;

use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::durable;
use litefs_py_base::engine::{ProblemKind, SafetyProblem, Status};
use litefs_py_base::history::{Cause, LeaderChange};
use litefs_py_events::incidents::IncidentList;
use litefs_py_events::incidents::planned::PlannedWork;

/// How many changes of the leader are kept, which makes about 100 KB.
const CHANGES_MAX: usize = 500;

/// How long after the end of a quorum's outage an election may come, and still count as the one that ended it. A node
/// can notice that the quorum is back before a leader is elected.
const ELECTION_MS_MAX: i64 = 2000;

/// The history in memory. Changes reach the file only with [`Self::save`].
pub struct History {
    path: PathBuf,
    /// The changes of the leader, sorted by term, oldest first.
    changes: Mutex<Vec<LeaderChange>>,
    /// All other incidents.
    incidents: Mutex<IncidentList>,
    /// Notifies the receivers of [`Self::news`].
    news: watch::Sender<()>,
    /// A lock that is held while the file is written.
    saving: tokio::sync::Mutex<()>,
}

impl History {
    /// Reads the file. Without one, the history is empty.
    pub fn open(path: PathBuf) -> Self {
        let text = match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), %error, "the history cannot be read");
                }
                String::new()
            }
        };
        let (changes, incidents, news, saving) = Default::default();
        let history = Self { path, changes, incidents, news, saving };
        // The lines have no tag. So the text is parsed twice, and each pass skips the lines of the other type.
        history.merge_changes(text.lines().filter_map(|line| serde_json::from_str(line).ok()));
        history.with_incidents(|list| {
            list.merge(text.lines().filter_map(|line| serde_json::from_str(line).ok()));
        });
        history
    }

    /// The changes of the leader, oldest first, with a correction of their `without_leader_ms`.
    ///
    /// A leader that has lost its quorum goes on calling itself the leader, so the recorded time without a leader is
    /// too short. For the election that ends such an outage, the time is counted from the start of the outage instead.
    pub fn changes(&self) -> Vec<LeaderChange> {
        let mut changes = self.changes.lock().clone();
        let list = self.incidents.lock();
        let is_outage =
            |incident: &&Incident| incident.kind == IncidentKind::Problem(ProblemKind::NoQuorum);
        for outage in list.incidents().filter(is_outage) {
            let end_ms = outage.until_ms.unwrap_or(i64::MAX).saturating_add(ELECTION_MS_MAX);
            let first_election = changes
                .iter_mut()
                .find(|change| (outage.since_ms..=end_ms).contains(&change.since_ms));
            if let Some(change) = first_election
                && change.cause == Cause::NoQuorum
            {
                let outage_ms = change.since_ms.abs_diff(outage.since_ms);
                change.without_leader_ms = change.without_leader_ms.max(Some(outage_ms));
            }
        }
        changes
    }

    pub fn last_change(&self) -> Option<LeaderChange> {
        self.changes.lock().last().cloned()
    }

    /// The history as it is shown, oldest first: the changes of the leader, and all other incidents except brief ones.
    pub fn incidents(&self) -> Vec<Incident> {
        let mut all: Vec<_> = self.changes().iter().map(LeaderChange::incident).collect();
        all.extend(self.incidents.lock().shown().cloned());
        all.sort_by_key(|incident| incident.since_ms);
        all
    }

    /// Adds changes that this node saw, or that another node reported. Each term has one change. If several nodes
    /// report it, `is_better` picks the same report on every node. Returns whether anything is new.
    pub fn merge_changes(&self, reported: impl IntoIterator<Item = LeaderChange>) -> bool {
        let mut changes = self.changes.lock();
        let before = changes.clone();
        for change in reported {
            match changes.iter_mut().find(|known| known.term == change.term) {
                Some(known) if is_better(&change, known) => *known = change,
                Some(_) => {}
                None => changes.push(change),
            }
        }
        changes.sort_by_key(|change| change.term);
        let excess = changes.len().saturating_sub(CHANGES_MAX);
        changes.drain(..excess);
        // This notifies only if something has changed, and returns whether it has.
        self.news.send_if_modified(|()| *changes != before)
    }

    /// Reads or changes the incidents other than the changes of the leader.
    pub fn with_incidents<T>(&self, change: impl FnOnce(&mut IncidentList) -> T) -> T {
        let mut list = self.incidents.lock();
        let before = list.clone();
        let result = change(&mut list);
        self.news.send_if_modified(|()| *list != before);
        result
    }

    /// Takes the `problems` that a node's status lists, and marks those that follow from planned or ordinary work, such
    /// as a requested handover.
    pub fn mark_planned_problems(
        &self,
        status: &Status,
        problems: Vec<SafetyProblem>,
    ) -> Vec<SafetyProblem> {
        let last_change = self.last_change();
        let list = &*self.incidents.lock();
        let work = PlannedWork {
            status,
            list,
            last_change: last_change.as_ref(),
            now_ms: signed_unix_ms(),
        };
        problems.into_iter().map(|problem| work.soften_if_planned(problem)).collect()
    }

    /// Notifies whenever the history has changed.
    pub fn news(&self) -> watch::Receiver<()> {
        self.news.subscribe()
    }

    /// Replaces the file. A failure is only logged.
    pub async fn save(&self) {
        let _alone = self.saving.lock().await;
        let written = async {
            let (path, bytes) = (self.path.clone(), self.lines()?);
            tokio::task::spawn_blocking(move || durable::write(&path, &bytes)).await?
        };
        if let Err(error) = written.await {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the history");
        }
    }

    /// Returns the content of the file.
    fn lines(&self) -> io::Result<Vec<u8>> {
        let mut lines: Vec<_> = self.changes.lock().iter().map(serde_json::to_string).collect();
        lines.extend(self.incidents.lock().entries().iter().map(serde_json::to_string));
        let text: Result<String, _> =
            lines.into_iter().map(|line| line.map(|line| line + "\n")).collect();
        Ok(text?.into_bytes())
    }
}

/// Compares two reports of the same term. The leader's own is preferred. Of two others, every node picks the same one,
/// by the name of the node that has reported it.
fn is_better(change: &LeaderChange, than: &LeaderChange) -> bool {
    // The lower rank wins. A first-hand report, which is the leader's own, has `false` in the first place.
    let rank = |change: &LeaderChange| (!change.is_first_hand(), change.told_by.clone());
    rank(change) < rank(than)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(term: u64, leader: &str, told_by: &str, cause: Cause) -> LeaderChange {
        LeaderChange {
            term,
            leader: leader.to_owned(),
            since_ms: 0,
            before: None,
            cause,
            asked: None,
            without_leader_ms: None,
            told_by: told_by.to_owned(),
        }
    }

    fn empty() -> History {
        History::open("/nonexistent/history".into())
    }

    fn outage(since_ms: i64) -> Incident {
        Incident::new(IncidentKind::Problem(ProblemKind::NoQuorum), "", "no quorum", since_ms, "n1")
    }

    #[tokio::test]
    async fn a_broken_line_is_skipped_and_old_changes_are_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("history");
        let history = History::open(path.clone());
        assert!(history.merge_changes((1..=600).map(|term| change(term, "n1", "n1", Cause::Died))));
        assert!(
            !history.merge_changes([change(600, "n2", "n2", Cause::First)]),
            "one leader a term"
        );
        history.with_incidents(|list| list.begin(outage(5)));
        history.save().await;
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), CHANGES_MAX + 1);
        fs::write(&path, format!("\u{0}garbage\n{}", &text[20..])).unwrap();
        let history = History::open(path);
        assert_eq!((history.changes().len(), history.changes()[0].term), (CHANGES_MAX - 1, 102));
        assert_eq!(history.incidents().last(), Some(&outage(5)));
    }

    #[test]
    fn the_leaders_own_report_is_believed() {
        let history = empty();
        history.merge_changes([change(3, "n2", "n1", Cause::NoQuorum)]);
        history.merge_changes([change(4, "n1", "n1", Cause::Died)]);
        let told = [
            change(1, "n1", "n1", Cause::First),
            change(3, "n2", "n2", Cause::Silent),
            change(4, "n1", "n2", Cause::Unseen),
        ];
        assert!(history.merge_changes(told.clone()));
        let causes: Vec<_> = history.changes().iter().map(|change| change.cause).collect();
        assert_eq!(causes, [Cause::First, Cause::Silent, Cause::Died]);
        assert!(!history.merge_changes(told));
        // Neither is the leader's: every node believes the same one.
        let one = change(9, "n3", "n1", Cause::Died);
        let other = change(9, "n3", "n2", Cause::Silent);
        for (here, there) in [(&one, &other), (&other, &one)] {
            let history = empty();
            history.merge_changes([here.clone(), there.clone()]);
            assert_eq!(history.last_change().as_ref(), Some(&one));
        }
    }

    #[test]
    fn the_time_without_a_leader_begins_with_the_loss_of_the_quorum() {
        let history = empty();
        let elected = |term, since_ms| LeaderChange {
            since_ms,
            without_leader_ms: Some(2),
            ..change(term, "n1", "n1", Cause::NoQuorum)
        };
        history.merge_changes([elected(1, 500), elected(2, 31_000), elected(3, 32_000)]);
        history.with_incidents(|list| list.begin(outage(1000)));
        let times: Vec<_> = history.changes().iter().map(|one| one.without_leader_ms).collect();
        assert_eq!(times, [Some(2), Some(30_000), Some(2)]);
    }
}
