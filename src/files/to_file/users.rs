//! Finds out whether a program on any node uses a database.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::pool::Pool;
use crate::tree::Tree;
use litefs_py_base::DatabaseName;
use litefs_py_commit::{IgnoredPrograms, Usage};

/// The kernel reports a last close only after `close` has returned. The daemon waits this long for it.
pub const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// How often a wait for a close, or for the end of a transaction, checks again.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Asks all nodes whether a program uses the path `name` in a way for which `counts` is true, apart from the programs
/// in `except`. Returns the name of a node on which that is still so after [`CLOSE_TIMEOUT`].
pub async fn find_node_with_user(
    tree: &Tree,
    slow_pool: &Pool,
    name: &DatabaseName,
    counts: fn(Usage) -> bool,
    except: IgnoredPrograms,
) -> Result<Option<String>> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let (databases, name) = (Arc::clone(&tree.databases), name.clone());
        let find_user =
            move || Ok(databases.file_conversion().node_using(&name, counts, except)?);
        let user = slow_pool.try_run(find_user).await?;
        if user.is_none() || Instant::now() >= deadline {
            return Ok(user);
        }
        tree.sleep(POLL_INTERVAL).await;
    }
}
