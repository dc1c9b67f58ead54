//! Sets the files of a database aside when another history takes its place (nothing-discarded).

use std::sync::Arc;
use std::time::SystemTime;

use crate::catalog::Catalog;
use crate::counters::count;
use crate::database::Database;
use litefs_py_store::{Aside, StoreError};

/// Sets a database aside to make room for a snapshot, in such a way that it can be taken back if the snapshot is interrupted.
/// A *lost* database, which only waits to be fetched from another node, has no data and is just removed.
pub fn give_way(catalog: &Catalog, database: &Arc<Database>) -> Result<(), StoreError> {
    if database.state().is_lost() {
        catalog.remove(&database.name);
        return Ok(());
    }
    let why = "a snapshot of the cluster has another history in its place";
    catalog.withdraw(&database.name);
    let aside = catalog.store().give_way(database.store(), SystemTime::now(), why)?;
    report(catalog, database, &aside, why);
    database.let_go();
    Ok(())
}

/// Stops serving a database, which frees its name, and sets its files aside.
pub fn put_aside(catalog: &Catalog, database: &Arc<Database>, why: &str) -> Result<(), StoreError> {
    catalog.withdraw(&database.name);
    keep_aside(catalog, database, why)
}

/// Sets aside the files of a database that is no longer served.
pub fn keep_aside(catalog: &Catalog, database: &Database, why: &str) -> Result<(), StoreError> {
    let aside = catalog.store().set_aside(database.store(), SystemTime::now(), why)?;
    report(catalog, database, &aside, why);
    database.let_go();
    Ok(())
}

fn report(catalog: &Catalog, database: &Database, aside: &Aside, why: &str) {
    count(&catalog.shared().counters.set_aside);
    tracing::warn!(
        database = %database.name, kept = %aside.directory.display(), why,
        "another history takes the database's place; what was here is set aside"
    );
}
