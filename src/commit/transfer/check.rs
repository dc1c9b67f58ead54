//! Reads a whole database to check that its bytes match its position (one-history).

use std::io;
use std::time::Duration;

use crate::catalog::Catalog;
use crate::retry::retry_while_busy;
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Copy;

/// Checks that the pages of a database add up to the checksum of its position.
///
/// Writers go on, but the WAL is not restarted meanwhile. `timeout` limits only the wait for the read transaction to begin,
/// and the thread then blocks until every page is read.
pub fn check(catalog: &Catalog, name: &DatabaseName, timeout: Duration) -> Copy {
    let begun = retry_while_busy(timeout, || {
        let Some(database) = catalog.find(name) else { return Ok(Err(Copy::Missing)) };
        if database.state().is_lost() {
            let why = "it is being fetched from another node".to_owned();
            return Ok(Err(Copy::Damaged { why }));
        }
        let Some(incarnation) = database.state().incarnation() else {
            return Ok(Err(Copy::Missing));
        };
        let snapshot = database.store().readers().snapshot(catalog.shared().group.me().0, 0)?;
        Ok(Ok((incarnation, snapshot)))
    });
    let (incarnation, mut snapshot) = match begun {
        Ok(Ok(begun)) => begun,
        Ok(Err(copy)) => return copy,
        Err(error) => return Copy::Unread { why: error.to_string() },
    };
    let position = snapshot.position;
    let pages = snapshot.pages;
    // The last read fails if the pages do not add up to the position's checksum.
    match io::copy(&mut snapshot, &mut io::sink()) {
        Ok(_) => Copy::Sound { incarnation, position, pages },
        Err(error) => Copy::Damaged { why: error.to_string() },
    }
}
