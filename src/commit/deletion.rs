//! Deletes a database on all nodes, when a program unlinks its file in the mount.
//!
//! The deletion is a command of the Raft log, and `unlink` returns with its *verdict*, the log's decision to accept or
//! refuse it. With write-behind, earlier commits may have returned before their own verdicts. Those *pending* commits
//! have to reach the log first.

use std::sync::Arc;

use super::catalog::Catalog;
use super::consensus::caller_watch::Caller;
use super::consensus::propose::Event;
use super::consensus::wait_limit::WaitLimit;
use super::file_api::{Errno, Reply};
use super::settings::STALL_TIMEOUT;
use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::{Command, Verdict};

/// Handles the `unlink` of a database by the program's thread `thread`.
pub(crate) fn delete_on_all_nodes(
    catalog: &Catalog,
    name: &DatabaseName,
    thread: u32,
    reply: Reply<()>,
) {
    let shared = catalog.shared();
    let Some(database) = catalog.find(name) else { return reply(Err(Errno(libc::ENOENT))) };
    if shared.is_read_only_for(name) {
        return reply(Err(Errno(libc::EROFS)));
    }
    // A database without a commit is unknown to the log, and needs no entry.
    if database.state().delete_if_only_here() {
        catalog.remove(name);
        return reply(Ok(()));
    }
    // Its first commit is in progress, so it is not yet known whether the database will exist.
    let Some(incarnation) = database.state().incarnation() else {
        return reply(Err(Errno(libc::EBUSY)));
    };
    let deleted_name = name.clone();
    let make_command = move |id| Command::Delete { id, database: deleted_name, incarnation };

    // No commit may become pending until the deletion is decided. The log would refuse a commit that follows the
    // deletion, and with it the commits of the application's other databases in the same entry.
    let suspension = database.suspend_pending();
    // A timeout is followed by a late verdict, so the callback may run twice. Only the first event is answered.
    let mut reply = Some(reply);
    let on_event = Box::new(move |_, event| {
        // This makes the callback own the suspension, which so lasts until the proposal's final event.
        let _until_the_verdict = &suspension;
        let Some(reply) = reply.take() else { return };
        reply(match event {
            Event::Verdict { verdict: Verdict::Accepted { .. }, .. } => Ok(()),
            Event::Verdict { .. } | Event::TimedOut | Event::NotProposed => Err(Errno(libc::EIO)),
        });
    });

    // The kernel keeps the directory locked during this call. If no timeout bounds that, nothing is proposed unless a
    // quorum answers now.
    let timeout = shared.settings.current().directory_timeout();
    let quorum_check = if timeout.is_none() { shared.quorum_check_if_needed() } else { None };
    let pending_commits_done =
        shared.then_wait_for_pending(name, timeout.or(Some(STALL_TIMEOUT)), quorum_check);

    // The proposal is given up at the timeout, if the caller is killed, or if the caller's lock on an ordinary file
    // has expired, so that another node may be doing its work.
    let for_kill = Arc::clone(shared);
    let until_killed = Arc::new(move || for_kill.until_killed(Caller::Thread(thread)));
    let for_lock = Arc::clone(shared);
    let has_lost_lock = Arc::new(move || for_lock.has_lost_lock(thread));
    let limit =
        WaitLimit { timeout, until_killed: Some(until_killed), has_lost_lock: Some(has_lost_lock) };
    shared.proposer.submit(pending_commits_done, make_command, limit, on_event);
}
