//! Keeps the data that this node had to replace, and gives the operator access to it.
//!
//! A node's copy of a database may turn out to be damaged, or to have *diverged*: it has transactions that are not part
//! of the cluster's history. Such files are never overwritten or deleted. They are *set aside*, that is, moved to a
//! directory of their own. What is set aside together is a *group*, and has an id.
//!
//! [`DivergedData`] lists, exports and removes the groups for the API. The functions below it set a database aside,
//! when a snapshot is installed or the check at the start fails.

use std::sync::Arc;
use std::time::SystemTime;

use crate::catalog::Catalog;
use crate::counters::count;
use crate::database::Database;
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::{Diverged, DivergedDatabase, Export, TransferError};
use litefs_py_store::{Aside, AsideDatabase, AsideGroup, Store, StoreError};

/// The operator's access to what the store has set aside.
#[derive(Clone, Copy)]
pub struct DivergedData<'a> {
    store: &'a Store,
}

impl<'a> DivergedData<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        Self { store }
    }

    /// Lists everything that was set aside. It blocks the thread.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn list(self) -> Result<Vec<Diverged>, TransferError> {
        Ok(self
            .store
            .aside_groups()
            .map_err(|error| store_error(&error))?
            .iter()
            .map(describe)
            .collect())
    }

    /// Opens a database of the group `id` for reading. `database` may be `None` if the group has only one. It blocks
    /// the thread.
    ///
    /// # Errors
    /// The group or the database does not exist, the group has several and none is named, or the files cannot be read.
    pub fn export(
        self,
        id: &str,
        database: Option<&DatabaseName>,
    ) -> Result<Export, TransferError> {
        let group = self.find_group(id)?;
        let is_wanted =
            |candidate: &&AsideDatabase| database.is_none() || name_of(candidate) == database;
        let mut wanted = group.databases.iter().filter(is_wanted);
        let first = wanted.next();
        let second = wanted.next();
        match (first, second) {
            (Some(only), None) => {
                let (bytes, file) =
                    only.open().map_err(|error| TransferError::Unavailable(error.to_string()))?;
                Ok(Export { position: None, bytes, file })
            }
            (None, _) => Err(TransferError::Missing(format!("{id} holds no such database"))),
            (Some(_), Some(_)) => {
                let why = format!("{id} holds several databases; say which: --database NAME");
                Err(TransferError::OutOfStep(why))
            }
        }
    }

    /// Removes the group `id` permanently, and returns what it had. It blocks the thread.
    ///
    /// # Errors
    /// The group does not exist, or it cannot be removed.
    pub fn remove(self, id: &str) -> Result<Diverged, TransferError> {
        let group = self.find_group(id)?;
        self.store.drop_aside_group(&group).map_err(|error| store_error(&error))?;
        tracing::warn!(id, "what was set aside has been deleted on request");
        Ok(describe(&group))
    }

    /// Finds a group by its complete id. A prefix does not match.
    fn find_group(self, id: &str) -> Result<AsideGroup, TransferError> {
        let groups = self.store.aside_groups().map_err(|error| store_error(&error))?;
        let missing = || TransferError::Missing(format!("nothing called {id} was set aside here"));
        groups.into_iter().find(|group| group.id == id).ok_or_else(missing)
    }
}

fn store_error(error: &StoreError) -> TransferError {
    TransferError::Unavailable(error.to_string())
}

/// The name of a database that was set aside, or `None` if its metadata is missing.
fn name_of(database: &AsideDatabase) -> Option<&DatabaseName> {
    database.metadata.as_ref().map(|metadata| &metadata.name)
}

/// Converts a group into the API's type.
fn describe(group: &AsideGroup) -> Diverged {
    let describe_database = |database: &AsideDatabase| DivergedDatabase {
        name: name_of(database).cloned(),
        position: database.metadata.as_ref().map(|metadata| metadata.position.to_string()),
        bytes: database.bytes,
    };
    Diverged {
        id: group.id.clone(),
        set_aside: group.since,
        why: group.why.clone(),
        bytes: group.bytes,
        block_bytes: group.block_bytes,
        databases: group.databases.iter().map(describe_database).collect(),
    }
}

/// Sets a database aside to make room for a snapshot, in such a way that it can be taken back if the snapshot is
/// interrupted. A *lost* database, which only waits to be fetched from another node, has no data and is just removed.
pub fn set_aside_for_snapshot(
    catalog: &Catalog,
    database: &Arc<Database>,
) -> Result<(), StoreError> {
    if database.state().is_lost() {
        catalog.remove(&database.name);
        return Ok(());
    }
    let why = "a snapshot of the cluster has another history in its place";
    catalog.withdraw(&database.name);
    let aside = catalog.store().set_aside_for_snapshot(database.store(), SystemTime::now(), why)?;
    report(catalog, database, &aside, why);
    database.release_files();
    Ok(())
}

/// Withdraws a database from the catalog, so that it is no longer served and its name is free, and sets its files
/// aside.
pub fn withdraw_and_set_aside(
    catalog: &Catalog,
    database: &Arc<Database>,
    why: &str,
) -> Result<(), StoreError> {
    catalog.withdraw(&database.name);
    set_files_aside(catalog, database, why)
}

/// Sets aside the files of a database that is no longer served. `why` is shown to the operator.
pub fn set_files_aside(
    catalog: &Catalog,
    database: &Database,
    why: &str,
) -> Result<(), StoreError> {
    let aside = catalog.store().set_aside(database.store(), SystemTime::now(), why)?;
    report(catalog, database, &aside, why);
    database.release_files();
    Ok(())
}

/// Counts and logs that a database was set aside.
fn report(catalog: &Catalog, database: &Database, aside: &Aside, why: &str) {
    count(&catalog.shared().counters.set_aside);
    tracing::warn!(
        database = %database.name, kept = %aside.directory.display(), why,
        "another history takes the database's place; what was here is set aside"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestNode;

    #[test]
    fn what_was_set_aside_stays_until_it_is_removed_by_its_id() {
        let (node, database) = TestNode::with_database();
        let applied = *node.databases.applied().borrow();
        database.make_durable(applied).unwrap();
        withdraw_and_set_aside(node.databases.catalog(), &database, "a test").unwrap();
        assert!(node.databases.find(&database.name).is_none());
        let data = node.databases.diverged_data();
        let [kept] = &data.list().unwrap()[..] else { panic!("not one group") };
        assert_eq!(data.export(&kept.id, Some(&database.name)).unwrap().bytes, 2 * 4096);
        assert!(matches!(data.remove(&kept.id[1..]), Err(TransferError::Missing(_))));
        data.remove(&kept.id).unwrap();
        assert!(data.list().unwrap().is_empty());
    }
}
