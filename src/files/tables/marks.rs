//! Stores how far the tree has the [records](crate::records) of each node and directory.

use rusqlite::params;

use super::schema::Tables;
use crate::error::Result;
use litefs_py_base::NodeId;
use litefs_py_logic::cluster::Marks;

impl Tables<'_> {
    pub fn marks(&self) -> Result<Marks> {
        let mut marks = Marks::default();
        // A tree that only earlier versions have changed lacks the table.
        if self.value::<i64>("SELECT 1 FROM sqlite_schema WHERE name = 'marks'", [])?.is_some() {
            let rows: Vec<(i64, String, i64)> =
                self.rows("SELECT node, directory, number FROM marks", [], |row| row.try_into())?;
            for (node, directory, number) in rows {
                marks.raise(NodeId(node.cast_unsigned()), &directory, number);
            }
        }
        Ok(marks)
    }

    pub fn raise_marks(&self, marks: &Marks) -> Result<()> {
        marks.all().try_for_each(|(node, directory, number)| {
            self.raise_mark(node.0.cast_signed(), directory, number)
        })
    }

    pub fn raise_mark(&self, node: i64, directory: &str, number: i64) -> Result<()> {
        let raise = "INSERT INTO marks VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET number = ?3 WHERE number < ?3";
        self.run(raise, params![node, directory, number]).map(drop)
    }
}
