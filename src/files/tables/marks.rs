//! Stores the *marks*: up to which number the tree has the [records](crate::records) of each node and directory.

use rusqlite::params;

use super::transaction::Transaction;
use crate::error::Result;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Marks;

/// The table `marks`.
pub struct MarkTable<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> MarkTable<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    pub fn all(&self) -> Result<Marks> {
        let mut marks = Marks::default();
        let query = "SELECT node, directory, number FROM marks";
        let rows: Vec<(i64, String, i64)> =
            self.transaction.rows(query, [], |row| row.try_into())?;
        for (node, directory, number) in rows {
            marks.raise(NodeId(node.cast_unsigned()), &directory, number);
        }
        Ok(marks)
    }

    pub fn raise_all(&self, marks: &Marks) -> Result<()> {
        marks.all().try_for_each(|(node, directory, number)| {
            self.raise(node.0.cast_signed(), directory, number)
        })
    }

    pub fn raise(&self, node: i64, directory: &str, number: i64) -> Result<()> {
        let raise = "INSERT INTO marks VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET number = ?3 WHERE number < ?3";
        self.transaction.run(raise, params![node, directory, number]).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{on, tree};

    #[test]
    fn a_mark_never_goes_back() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let raise = |number| {
            tables.marks().raise(2, "web", number).unwrap();
            tables.marks().all().unwrap().of(NodeId(2), "web")
        };
        assert_eq!([5, 3, 8].map(raise), [5, 5, 8]);
    }
}
