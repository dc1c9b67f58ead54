//! The history of leaders, in a small file of the data directory.
//!
//! The file has a line of JSON for each change, the newest last. It is always replaced as a whole. A line that
//! cannot be read is skipped: the history is for people, and decides nothing.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use litefs_py_base::durable;
use litefs_py_base::history::LeaderChange;

/// How many changes are kept: some 100 KB.
const CHANGES_MAX: usize = 500;

#[derive(Debug, Clone)]
pub struct LeaderHistory {
    path: PathBuf,
    /// Sorted by term, oldest first.
    changes: Vec<LeaderChange>,
}

impl LeaderHistory {
    /// Reads the file. Without one, the history is empty.
    pub fn open(path: PathBuf) -> Self {
        let lines = match fs::read(&path) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %path.display(), %error, "the history cannot be read");
                }
                String::new()
            }
        };
        let changes = lines.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        let mut history = Self { path, changes };
        history.tidy();
        history
    }

    pub fn changes(&self) -> &[LeaderChange] {
        &self.changes
    }

    pub fn last(&self) -> Option<&LeaderChange> {
        self.changes.last()
    }

    /// Adds changes that this node saw, or that another node reported. A report of the leader itself replaces any
    /// other, so that all nodes end up with the same history. Returns whether anything is new.
    pub fn merge(&mut self, reported: Vec<LeaderChange>) -> bool {
        let before = self.changes.clone();
        for change in reported {
            match self.changes.iter_mut().find(|known| known.term == change.term) {
                Some(known) if is_better(&change, known) => *known = change,
                Some(_) => {}
                None => self.changes.push(change),
            }
        }
        self.tidy();
        self.changes != before
    }

    fn tidy(&mut self) {
        self.changes.sort_by_key(|change| change.term);
        self.changes.dedup_by_key(|change| change.term);
        self.changes.drain(..self.changes.len().saturating_sub(CHANGES_MAX));
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the file.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self) -> io::Result<()> {
        let mut bytes = Vec::new();
        for change in &self.changes {
            serde_json::to_writer(&mut bytes, change)?;
            bytes.push(b'\n');
        }
        durable::write(&self.path, &bytes)
    }
}

/// The leader's own report is preferred. Of two other reports, every node picks the same one.
fn is_better(change: &LeaderChange, than: &LeaderChange) -> bool {
    let rank = |change: &LeaderChange| (!change.is_first_hand(), change.told_by.clone());
    rank(change) < rank(than)
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::history::Cause;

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

    #[test]
    fn a_broken_line_is_skipped_and_old_changes_are_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("history");
        let mut history = LeaderHistory::open(path.clone());
        for term in 1..=600 {
            assert!(history.merge(vec![change(term, "n1", "n1", Cause::Died)]));
        }
        let twice = vec![change(600, "n2", "n2", Cause::First)];
        assert!(!history.merge(twice), "one leader a term");
        history.write().unwrap();
        let mut text = fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), CHANGES_MAX);
        text.truncate(text.len() - 20);
        text.insert_str(0, "\u{0}garbage\n");
        fs::write(&path, text).unwrap();
        let history = LeaderHistory::open(path);
        assert_eq!(history.changes().len(), CHANGES_MAX - 1);
        assert_eq!(history.changes()[0].term, 101);
        assert_eq!(history.last().unwrap().term, 599);
    }

    #[test]
    fn the_leaders_own_report_is_believed() {
        let directory = tempfile::tempdir().unwrap();
        let mut history = LeaderHistory::open(directory.path().join("history"));
        history.merge(vec![change(3, "n2", "n1", Cause::NoQuorum)]);
        history.merge(vec![change(4, "n1", "n1", Cause::Died)]);
        let told = vec![
            change(1, "n1", "n1", Cause::First),
            change(3, "n2", "n2", Cause::Silent),
            change(4, "n1", "n2", Cause::Unseen),
        ];
        assert!(history.merge(told.clone()));
        let causes: Vec<_> = history.changes().iter().map(|change| change.cause).collect();
        assert_eq!(causes, [Cause::First, Cause::Silent, Cause::Died]);
        assert!(!history.merge(told));
        // Neither is the leader's: every node believes the same one.
        let one = change(9, "n3", "n1", Cause::Died);
        let other = change(9, "n3", "n2", Cause::Silent);
        for (here, there) in [(&one, &other), (&other, &one)] {
            let mut history = history.clone();
            history.merge(vec![here.clone()]);
            history.merge(vec![there.clone()]);
            assert_eq!(history.last(), Some(&one));
        }
    }
}
