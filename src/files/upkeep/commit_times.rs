//! Asks the other nodes for the modification times of databases.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::tree::Tree;
use litefs_py_base::{DatabaseName, Position};

/// The job that learns the modification times of databases from the other nodes. A database that arrived in a Raft
/// snapshot lacks the time of its last commit.
#[derive(Default)]
pub struct CommitTimes {
    /// For each database, the position at which all nodes have answered, so that asking again would not help.
    asked: BTreeMap<DatabaseName, Position>,
}

impl CommitTimes {
    /// Whether there is no point in asking about a database at this position: it has no commit, or all nodes have
    /// answered.
    fn needs_no_asking(&self, name: &DatabaseName, position: Position) -> bool {
        position == Position::EMPTY || self.asked.get(name) == Some(&position)
    }

    /// Asks the other nodes about each database whose time this node lacks. Blocks the calling thread.
    pub fn ask(&mut self, tree: &Tree) -> Result<()> {
        let databases = &tree.databases;
        self.asked.retain(|name, _| databases.find(name).is_some());
        for database in databases.all() {
            let position = database.store().position();
            if self.needs_no_asking(&database.name, position)
                || database.name.is_tree()
                || database.commit_time().is_some()
            {
                continue;
            }
            if !databases.cluster().has_recent_quorum() || tree.is_stopped() {
                break;
            }
            let have_all_answered = databases.member_survey().ask_commit_time(&database)?;
            if have_all_answered {
                self.asked.insert(database.name.clone(), position);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_asked_about_once_at_each_position() {
        let name = DatabaseName::from_path("db").unwrap();
        let [first, second] = [1, 2].map(|txid| {
            let mut position = Position::EMPTY;
            position.txid.0 = txid;
            position
        });
        let times = CommitTimes { asked: [(name.clone(), first)].into() };
        assert_eq!(
            [Position::EMPTY, first, second].map(|at| times.needs_no_asking(&name, at)),
            [true, true, false]
        );
    }
}
