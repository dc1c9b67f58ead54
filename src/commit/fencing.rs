//! Prepares the databases in an application's directory for a new epoch.

use std::sync::Arc;

use super::database::Database;
use super::databases::AllDatabases;
use litefs_py_base::TransactionId;

impl AllDatabases {
    fn databases_in(&self, directory: &str) -> Vec<Arc<Database>> {
        let names = self.names_with(&format!("{directory}/"));
        names.iter().filter_map(|name| self.find(name)).collect()
    }

    /// Rule 54: no handle that is open now may write again. Returns an id that is above those of all transactions that were
    /// made through these handles. Blocks.
    pub fn fence_directory(&self, directory: &str) -> TransactionId {
        for database in self.databases_in(directory) {
            database.fence_open_handles();
        }
        self.shared().proposer.next_id()
    }

    /// Rule 56: waits until the databases in a directory show everything up to this entry of the log.
    pub async fn until_directory_shows(&self, directory: &str, index: u64) {
        // It fails only when the node stops.
        let _ = self.applied().wait_for(|entry| entry.index >= index).await;
        for database in self.databases_in(directory) {
            database.until_shown(index).await;
        }
    }
}
