//! The output functions of all subcommands: standard output, standard error, the progress line, JSON and tables.
//!
//! They differ from `println!` in two ways. A closed pipe is no panic, and control characters are replaced, because names
//! that others have chosen must not be able to steer the user's terminal. Only [`draw`] passes escape sequences through.

use std::io::{ErrorKind, IsTerminal, Write};
use std::os::fd::AsFd;

use serde::Serialize;
use unicode_width::UnicodeWidthStr;

use super::{Exit, Failure};
pub use litefs_py_base::date::format_duration;
pub use litefs_py_base::date::utc;
pub use litefs_py_base::report::size;
pub use litefs_py_base::text::printable;

/// Writes to standard output. A closed pipe, as with `| head`, is no failure.
pub fn print(text: &str) -> Result<(), Failure> {
    write_out(text).map(drop)
}

/// Replaces the control characters of a text, apart from its line breaks and tabs. Names from the mount, from the backup
/// and from other machines can have any.
fn without_controls(text: &str) -> String {
    text.replace(
        |character: char| character.is_control() && character != '\n' && character != '\t',
        "?",
    )
}

/// Like [`print()`], but returns false if the pipe is closed, so that a loop can end.
pub fn write_out(text: &str) -> Result<bool, Failure> {
    draw(&without_controls(text))
}

/// Like [`write_out`], but keeps control characters. It is for text with this program's own escape sequences.
pub fn draw(text: &str) -> Result<bool, Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => {
            Err(Failure::new(Exit::Io, format!("cannot write to standard output: {error}")))
        }
    }
}

/// Writes a line to standard error.
pub fn eprint_line(line: &str) {
    // If standard error is closed, there is nobody to tell.
    let _ = writeln!(std::io::stderr(), "{}", without_controls(line));
}

/// Shows progress on the last line of a terminal, and replaces what it showed before. An empty text removes it. If
/// standard error is no terminal, nothing is written.
pub fn show_progress(text: &str) {
    let mut out = std::io::stderr();
    if let Some(size) = terminal_size(&out) {
        // The sequence erases the rest of the line (ECMA-48, EL). Errors do not matter here.
        let _ = write!(out, "\r{}\x1b[K", cut(text, size.columns.saturating_sub(1)));
        let _ = out.flush();
    }
}

/// The size of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub columns: usize,
    pub lines: usize,
}

/// Returns the size of the terminal, or `None` if `out` is a file or a pipe.
pub fn terminal_size(out: &(impl IsTerminal + AsFd)) -> Option<TerminalSize> {
    if !out.is_terminal() {
        return None;
    }
    // A terminal that does not know its size reports 0 (TIOCGWINSZ(2const)). It is then taken as 80 by 24.
    let size = rustix::termios::tcgetwinsize(out).ok();
    let known = |number: u16| (number > 0).then_some(usize::from(number));
    Some(TerminalSize {
        columns: size.and_then(|size| known(size.ws_col)).unwrap_or(80),
        lines: size.and_then(|size| known(size.ws_row)).unwrap_or(24),
    })
}

/// Cuts a line to this many columns of a terminal, the last of which is then an ellipsis. Control characters, which the
/// name of a program may have, become question marks.
pub fn cut(line: &str, columns: usize) -> String {
    let mut line = printable(line);
    if line.width() <= columns {
        return line;
    }
    while !line.is_empty() && line.width() >= columns {
        line.pop();
    }
    if columns > 0 {
        line.push('…');
    }
    line
}

/// Formats a value as indented JSON.
pub fn json(value: &impl Serialize) -> Result<String, Failure> {
    finish_json(serde_json::to_string_pretty(value))
}

/// Formats a value as one line of JSON.
pub fn json_line(value: &impl Serialize) -> Result<String, Failure> {
    finish_json(serde_json::to_string(value))
}

/// Escapes the control characters from U+007F on, which JSON allows in a string (RFC 8259, 7), and ends the line.
fn finish_json(serialized: serde_json::Result<String>) -> Result<String, Failure> {
    let serialized = serialized
        .map_err(|error| Failure::new(Exit::Software, format!("cannot write JSON: {error}")))?;
    let mut text = String::with_capacity(serialized.len() + 1);
    for character in serialized.chars() {
        match character {
            '\u{7f}'..='\u{9f}' => text.extend(format!("\\u{:04x}", u32::from(character)).chars()),
            _ => text.push(character),
        }
    }
    Ok(text + "\n")
}

/// Formats a table with two spaces between its columns. A column whose title begins with `>` is aligned to the right.
pub fn table<const N: usize>(head: [&str; N], rows: &[[String; N]]) -> String {
    let right = head.map(|title| title.starts_with('>'));
    let head = head.map(|title| title.trim_start_matches('>').to_owned());
    let rows = rows.iter().map(|row| row.each_ref().map(|cell| printable(cell)));
    let lines: Vec<[String; N]> = std::iter::once(head).chain(rows).collect();
    let mut widths = [0; N];
    for line in &lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.width());
        }
    }
    let mut text = String::new();
    for line in lines {
        let cells: Vec<String> = line
            .iter()
            .zip(widths)
            .zip(right)
            .map(|((cell, width), right)| {
                let padding = " ".repeat(width - cell.width());
                if right { padding + cell } else { format!("{cell}{padding}") }
            })
            .collect();
        text.push_str(cells.join("  ").trim_end());
        text.push('\n');
    }
    text
}

/// Formats a value, or returns a dash for `None`.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
