//! `litefs-py top`: shows the state of the cluster as `status --watch` does, with the busiest databases first.
//!
//! It takes a [`Sample`] from the node every second. A database's rate of commits is the growth of its transaction
//! number between two samples. On a terminal the command takes the whole screen ([`FullScreen`]), until `q` or Ctrl-C.
//! Anywhere else it takes two samples, prints one page, and ends.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::io::{Read, stdin};
use std::time::{Duration, Instant};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::{Receiver, channel};

use super::output::{TerminalSize, cut, draw, or_dash, print, size, table, terminal_size};
use super::screen::{ClusterView, drawing, page, wrapped};
use super::target::NodeArgs;
use super::views::{fits_width, long_holder};
use super::{Exit, Failure, block_on};
use litefs_py_api::requests::ListNodes;
use litefs_py_base::console::ReportedNode;
use litefs_py_base::engine::DatabaseStatus;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A name is cut to make room for the figures, but not below this many columns.
const NAME_COLUMNS_MIN: usize = 12;

/// The arguments of `litefs-py top`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
}

/// The cluster at one moment, and the activity of its databases since the previous sample.
struct Sample {
    view: ClusterView,
    taken_at: Instant,
    /// The busiest databases come first.
    activity: Vec<Activity>,
}

/// A database with its rate of commits.
struct Activity {
    database: DatabaseStatus,
    commits_per_second: u64,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    block_on(async {
        if terminal_size(&std::io::stdout()).is_some() {
            return follow(&args.target).await;
        }
        let first = sample(&args.target, None).await?;
        let second = sample(&args.target, Some(&first)).await?;
        let lines = second.page(TerminalSize { columns: usize::MAX, lines: usize::MAX });
        print(&(lines.join("\n") + "\n"))
    })
}

/// Redraws the screen after each sample and each resize, until the user quits. A failed sample is shown, and is tried
/// again.
async fn follow(target: &NodeArgs) -> Result<(), Failure> {
    let mut resized = listen(SignalKind::window_change())?;
    let mut interrupted = listen(SignalKind::interrupt())?;
    let mut terminated = listen(SignalKind::terminate())?;
    // The latest sample, or the reason why it has failed. Only a failure of the first one ends the command.
    let mut last = Ok(sample(target, None).await?);
    let mut screen = FullScreen::enter()?;
    loop {
        // `sample` itself pauses only if it has a previous sample, so the pause after a failure is made here.
        let next = async {
            if last.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            sample(target, last.as_ref().ok()).await
        };
        let mut next = Box::pin(next);
        // Draw the latest sample until the next one is there. A resize only draws it again.
        let sampled = loop {
            let Some(size) = terminal_size(&std::io::stdout()) else { return Ok(()) };
            draw(&drawing(&match &last {
                Ok(sample) => sample.page(size),
                Err(failure) => wrapped(&Failure::to_string(failure), size.columns, size.lines),
            }))?;
            tokio::select! {
                sampled = &mut next => break sampled,
                _ = resized.recv() => {}
                _ = interrupted.recv() => return Ok(()),
                _ = terminated.recv() => return Ok(()),
                () = screen.quit_key() => return Ok(()),
            }
        };
        // The future borrows `last`.
        drop(next);
        last = sampled;
    }
}

fn listen(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind)
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot handle signals: {error}")))
}

/// Takes a sample. If there is a previous one, it waits for a second first.
async fn sample(target: &NodeArgs, previous: Option<&Sample>) -> Result<Sample, Failure> {
    if previous.is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut view = ClusterView::fetch(target).await?;
    let taken_at = Instant::now();
    // An error is ignored, because a node of an earlier version lacks this request.
    let nodes = target.send(&ListNodes {}).await.unwrap_or_default();
    add_locks(&mut view.databases, &nodes);
    let activity = match previous {
        Some(previous) => {
            activity(&view.databases, &previous.view.databases, taken_at - previous.taken_at)
        }
        // Without earlier figures, all rates are 0.
        None => activity(&view.databases, &[], POLL_INTERVAL),
    };
    Ok(Sample { view, taken_at, activity })
}

/// Completes `databases`, which is sorted by name, with what all nodes report about write locks. Only the leader knows
/// who waits for a lock, and only the writer's node knows the program that holds it.
fn add_locks(databases: &mut [DatabaseStatus], nodes: &[ReportedNode]) {
    for locked in nodes.iter().flat_map(|node| &node.report).flat_map(|report| &report.locked) {
        let found = databases.binary_search_by(|database| database.name.cmp(&locked.name));
        let Some(database) = found.ok().and_then(|index| databases.get_mut(index)) else {
            continue;
        };
        // `write_lock` names the node that has the lock, and `writer` the program.
        database.write_lock = database.write_lock.take().or_else(|| locked.write_lock.clone());
        database.writer = database.writer.take().or_else(|| locked.writer.clone());
        database.waiting = database.waiting.max(locked.waiting);
    }
}

/// Computes the rates, and sorts: first the databases that others wait for, then those with the most commits, then
/// those with a writer.
fn activity(now: &[DatabaseStatus], before: &[DatabaseStatus], elapsed: Duration) -> Vec<Activity> {
    // The incarnation tells a database from an earlier one of the same name, whose transaction numbers are unrelated.
    let old_txids: HashMap<_, _> =
        before.iter().map(|old| ((&old.name, old.incarnation), old.position.txid.0)).collect();
    let with_rate = |database: &DatabaseStatus| {
        let old = old_txids.get(&(&database.name, database.incarnation));
        let commits = old.map_or(0, |old| database.position.txid.0.saturating_sub(*old));
        let commits_per_second = (commits * 1000).div_ceil(elapsed.as_millis().max(1) as u64);
        Activity { database: database.clone(), commits_per_second }
    };
    let mut all: Vec<Activity> = now.iter().map(with_rate).collect();
    all.sort_by_key(|Activity { database, commits_per_second }| {
        Reverse((database.waiting, *commits_per_second, database.writer.is_some()))
    });
    all
}

impl Sample {
    fn page(&self, size: TerminalSize) -> Vec<String> {
        page(&self.view, &activity_table(&self.activity, size.columns), size)
    }
}

/// Formats the databases as a table of at most `columns` characters, by dropping columns from the right and cutting the
/// names.
fn activity_table(all: &[Activity], columns: usize) -> String {
    let row = |Activity { database, commits_per_second }: &Activity| {
        [
            database.name.to_string(),
            commits_per_second.to_string(),
            database.waiting.to_string(),
            // The program is named only if it has held the lock for long. Otherwise this is the node.
            or_dash(long_holder(database).or_else(|| database.write_lock.clone())),
            size(u64::from(database.pages) * u64::from(database.page_size)),
            size(database.wal_bytes),
            database.position.to_string(),
        ]
    };
    let rows: Vec<_> = all.iter().map(row).collect();
    // Try seven, five and four columns. The names get a third of the width, a half, or all that is left.
    let wide = first_columns::<7>(&rows, columns / 3);
    if fits_width(&wide, columns) {
        return wide;
    }
    let medium = first_columns::<5>(&rows, columns / 2);
    if fits_width(&medium, columns) {
        return medium;
    }
    first_columns::<4>(&rows, columns.saturating_sub("  COMMITS/S  WAITING  WRITER".len()))
}

/// Formats the first `N` columns of the rows, with the names cut to `name_columns` characters.
fn first_columns<const N: usize>(rows: &[[String; 7]], name_columns: usize) -> String {
    const HEAD: [&str; 7] =
        ["NAME", ">COMMITS/S", ">WAITING", "WRITER", ">SIZE", ">WAL", "POSITION"];
    let shorten = |row: &[String; 7]| {
        std::array::from_fn(|column| match column {
            0 => cut(&row[0], name_columns.max(NAME_COLUMNS_MIN)),
            _ => row[column].clone(),
        })
    };
    table::<N>(
        std::array::from_fn(|column| HEAD[column]),
        &rows.iter().map(shorten).collect::<Vec<_>>(),
    )
}

/// The sequences that switch the alternate screen (1049) and the cursor (25), from xterm's "Control Sequences".
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// Keeps the terminal in a full-screen view until it is dropped, and watches for the key `q`.
pub struct FullScreen {
    /// The original terminal modes, if standard input is a terminal.
    modes: Option<Termios>,
    quit: Receiver<()>,
}

impl FullScreen {
    pub fn enter() -> Result<Self, Failure> {
        let (pressed, quit) = channel(1);
        let screen = Self { modes: tcgetattr(stdin()).ok(), quit };
        if let Some(mut modes) = screen.modes.clone() {
            modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            // If this fails, the terminal stays line-buffered, and `q` needs Enter.
            let _ = tcsetattr(stdin(), OptionalActions::Now, &modes);
            // This is not one of tokio's threads, because the runtime's shutdown would wait for the next key.
            std::thread::spawn(move || {
                if stdin().lock().bytes().map_while(Result::ok).any(|key| key == b'q') {
                    let _ = pressed.try_send(());
                }
            });
        }
        draw(ENTER).map(|_| screen)
    }

    /// Waits until `q` is pressed. It never returns if standard input is no terminal, or has ended.
    pub async fn quit_key(&mut self) {
        if self.quit.recv().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for FullScreen {
    /// Ignores errors, because the terminal may be gone.
    fn drop(&mut self) {
        let _ = draw(LEAVE);
        if let Some(modes) = &self.modes {
            let _ = tcsetattr(stdin(), OptionalActions::Now, modes);
        }
    }
}

#[cfg(test)]
mod tests {
    use unicode_width::UnicodeWidthStr;

    use super::*;
    use litefs_py_api::Engine;
    use litefs_py_api::fake::FakeEngine;
    use litefs_py_base::{DatabaseName, Txid};

    fn database(name: &str, txid: u64, waiting: u32) -> DatabaseStatus {
        let mut one = FakeEngine::default().databases().unwrap().remove(0);
        one.position.txid = Txid(txid);
        DatabaseStatus { name: DatabaseName::new(name).unwrap(), waiting, writer: None, ..one }
    }

    #[test]
    fn databases_are_sorted_by_waiting_nodes_and_then_by_commits() {
        let before = ["a", "b", "c", "d"].map(|name| database(name, 10, 0));
        let now = [("a", 10, 0), ("b", 11, 0), ("c", 410, 0), ("d", 10, 2), ("new", 900, 0)];
        let now = now.map(|(name, txid, waiting)| database(name, txid, waiting));
        let all = activity(&now, &before, Duration::from_secs(2));
        let all = all.iter().map(|one| (one.database.name.as_str(), one.commits_per_second));
        assert_eq!(all.collect::<Vec<_>>(), [("d", 0), ("c", 200), ("b", 1), ("a", 0), ("new", 0)]);
    }

    #[test]
    fn it_fits_a_terminal_of_any_size_with_names_of_any_script() {
        let engine = FakeEngine::default();
        let names = ["顧客".repeat(30), "🙂.db".into(), "عميل.db".into(), "e\u{301}.db".into()];
        let databases = names.map(|name| database(&name, 1, 0)).to_vec();
        let activity = activity(&databases, &[], POLL_INTERVAL);
        let view = ClusterView { status: engine.status(), databases, history: engine.history() };
        let sample = Sample { view, taken_at: Instant::now(), activity };
        for columns in [1, 2, 7, 40, 80, 132, 300] {
            for lines in [1, 5, 12, 24, 200] {
                let page = sample.page(TerminalSize { columns, lines });
                assert!(page.len() <= lines, "{page:#?}");
                assert!(page.iter().all(|line| line.width() <= columns), "{columns}: {page:#?}");
                if columns >= 40 && lines >= 12 {
                    assert!(page.iter().any(|line| line.starts_with("n2 ")), "{page:#?}");
                }
                if columns >= 40 && lines >= 24 {
                    assert!(page.iter().any(|line| line.contains("WRITER")), "{page:#?}");
                }
            }
        }
    }
}
