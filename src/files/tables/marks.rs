//! How far the tree has the [records](crate::records) of each node and directory.

use std::collections::BTreeMap;

use rusqlite::params;

use super::schema::Tables;
use crate::error::Result;

/// For a node and a directory, the number up to which records have taken effect, or never will.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Marks(BTreeMap<i64, BTreeMap<String, i64>>);

impl Marks {
    pub fn of(&self, node: i64, directory: &str) -> i64 {
        self.0.get(&node).and_then(|marks| marks.get(directory)).copied().unwrap_or(0)
    }

    fn all(&self) -> impl Iterator<Item = (i64, &str, i64)> {
        self.0.iter().flat_map(|(node, marks)| {
            marks.iter().map(|(directory, number)| (*node, directory.as_str(), *number))
        })
    }

    pub fn raise_to(&mut self, other: &Self) {
        other.all().for_each(|(node, directory, number)| _ = self.raise(node, directory, number));
    }

    /// Returns false if the mark was there already (Rule 132).
    pub fn raise(&mut self, node: i64, directory: &str, number: i64) -> bool {
        let is_higher = number > self.of(node, directory);
        if is_higher {
            self.0.entry(node).or_default().insert(directory.to_owned(), number);
        }
        is_higher
    }
}

impl Tables<'_> {
    pub fn marks(&self) -> Result<Marks> {
        let mut marks = Marks::default();
        // A tree that only earlier versions have changed lacks the table.
        if self.value::<i64>("SELECT 1 FROM sqlite_schema WHERE name = 'marks'", [])?.is_some() {
            let rows: Vec<(i64, String, i64)> =
                self.rows("SELECT node, directory, number FROM marks", [], |row| row.try_into())?;
            for (node, directory, number) in rows {
                marks.raise(node, &directory, number);
            }
        }
        Ok(marks)
    }

    pub fn raise_marks(&self, marks: &Marks) -> Result<()> {
        marks
            .all()
            .try_for_each(|(node, directory, number)| self.raise_mark(node, directory, number))
    }

    pub fn raise_mark(&self, node: i64, directory: &str, number: i64) -> Result<()> {
        let raise = "INSERT INTO marks VALUES (?1, ?2, ?3) ON CONFLICT DO UPDATE SET number = ?3 WHERE number < ?3";
        self.run(raise, params![node, directory, number]).map(drop)
    }
}
