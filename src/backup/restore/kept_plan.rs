//! Plans the restore of a database from a *kept state*: a daily, weekly, monthly or named restore point.
//!
//! The catalog lists the copies that the kept states have of each database, the oldest first. Each copy is one LTX
//! file, which is either a full copy, or has the pages that differ from the copy before.

use super::plan::Plan;
use crate::error::BackupError;
use crate::layout::{Catalog, KeptState};
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;

impl Plan {
    /// Returns `None` if the state does not have this database.
    pub(crate) fn for_kept_state(
        target: &Target,
        catalog: &Catalog,
        database: &DatabaseName,
        state: &KeptState,
    ) -> Result<Option<Self>, BackupError> {
        let copies = catalog.copies(database);
        let Some(last) = copies.iter().position(|copy| copy.serves(state)) else { return Ok(None) };
        let Some(content) = &copies[last].content else {
            let why = format!("its copy of {} could not be made", utc(state.time_ms));
            return Err(target.damaged(database.as_str(), why));
        };
        // The state needs the last full copy up to its own, and the differences that follow that.
        let mut files = Vec::new();
        for part in copies[..=last].iter().filter_map(|copy| copy.content.as_ref()) {
            if part.is_full_copy {
                files.clear();
            }
            files.push(part.pages_path());
        }
        let (page_size, pages) = (content.page_size, content.pages);
        Ok(Some(Self {
            files,
            position: copies[last].position,
            time_ms: state.time_ms,
            page_size,
            pages,
        }))
    }
}
