//! The link counts of directories. Each walk of a path asks for the directories on it, so a count is kept until its
//! directory changes.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::error::Result;
use super::tables::{Entry, FileId};

/// The maximum number of directories whose link count is cached.
const COUNTS_MAX: usize = 4096;

/// Each count is as of a change time.
#[derive(Default)]
pub struct LinkCounts(Mutex<BTreeMap<FileId, (i64, u32)>>);

impl LinkCounts {
    pub fn of(&self, directory: &Entry, count: impl FnOnce() -> Result<u32>) -> Result<u32> {
        let known = self.0.lock().get(&directory.id).copied();
        if let Some((_, links)) = known.filter(|(ctime_ns, _)| *ctime_ns == directory.ctime_ns) {
            return Ok(links);
        }
        let links = count()?;
        let mut all = self.0.lock();
        if all.len() >= COUNTS_MAX {
            all.clear();
        }
        all.insert(directory.id, (directory.ctime_ns, links));
        Ok(links)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_counted_again_when_it_has_changed() {
        let counts = LinkCounts::default();
        let links = |ctime_ns, count| {
            counts.of(&Entry { id: 5, ctime_ns, ..Entry::default() }, || Ok(count)).unwrap()
        };
        assert_eq!([links(1, 2), links(1, 9), links(2, 3)], [2, 2, 3]);
    }
}
