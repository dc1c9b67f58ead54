//! Formats what a node reports as text, for `status`, `top`, `databases`, `app list` and `backup status`.
//!
//! Most functions return one section, and none prints. [`cluster`] joins the sections into the output of `status`. The
//! full-screen commands arrange them in their own way. A *target* is a bucket or a directory that has the backup, and a
//! database's *position* is its transaction number and checksum. In the titles of a table, the prefix `>` aligns the column
//! to the right.

use std::fmt::Write as _;

use unicode_width::UnicodeWidthStr;

use super::output::{format_duration, or_dash, size, table, utc};
pub use litefs_py_applications::start::describe_problem;
use litefs_py_applications::start::{describe_notes, describe_placement};
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::engine::{
    BackupStatus, BlockStatus, DatabaseStatus, JournalMode, MemberRole, RaftRole, Role,
    SnapshotProgress, SnapshotStage, Status, WitnessStatus,
};

/// A write lock that is held for longer is shown with the program that holds it.
const LONG_HOLD_MS: u64 = 1000;

/// Returns the word for the node's own role.
pub fn role(status: &Status) -> &'static str {
    match (status.role, status.raft_role) {
        (Role::Primary, _) => "leader",
        (Role::Replica, RaftRole::Learner) => "learner",
        (Role::Replica, _) => "follower",
    }
}

/// Formats the whole status: the node, the members, the applications, the backup, the work in progress, and the problems.
pub fn cluster(status: &Status) -> String {
    let mut text = summary(status) + "\n" + &members(status);
    let applications = applications(status);
    if !applications.is_empty() {
        text = text + "\n" + &applications;
    }
    let work = work_in_progress(status);
    // The next section has single lines: the backup, the webhooks, and whatever is under way or behind.
    if !(work.is_empty() && status.backups.is_empty() && status.webhooks.is_empty()) {
        text.push('\n');
    }
    text.extend(status.backups.iter().map(backup));
    for webhook in &status.webhooks {
        let failure = webhook.failure.as_ref().map_or_default(|why| format!("; {why}"));
        let behind = format_duration(webhook.behind_ms / 1000);
        let _ = writeln!(text, "webhook {}: {behind} behind{failure}", webhook.url);
    }
    // These are the changes of the membership that are accepted, but not made yet.
    for member in &status.members {
        text.extend(member.waiting.iter().map(|change| change.describe(&member.name) + "\n"));
    }
    for failure in &status.catch_up_failures {
        let _ = writeln!(text, "{} cannot catch up: {}", failure.node, failure.why);
    }
    // A write to an ordinary file is unpublished until a quorum has it.
    if status.unpublished_age_ms > 0 {
        let age = format_duration(status.unpublished_age_ms / 1000);
        let _ = writeln!(text, "the oldest write to a file that only this node has is {age} old");
    }
    for path in &status.unpublished_files {
        let _ = writeln!(text, "only this node has the newest content of {path:?}");
    }
    text += &missing_blocks(&status.blocks);
    text.extend(work.into_iter().map(|line| line + "\n"));
    // The last section has the versions, and the problems with their remedies.
    let _ =
        writeln!(text, "\nversion: {}, cluster version {}", status.version, status.cluster_version);
    for reason in &status.unfinished_upgrade {
        let _ = writeln!(text, "  the upgrade is unfinished: {reason}");
    }
    let _ = writeln!(text, "safety: {}", status.safety.level.label());
    for problem in &status.safety.problems {
        let _ = writeln!(text, "  {}\n    next: {}", problem.text, problem.next_step);
    }
    text
}

/// Returns a line for each piece of work in progress, such as the copy of a database to another node.
pub fn work_in_progress(status: &Status) -> Vec<String> {
    let work = status.work.iter().map(ToString::to_string);
    status.snapshots.iter().map(snapshot_progress).chain(work).collect()
}

/// Returns a line for each member that lacks blocks, the pieces in which large files are stored, and one if any are lost.
fn missing_blocks(blocks: &BlockStatus) -> String {
    let mut text = String::new();
    for (member, bytes) in &blocks.missing_bytes_by_member {
        let bytes = size(*bytes);
        let all = size(blocks.bytes);
        let _ =
            writeln!(text, "{bytes} of {all} in large files have no reachable copy on {member}");
    }
    if blocks.lost_bytes > 0 {
        let bytes = size(blocks.lost_bytes);
        let _ = writeln!(
            text,
            "{bytes} in large files are lost: neither a quorum nor the backup has them"
        );
    }
    text
}

/// Returns a line about the node, and one for each reason why it is not ready.
pub fn summary(status: &Status) -> String {
    let role = role(status);
    let quorum = match (status.quorum.ok, status.quorum.age_ms) {
        (true, Some(age)) => format!("quorum ok ({age} ms ago)"),
        (true, None) => "quorum ok".to_owned(),
        (false, Some(age)) => format!("no quorum for {}", format_duration(age / 1000)),
        (false, None) => "no quorum yet".to_owned(),
    };
    let mut text = format!(
        "cluster {}, node {}: {role}, term {}, {quorum}, applied {} of {}, lag {}, up {}\n",
        status.cluster,
        status.name,
        status.term,
        status.applied_index,
        status.committed_index,
        status.lag_ms.map_or_else(|| "unknown".to_owned(), |lag| format!("{lag} ms")),
        format_duration(status.uptime_seconds),
    );
    if !status.serving {
        text.push_str("not serving the databases\n");
    }
    for reason in status.stuck.iter().chain(&status.not_ready) {
        let _ = writeln!(text, "not ready: {reason}");
    }
    text
}

/// Returns the table of the members, followed by a line about the witness if there is one.
pub fn members(status: &Status) -> String {
    let rows: Vec<_> = status
        .members
        .iter()
        .map(|member| {
            [
                member.name.clone(),
                // The leader has a role of its own, so every other voter is a follower.
                if member.role == MemberRole::Voter { "follower" } else { member.role.as_str() }
                    .to_owned(),
                if member.reachable { "reachable" } else { "unreachable" }.to_owned(),
                member.address.clone(),
                or_dash(member.matched),
                or_dash(member.lag),
                or_dash(member.round_trip_ms.map(milliseconds)),
                or_dash(member.disk.as_ref().map(|disk| milliseconds(disk.sync_ms))),
            ]
        })
        .collect();
    table(["NAME", "ROLE", "STATE", "ADDRESS", ">MATCHED", ">LAG", ">RTT", ">SYNC"], &rows)
        + &status.witness.as_ref().map_or_default(witness)
}

/// Returns a line about the witness, the tie-breaker that lends its vote to one of two nodes when the other has failed.
fn witness(witness: &WitnessStatus) -> String {
    let vote = match &witness.holder {
        Some(holder) => format!("{holder} holds its vote"),
        None if witness.votes => "it votes".to_owned(),
        None => "it has no vote, because it votes only beside two nodes that reach it".to_owned(),
    };
    let problem = witness.problem.as_ref().map_or_default(|why| format!("; {why}"));
    format!("witness {}: {vote}{problem}\n", witness.address)
}

/// Formats a measured time, in which 0 stands for less than a millisecond.
pub fn milliseconds(ms: u64) -> String {
    if ms == 0 { "<1ms".to_owned() } else { format!("{ms}ms") }
}

/// Returns the cluster's level of safety and its worst problem, in one line.
pub fn safety(status: &Status) -> String {
    let worst = status.safety.problems.first().map(|problem| format!(" ({})", problem.text));
    format!("safety: {}{}", status.safety.level.label(), worst.unwrap_or_default())
}

/// Returns a table of the applications, with remarks on them and on drained machines. It is empty if there is nothing
/// to show.
pub fn applications(status: &Status) -> String {
    let row = |application: &ApplicationStatus| {
        let standbys = application.standbys.join(",");
        [
            application.name.clone(),
            application.state.as_str().to_owned(),
            or_dash(application.node.as_ref()),
            or_dash((!standbys.is_empty()).then_some(standbys)),
            application.options.directory.clone(),
            or_dash(application.options.address.as_ref()),
        ]
    };
    let rows: Vec<_> = status.applications.iter().map(row).collect();
    let mut text = String::new();
    if !rows.is_empty() {
        text = table(["APPLICATION", "STATE", "NODE", "STANDBYS", "DIRECTORY", "ADDRESS"], &rows);
    }
    for application in &status.applications {
        let name = &application.name;
        // Only an application that runs on every machine has a list of instances.
        if application.instances.is_some() {
            text += &(describe_placement(application) + "\n");
        }
        text.extend(describe_problem(application).map(|why| format!("{name}: {why}\n")));
        let ties: Vec<_> =
            application.colocated_applications().into_iter().map(String::as_str).collect();
        if !ties.is_empty() {
            let _ = writeln!(text, "{name}: it moves together with {}", ties.join(", "));
        }
        if !application.proven_on.is_empty() {
            let _ = writeln!(text, "{name}: it has run on {}", application.proven_on.join(", "));
        }
        text.extend(describe_notes(application).map(|note| note + "\n"));
    }
    for node in &status.drained {
        let _ = writeln!(text, "{node} is drained; litefs-py app undrain {node} ends that");
    }
    text
}

/// Returns a line about a target of the backup, and one for each thing that is wrong with it.
pub fn backup(target: &BackupStatus) -> String {
    let state = match (target.behind_ms / 1000, &target.failure) {
        (0, None) => "up to date".to_owned(),
        (seconds, _) => format!("{} behind", format_duration(seconds)),
    };
    let last_test = target
        .proven_ms
        .map_or("no test restore yet".to_owned(), |ms| format!("last test restore at {}", utc(ms)));
    let mut lines = vec![format!("backup to {}: {state}, {last_test}\n", target.url)];
    lines.extend(target.failure.as_ref().map(|why| format!("  it fails: {why}\n")));
    lines.extend(
        target.drill_failure.as_ref().map(|why| format!("  the last test restore failed: {why}\n")),
    );
    lines.concat()
}

/// Describes the copy of a database between two nodes, such as
/// `app.db to n4: sending, 2.1 GiB of 5.0 GiB (41 %), 180 MiB/s, 17s left; 1.2 GiB were there`.
fn snapshot_progress(snapshot: &SnapshotProgress) -> String {
    let (way, stage) = match snapshot.stage {
        SnapshotStage::Sending => ("to", "sending"),
        SnapshotStage::Comparing => ("with", "comparing the pages"),
        SnapshotStage::Receiving => ("from", "receiving"),
        SnapshotStage::Installing => ("from", "putting it in place"),
    };
    let mut text = format!("{} {way} {}: {stage}", snapshot.database, snapshot.node);
    if snapshot.bytes == 0 {
        return text;
    }
    let percent = u128::from(snapshot.done) * 100 / u128::from(snapshot.bytes);
    let _ = write!(text, ", {} of {} ({percent} %)", size(snapshot.done), size(snapshot.bytes));
    // The bytes that the receiver had before count as done, but not for the rate.
    let transferred = snapshot.done.saturating_sub(snapshot.there_before);
    let is_transferring =
        matches!(snapshot.stage, SnapshotStage::Sending | SnapshotStage::Receiving);
    let rate = transferred.saturating_mul(1000).checked_div(snapshot.running_ms).unwrap_or(0);
    if is_transferring && rate > 0 {
        let left = snapshot.bytes.saturating_sub(snapshot.done) / rate;
        let _ = write!(text, ", {}/s, {} left", size(rate), format_duration(left));
    }
    if snapshot.there_before > 0 {
        let _ = write!(text, "; {} were there", size(snapshot.there_before));
    }
    text
}

/// Returns the table of the databases, with all columns.
pub fn databases(databases: &[DatabaseStatus]) -> String {
    let rows: Vec<_> = databases.iter().map(database_row).collect();
    table(["NAME", "POSITION", ">SIZE", "JOURNAL", ">WAL", "WRITER", ">WAITING"], &rows)
}

/// Returns a paragraph with a line for each database whose write lock has been held for a long time.
pub fn long_holds(databases: &[DatabaseStatus]) -> String {
    let line = |database: &DatabaseStatus| {
        Some(format!("{} is locked by {}\n", database.name, long_holder(database)?))
    };
    let lines: String = databases.iter().filter_map(line).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

/// Names the node and the program that hold the write lock. Returns `None` unless it has been held for [`LONG_HOLD_MS`].
pub fn long_holder(database: &DatabaseStatus) -> Option<String> {
    let writer = database.writer.as_ref().filter(|writer| writer.held_ms > LONG_HOLD_MS)?;
    let program = writer.program.as_deref().unwrap_or("a program");
    let pid = writer.pid.map_or_default(|pid| format!(" {pid}"));
    Some(format!("{}: {program}{pid}, for {} s", writer.node, writer.held_ms / 1000))
}

/// Like [`databases`], but tries to fit the terminal. It first drops the less important columns, and then shortens each
/// position to its transaction number.
pub fn databases_within(databases: &[DatabaseStatus], columns: usize) -> String {
    let wide = self::databases(databases);
    if fits_width(&wide, columns) {
        return wide;
    }
    let rows: Vec<_> = databases.iter().map(database_row).collect();
    let medium_rows = rows.iter().map(|[name, position, size, _, _, writer, _]| {
        [name.clone(), position.clone(), size.clone(), writer.clone()]
    });
    let medium = table(["NAME", "POSITION", ">SIZE", "WRITER"], &medium_rows.collect::<Vec<_>>());
    if fits_width(&medium, columns) {
        return medium;
    }
    let narrow_rows =
        databases.iter().zip(rows).map(|(database, [name, _, _, _, _, writer, _])| {
            [name, format!("{:x}", database.position.txid.0), writer]
        });
    table(["NAME", ">POSITION", "WRITER"], &narrow_rows.collect::<Vec<_>>())
}

/// Returns whether no line of the text is wider than `columns`.
pub fn fits_width(text: &str, columns: usize) -> bool {
    text.lines().all(|line| line.width() <= columns)
}

/// Returns the cells of a database, in the order of the columns of [`databases`].
fn database_row(database: &DatabaseStatus) -> [String; 7] {
    let journal = match database.journal {
        JournalMode::Wal => "wal",
        JournalMode::Rollback => "rollback",
    };
    [
        database.name.to_string(),
        database.position.to_string(),
        size(u64::from(database.pages) * u64::from(database.page_size)),
        journal.to_owned(),
        size(database.wal_bytes),
        or_dash(long_holder(database).or_else(|| database.write_lock.clone())),
        database.waiting.to_string(),
    ]
}
