//! Remembers the last file that was found to be no database, because SQLite asks again with each transaction.

use parking_lot::Mutex;

use super::tables::FileId;

#[derive(Default)]
pub struct LastUnfit {
    /// The versions of its parts, and why they are no database.
    verdict: Mutex<Option<(Vec<i64>, String)>>,
    logged: Mutex<FileId>,
}

impl LastUnfit {
    pub fn reason_for(&self, versions: &[i64]) -> Option<String> {
        let verdict = self.verdict.lock();
        verdict.as_ref().filter(|(known, _)| known == versions).map(|(_, why)| why.clone())
    }

    pub fn note(&self, versions: Vec<i64>, why: &str) {
        *self.verdict.lock() = Some((versions, why.to_owned()));
    }

    /// Whether the last call was about another file.
    pub fn is_news(&self, file: FileId) -> bool {
        std::mem::replace(&mut *self.logged.lock(), file) != file
    }
}
