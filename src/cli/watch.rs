//! `litefs-py status --watch`: shows the cluster every second, until Ctrl-C or until the output is closed.
//!
//! On a terminal it redraws the screen with as much as fits. Anywhere else it prints one line each time, for a log or for
//! `grep`, and with `--json` that line is JSON. A node that does not answer is shown as an error, and is asked again.

use std::fmt::Write as _;
use std::time::Duration;

use super::Failure;
use super::output::{TerminalSize, draw, or_dash, terminal_size, utc, write_out};
use super::screen::{self, ClusterView, drawing, wrapped};
use super::target::NodeArgs;
use super::views::{databases_within, role, safety, work_in_progress};
use litefs_py_base::clock::signed_unix_ms;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the loop of `status --watch`.
pub async fn watch(target: &NodeArgs, json: bool) -> Result<(), Failure> {
    let size = || if json { None } else { terminal_size(&std::io::stdout()) };
    let is_terminal = size().is_some();
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    loop {
        let fetched = tokio::select! {
            fetched = ClusterView::fetch(target) => fetched,
            _ = &mut interrupted => break,
        };
        // The size is read each time, because the window may be resized.
        let shown = match (&fetched, size()) {
            (Ok(view), None) if json => as_json(view)?,
            (Ok(view), Some(size)) => drawing(&page(view, size)),
            (Ok(view), None) => line(view),
            // The watch continues, so that the user sees the node come back.
            (Err(failure), Some(size)) => {
                drawing(&wrapped(&failure.to_string(), size.columns, size.lines))
            }
            (Err(failure), None) if json => {
                format!("{}\n", serde_json::json!({"error": failure.message}))
            }
            (Err(failure), None) => format!("{} {failure}\n", now()),
        };
        let is_open = if is_terminal { draw(&shown) } else { write_out(&shown) };
        if !is_open? {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = &mut interrupted => break,
        }
    }
    // The shell's prompt should start on a new line.
    if is_terminal { write_out("\n").map(drop) } else { Ok(()) }
}

/// Lays out one screen, with the table of the databases narrowed to the terminal.
fn page(view: &ClusterView, size: TerminalSize) -> Vec<String> {
    screen::page(view, &databases_within(&view.databases, size.columns), size)
}

/// Formats the cluster as one line, in which each database has its transaction number:
/// `2026-11-28 22:43:37.123Z n1 leader, term 7, leader n1, quorum ok, 3 of 3 up, lag 0 ms; app.db 1f; safety: safe`
fn line(view: &ClusterView) -> String {
    let status = &view.status;
    let up = status.members.iter().filter(|member| member.reachable).count();
    let mut line = format!(
        "{} {} {}, term {}, leader {}, {}, {up} of {} up, lag {}",
        now(),
        status.name,
        role(status),
        status.term,
        status.leader.as_deref().unwrap_or("unknown"),
        if status.quorum.ok { "quorum ok" } else { "no quorum" },
        status.members.len(),
        or_dash(status.lag_ms.map(|ms| format!("{ms} ms"))),
    );
    for (number, database) in view.databases.iter().enumerate() {
        let before = if number == 0 { ';' } else { ',' };
        let _ = write!(line, "{before} {} {:x}", database.name, database.position.txid.0);
        if let Some(writer) = &database.write_lock {
            let _ = write!(line, " ({writer} writes)");
        }
    }
    for application in &status.applications {
        let node = application.node.as_ref().map_or_default(|node| format!(" on {node}"));
        let _ = write!(line, "; {} {}{node}", application.name, application.state.as_str());
    }
    for work in work_in_progress(status) {
        let _ = write!(line, "; {work}");
    }
    let _ = writeln!(line, "; {}", safety(status));
    line
}

fn as_json(view: &ClusterView) -> Result<String, Failure> {
    let all = serde_json::json!({
        "cluster": view.status,
        "databases": view.databases,
        "last_change": view.history.last(),
    });
    super::output::json_line(&all)
}

fn now() -> String {
    utc(signed_unix_ms())
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_api::Engine;
    use litefs_py_api::fake::FakeEngine;
    use litefs_py_base::DatabaseName;
    use litefs_py_base::engine::DatabaseStatus;

    fn view_of(databases: usize, members: usize) -> ClusterView {
        let engine = FakeEngine::default();
        let mut status = engine.status();
        let member = status.members[1].clone();
        status.members.resize(members, member);
        let one = engine.databases().unwrap().remove(0);
        let databases = (0..databases).map(|number| {
            let name = DatabaseName::new(format!("a-customer-{number:05}.db")).unwrap();
            DatabaseStatus { name, ..one.clone() }
        });
        ClusterView { status, databases: databases.collect(), history: engine.history() }
    }

    #[test]
    fn it_fits_a_terminal_of_any_size() {
        for (databases, members) in [(0, 3), (1, 3), (1200, 3), (1200, 60)] {
            let view = view_of(databases, members);
            for columns in [1, 7, 40, 80, 132, 300] {
                for lines in [1, 5, 12, 24, 50, 200] {
                    let page = page(&view, TerminalSize { columns, lines });
                    let context = format!("{columns}x{lines}: {page:#?}");
                    assert!(page.len() <= lines, "{context}");
                    assert!(page.iter().all(|line| line.chars().count() <= columns), "{context}");
                    assert!(!drawing(&page).ends_with('\n'), "the first line would scroll away");
                }
            }
        }
    }

    #[test]
    fn an_80_by_24_terminal_shows_all_sections() {
        let page = page(&view_of(5000, 3), TerminalSize { columns: 80, lines: 24 });
        let text = page.join("\n");
        for part in [
            "cluster app, node n1: leader",
            "safety: unknown",
            "n1    leader    reachable",
            "NAME                 POSITION",
            "a-customer-00000.db",
            " more databases",
            "last change of the leader",
        ] {
            assert!(text.contains(part), "{part} is not in\n{text}");
        }
        assert_eq!(page.len(), 24, "{text}");
        let few = super::page(&view_of(1, 3), TerminalSize { columns: 132, lines: 50 }).join("\n");
        assert!(
            few.contains("WRITER") && few.contains("JOURNAL") && !few.contains(" more "),
            "{few}"
        );
    }
}
