//! Lends out the SQLite connections to the tree, and begins and ends their transactions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Tree;
use crate::error::Result;
use crate::old_formats;
use crate::records::Overlay;
use crate::tables::{Tables, Transaction, now_ns, schema};
use litefs_py_base::Position;
use litefs_py_base::transfer::TransferError;
use litefs_py_blocks::Block;
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_store::OwnConnection;

/// How long the repair of a corrupt page may take, and how often the page is read meanwhile.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(3);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many idle connections are kept, each with a cache of 2 MB, and how many prepared statements each one keeps.
const IDLE_MAX: usize = 4;
const STATEMENTS_MAX: usize = 128;

/// How many attempts [`Tree::begin_with_overlay`] makes. One fails if a fold is committed in the middle of it, so the
/// next one normally succeeds. They all fail only while the tree is being replaced by a Raft snapshot.
const BEGIN_ATTEMPTS_MAX: usize = 8;

impl Tree {
    /// Begins the connection's transaction on the newest stored tree, and lays the up-to-date overlay over it. Returns
    /// the applications with their grants, which have decided which records are valid.
    pub(super) fn begin_with_overlay(
        &self,
        overlay: &mut Overlay,
        connection: &mut OwnConnection,
    ) -> Result<Arc<Applications>> {
        let cluster = self.databases.cluster();
        for _ in 0..BEGIN_ATTEMPTS_MAX {
            let applications = cluster.applications();
            self.databases.own_databases().begin(&self.name, connection)?;
            let sources = (cluster, &self.own_records);
            if overlay.update_and_attach(
                connection,
                &applications,
                sources,
                &|connection, work| self.with_tables(connection, work),
            )? {
                return Ok(applications);
            }
        }
        Err(TransferError::Unavailable(
            "this node does not have its newest files yet; try again".to_owned(),
        )
        .into())
    }

    /// Runs `work` in one SQLite transaction, whose writes stay in the connection. If there is no tree yet, `work`
    /// finds an empty one.
    pub(super) fn with_tables<T>(
        &self,
        connection: &OwnConnection,
        work: impl FnOnce(&Tables<'_>) -> Result<T>,
    ) -> Result<T> {
        let read_block = |block: &Block, index| self.blocks.read_piece(block, index);
        let transaction = Transaction::new(&connection.sql, self.node(), now_ns());
        let tables = Tables::from_transaction(
            transaction.with_block_reader(&read_block).with_expiry(self.expiry),
        );
        tables.transaction().begin()?;
        if connection.position() == Position::EMPTY {
            schema::create(&connection.sql)?;
        } else {
            // Upgrade the schema, if it is an old one.
            old_formats::tree::upgrade(&connection.sql)?;
        }
        let value = work(&tables)?;
        tables.transaction().commit().map(|()| value)
    }

    /// Lends `work` a connection. If it has read a corrupt page, it runs again while that page is being repaired.
    pub(super) fn with_connection<T>(
        &self,
        work: &dyn Fn(&mut OwnConnection) -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + REPAIR_TIMEOUT;
        loop {
            let idle = self.idle.lock().pop();
            let mut connection = idle.map_or_else(OwnConnection::open, Ok)?;
            connection.sql.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
            let outcome = work(&mut connection);
            // After an error, SQLite's transaction may still be open.
            let sql = &connection.sql;
            let is_clean = sql.is_autocommit()
                || sql
                    .prepare_cached("ROLLBACK")
                    .and_then(|mut rollback| rollback.execute([]))
                    .is_ok();
            // Without a stored tree, `run` has created the schema only in this connection.
            let is_reusable = is_clean && connection.position() != Position::EMPTY;
            let has_read_corrupt_page =
                self.databases.own_databases().end(&self.name, &mut connection);
            if has_read_corrupt_page && Instant::now() < deadline {
                std::thread::sleep(REPAIR_POLL_INTERVAL);
                continue;
            }
            let mut idle = self.idle.lock();
            if is_reusable && idle.len() < IDLE_MAX {
                idle.push(connection);
            }
            return outcome;
        }
    }
}
