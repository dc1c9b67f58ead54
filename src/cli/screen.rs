//! Lays out the state of the cluster for one terminal screen, for `status --watch` and `top`.
//!
//! Those commands fetch a [`ClusterView`] every second. [`page`] turns it into lines that fit the terminal, and
//! [`drawing`] adds the escape sequences that paint them over the previous ones. The text of each section comes from
//! the module `views`.

use unicode_width::UnicodeWidthStr;

use super::Failure;
use super::output::{TerminalSize, cut, or_dash, printable, utc};
use super::target::NodeArgs;
use super::views::{applications, members, safety, summary, work_in_progress};
use litefs_py_api::requests::{GetStatus, ListDatabases, ListLeaderChanges};
use litefs_py_base::engine::{DatabaseStatus, Status};
use litefs_py_base::history::LeaderChange;

/// ECMA-48 sequences: move to the top left (CUP), erase the rest of the line (EL), and erase the rest of the page (ED).
/// The screen is overwritten instead of cleared, so that it does not flicker.
const HOME: &str = "\x1b[H";
const ERASE_REST_OF_LINE: &str = "\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";

/// The lines above a table's rows: an empty one, and the title.
const TABLE_HEAD_HEIGHT: usize = 2;
/// The table of the databases needs its head, one row, and the count of further rows.
const DATABASES_MIN_HEIGHT: usize = TABLE_HEAD_HEIGHT + 2;

/// The state of the cluster at one time, as the node reports it.
pub struct ClusterView {
    pub status: Status,
    pub databases: Vec<DatabaseStatus>,
    /// The changes of the leader, with the latest one last.
    pub history: Vec<LeaderChange>,
}

impl ClusterView {
    pub async fn fetch(target: &NodeArgs) -> Result<Self, Failure> {
        let client = target.client().await?;
        Ok(Self {
            status: client.send(&GetStatus {}).await?,
            databases: client.send(&ListDatabases { tree: false, name: None }).await?,
            history: client.send(&ListLeaderChanges {}).await?,
        })
    }
}

/// Returns the text that paints these lines from the top of the screen. It does not end in a line break, because on a
/// full screen that would scroll the first line away.
pub fn drawing(lines: &[String]) -> String {
    let lines: Vec<String> =
        lines.iter().map(|line| printable(line) + ERASE_REST_OF_LINE).collect();
    HOME.to_owned() + &lines.join("\n") + ERASE_BELOW
}

/// Lays out as much as fits into the terminal's width and height. `databases` is the table of the databases.
///
/// From the top, the sections are the node's summary with the cluster's worst problem, the members, the applications, the
/// work in progress, the databases, and the last change of the leader. An empty line separates them.
///
/// If the screen is too short, each section is cut to the lines that remain when these are reserved for later ones:
///
/// | Section | Lines that it leaves for later sections |
/// |---|---|
/// | members | the work in progress, one database, the footer |
/// | applications, work in progress | one database, the footer |
/// | databases | the footer |
///
/// The footer is the change of the leader. It gets only the lines that the summary, all members, the work in progress and
/// one database leave.
pub fn page(view: &ClusterView, databases: &str, size: TerminalSize) -> Vec<String> {
    let TerminalSize { columns, lines: screen_height } = size;
    let status = &view.status;
    let work: Vec<String> =
        work_in_progress(status).iter().map(|line| cut(line, columns)).collect();
    let databases_min_height = if view.databases.is_empty() { 0 } else { DATABASES_MIN_HEIGHT };

    let mut shown = wrapped(&summary(status), columns, screen_height);
    shown.push(cut(&safety(status), columns));

    let members_height = TABLE_HEAD_HEIGHT + status.members.len();
    let above_footer = shown.len() + members_height + spaced_height(&work) + databases_min_height;
    let leader_change = view.history.last().map_or_default(describe_leader_change);
    let footer = wrapped(&leader_change, columns, screen_height.saturating_sub(above_footer + 1));

    // The lines for the next section, without its empty line, if `reserved` lines and the footer have to follow.
    let room = |shown: &[String], reserved: usize| {
        screen_height.saturating_sub(shown.len() + 1 + reserved + spaced_height(&footer))
    };

    let members_room = room(&shown, spaced_height(&work) + databases_min_height);
    shown.extend(spaced(cut_table(&members(status), columns, members_room, "members")));

    let applications_room = room(&shown, databases_min_height);
    // A single line could show only the table's title.
    if applications_room > 1 {
        shown.extend(spaced(cut_table(&applications(status), columns, applications_room, "lines")));
    }

    let work_room = room(&shown, databases_min_height);
    shown.extend(spaced(work.into_iter().take(work_room).collect()));

    if !view.databases.is_empty() {
        let databases_room = room(&shown, 0);
        shown.extend(spaced(cut_table(databases, columns, databases_room, "databases")));
    }

    shown.extend(spaced(footer));
    shown.truncate(screen_height);
    shown
}

/// The number of lines that [`spaced`] returns.
fn spaced_height(lines: &[String]) -> usize {
    if lines.is_empty() { 0 } else { lines.len() + 1 }
}

/// Puts an empty line before the lines, if there are any.
fn spaced(lines: Vec<String>) -> impl Iterator<Item = String> {
    let separator = (!lines.is_empty()).then(String::new);
    separator.into_iter().chain(lines)
}

/// Cuts a table to `columns` and to `room` lines. The last line then says how many rows were left out, and calls them
/// `what`. The title and that line stay even if `room` is less than 2.
fn cut_table(table: &str, columns: usize, room: usize, what: &str) -> Vec<String> {
    let mut lines: Vec<String> = table.lines().map(|line| cut(line, columns)).collect();
    if lines.len() > room {
        let shown = room.saturating_sub(1).max(1);
        let more = format!("and {} more {what}", lines.len() - shown);
        lines.truncate(shown);
        lines.push(cut(&more, columns));
    }
    lines
}

/// Wraps a text between words, into at most `lines_max` lines.
pub fn wrapped(text: &str, columns: usize, lines_max: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.lines() {
        let mut line = String::new();
        for word in paragraph.split(' ') {
            if !line.is_empty() && line.width() + 1 + word.width() > columns {
                lines.push(std::mem::take(&mut line));
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
        lines.push(line);
    }
    lines.truncate(lines_max);
    lines.iter().map(|line| cut(line, columns)).collect()
}

fn describe_leader_change(last: &LeaderChange) -> String {
    let pause = or_dash(last.without_leader_ms.map(|ms| format!("{ms} ms")));
    format!(
        "last change of the leader: {}, {} leads (term {}): {last}; without a leader: {pause}",
        utc(last.since_ms),
        last.leader,
        last.term,
    )
}
