//! Lays out the state of the cluster for one terminal screen, for `status --watch` and `top`.
//!
//! Those commands fetch a [`ClusterView`] every second. [`page`] turns it into lines that fit the terminal, and
//! [`drawing`] adds the escape sequences that paint them over the previous ones. The text of each section comes from
//! the module `views`.

use unicode_width::UnicodeWidthStr;

use super::Failure;
use super::output::{Size, cut, or_dash, printable, utc};
use super::target::Target;
use super::views::{applications, members, safety, summary, work_in_progress};
use litefs_py_api::requests::{GetStatus, ListDatabases, ListLeaderChanges};
use litefs_py_base::engine::{DatabaseStatus, Status};
use litefs_py_base::history::LeaderChange;

/// ECMA-48 sequences: move to the top left (CUP), erase the rest of the line (EL), and erase the rest of the page (ED).
/// The screen is overwritten instead of cleared, so that it does not flicker.
const HOME: &str = "\x1b[H";
const END_OF_LINE: &str = "\x1b[K";
const REST: &str = "\x1b[J";

/// The state of the cluster at one time, as the node reports it.
pub struct ClusterView {
    pub status: Status,
    pub databases: Vec<DatabaseStatus>,
    /// The changes of the leader, with the latest one last.
    pub history: Vec<LeaderChange>,
}

impl ClusterView {
    pub async fn fetch(target: &Target) -> Result<Self, Failure> {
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
    let lines: Vec<String> = lines.iter().map(|line| printable(line) + END_OF_LINE).collect();
    HOME.to_owned() + &lines.join("\n") + REST
}

/// Lays out as much as fits into the terminal's width and height. `databases` is the table of the databases.
///
/// From the top, the sections are the node's summary with the cluster's worst problem, the members, the applications, the
/// work in progress, the databases, and the last change of the leader. An empty line separates them. Each section is cut
/// to the remaining height, less the lines that are reserved for later sections.
pub fn page(view: &ClusterView, databases: &str, size: Size) -> Vec<String> {
    let Size { columns, lines } = size;
    let leader_change = view.history.last().map_or_default(describe_leader_change);
    let work: Vec<String> =
        work_in_progress(&view.status).iter().map(|line| cut(line, columns)).collect();
    let mut page = wrapped(&summary(&view.status), columns, lines);
    page.push(cut(&safety(&view.status), columns));
    // The height of a section, with the empty line above it.
    let height = |lines: &[String]| if lines.is_empty() { 0 } else { lines.len() + 1 };
    // Reserves room for at least one database: an empty line, the title, one row, and the count of further rows.
    let one_database = if view.databases.is_empty() { 0 } else { 4 };
    // The members matter more than the change of the leader, so its text gets only the lines that they leave.
    // Their section has an empty line, the title, and one row for each member.
    let members_height = 2 + view.status.members.len();
    let needed = page.len() + members_height + one_database + height(&work);
    let leader_change = wrapped(&leader_change, columns, lines.saturating_sub(needed + 1));
    // The lines that are left for the next section, without its empty line and those of the change of the leader.
    let room = |page: &[String]| lines.saturating_sub(page.len() + height(&leader_change) + 1);
    let for_members = room(&page).saturating_sub(one_database + height(&work));
    page.extend(spaced(cut_table(&members(&view.status), columns, for_members, "members")));
    let applications = applications(&view.status);
    let for_applications = room(&page).saturating_sub(one_database);
    // A single line could show only the table's title.
    if for_applications > 1 {
        page.extend(spaced(cut_table(&applications, columns, for_applications, "lines")));
    }
    let for_work = room(&page).saturating_sub(one_database);
    page.extend(spaced(work.into_iter().take(for_work).collect()));
    if !view.databases.is_empty() {
        let for_databases = room(&page);
        page.extend(spaced(cut_table(databases, columns, for_databases, "databases")));
    }
    page.extend(spaced(leader_change));
    page.truncate(lines);
    page
}

/// Puts an empty line before the lines, if there are any.
fn spaced(lines: Vec<String>) -> impl Iterator<Item = String> {
    let separator = (!lines.is_empty()).then(String::new);
    separator.into_iter().chain(lines)
}

/// Cuts a table to `columns` and to `room` lines. The last line then says how many rows were left out, and calls them
/// `what`.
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
