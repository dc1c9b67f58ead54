//! Learns from the other nodes when the databases were changed that came in a snapshot.

use std::collections::BTreeMap;

use super::error::Result;
use super::tree::Tree;
use litefs_py_base::{DatabaseName, Position};

#[derive(Default)]
pub struct CommitTimes {
    /// The position of each database at which all nodes have answered.
    asked: BTreeMap<DatabaseName, Position>,
}

impl CommitTimes {
    fn is_settled(&self, name: &DatabaseName, position: Position) -> bool {
        position == Position::EMPTY || self.asked.get(name) == Some(&position)
    }

    /// Asks about each database whose time this node lacks. Blocks.
    pub fn ask(&mut self, tree: &Tree) -> Result<()> {
        let databases = &tree.databases;
        self.asked.retain(|name, _| databases.find(name).is_some());
        for database in databases.all() {
            let position = database.store().position();
            if self.is_settled(&database.name, position)
                || database.name.is_tree()
                || database.commit_time().is_some()
            {
                continue;
            }
            if !databases.cluster().hears_majority() || tree.is_stopped() {
                break;
            }
            if databases.member_survey().ask_commit_time(&database)? {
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
        let name = DatabaseName::of_path("db").unwrap();
        let [first, second] = [1, 2].map(|txid| {
            let mut position = Position::EMPTY;
            position.txid.0 = txid;
            position
        });
        let times = CommitTimes { asked: [(name.clone(), first)].into() };
        assert_eq!(
            [Position::EMPTY, first, second].map(|at| times.is_settled(&name, at)),
            [true, true, false]
        );
    }
}
