//! Delivers a notification by running a configured command, such as `sendmail`, with a mail on its standard input.
//!
//! The sandbox of the daemon's systemd service breaks mail programs, so there the command runs in a transient unit of its
//! own. The arguments may contain passwords, and are kept out of errors and of the journal. All functions block.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};

use super::Message;
use super::formats::header_text;
use litefs_py_base::text::printable;

/// The variable that asks for transient units. `litefs-py.service` sets it, because no mail program works in its sandbox.
const TRANSIENT_UNITS_VARIABLE: &str = "LITEFS_PY_NOTIFY_IN_UNITS";

/// The socket of the system's D-Bus, which `systemd-run --wait` needs (`connect_bus` in systemd's run.c).
const SYSTEM_BUS: &str = "/run/dbus/system_bus_socket";

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const OUTPUT_BYTES_MAX: usize = 300;

/// The longest line of a mail's body. RFC 5322 allows 998 bytes, and Exim and dma refuse a mail with a longer line.
const LINE_BYTES_MAX: usize = 900;

/// Why the command has not delivered the message.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("cannot run it: {0}")]
    Run(#[from] io::Error),
    #[error("it ended with {status}{}{output}", if .output.is_empty() { "" } else { ": " })]
    Exited { status: ExitStatus, output: String },
    #[error("it did not end within {0:?}")]
    Timeout(Duration),
}

/// Runs the command line `words` with the message as its input, and waits for it. It is killed after `timeout`.
pub fn run(words: &[String], message: &Message, timeout: Duration) -> Result<(), CommandError> {
    let has_own_unit = std::env::var_os(TRANSIENT_UNITS_VARIABLE).is_some()
        && rustix::process::geteuid().is_root()
        && Path::new(SYSTEM_BUS).exists();
    let mut command =
        if has_own_unit { in_own_unit(words, timeout) } else { plain_command(words)? };
    // Collect stderr in a memory file. A pipe would stay open in a background child that goes on delivering.
    let errors = File::from(memfd_create("errors", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);
    // With this variable, the program could report to systemd in the name of the daemon.
    command.env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(errors.try_clone()?);
    let mut child = command.spawn()?;
    // A message has a few kilobytes at most, so it fits into the pipe and this does not block. If the program exits without
    // reading it, its exit code decides.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(mail(words, message).as_bytes()));
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => {
                return Err(CommandError::Exited { status, output: output_tail(&errors, words)? });
            }
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
    child.kill()?;
    child.wait()?;
    Err(CommandError::Timeout(timeout))
}

fn plain_command(words: &[String]) -> io::Result<Command> {
    let (program, arguments) = words.split_first().ok_or(io::ErrorKind::NotFound)?;
    let mut command = Command::new(program);
    command.args(arguments);
    Ok(command)
}

/// Wraps the command line in `systemd-run`, which runs it outside of the daemon's sandbox.
fn in_own_unit(words: &[String], timeout: Duration) -> Command {
    let mut command = Command::new("systemd-run");
    command.args(["--quiet", "--pipe", "--wait", "--collect"]);
    // The default description is the command line, which would put its passwords into the journal.
    command.arg("--description=A message of litefs-py");
    // Exim and dma deliver in a child that outlives `sendmail`, and that systemd would kill (systemd.kill(5)).
    command.arg("--property=KillMode=process");
    command.arg(format!("--property=RuntimeMaxSec={}", timeout.as_secs()));
    // systemd expands variables in the arguments ("Command lines" in systemd.service(5)).
    command.arg("--").args(words.first());
    command.args(words.iter().skip(1).map(|word| word.replace('$', "$$")));
    command
}

/// Returns the end of a command's output, in one line. Its arguments are masked, because they may be secrets.
fn output_tail(output: &File, words: &[String]) -> io::Result<String> {
    // Read more than is shown, so that an argument at the edge of the shown part is complete when it is masked.
    let argument_bytes: usize = words.iter().map(String::len).sum();
    let mut bytes = vec![0; OUTPUT_BYTES_MAX + argument_bytes];
    let offset = output.metadata()?.len().saturating_sub(bytes.len() as u64);
    let count = output.read_at(&mut bytes, offset)?;
    bytes.truncate(count);
    // An argument of one or two bytes hides nothing, and would match all over the text.
    let secrets = words.iter().skip(1).filter(|word| word.len() > 2);
    // The bytes may begin in the middle of an argument. Masking shortens the text, which could bring that rest into view.
    if offset > 0 {
        let rests = secrets
            .clone()
            .flat_map(|secret| (0..secret.len()).map(move |at| &secret.as_bytes()[at..]));
        let rest_bytes = rests.filter(|rest| bytes.starts_with(rest)).map(<[u8]>::len).max();
        bytes.drain(..rest_bytes.unwrap_or(0));
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let text = secrets.fold(text, |text, secret| text.replace(secret, "***"));
    let (_, end) =
        text.split_at(text.floor_char_boundary(text.len().saturating_sub(OUTPUT_BYTES_MAX)));
    Ok(printable(&end.split_whitespace().collect::<Vec<_>>().join(" ")))
}

/// Formats the message as a mail in plain text.
fn mail(words: &[String], message: &Message) -> String {
    let recipients = recipients(words).join(", ");
    let to = if recipients.is_empty() { String::new() } else { format!("To: {recipients}\n") };
    let body: String = message.text.lines().map(folded).collect();
    format!(
        "{to}Subject: {}\nMIME-Version: 1.0\nContent-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\
         Auto-Submitted: auto-generated\n\n{body}",
        header_text(&message.title),
    )
}

/// Finds the recipients' addresses among the arguments of a `sendmail`. Its options `-f`, `-F` and `-r` name the sender.
fn recipients(words: &[String]) -> Vec<&str> {
    let is_sendmail = words.first().is_some_and(|program| program.ends_with("/sendmail"));
    let is_address = |word: &str| {
        word.contains('@') && !word.starts_with('-') && word.chars().all(|it| it.is_ascii_graphic())
    };
    // Look at each argument together with the one before it, which may be an option that names the sender.
    let pairs = words.array_windows().filter(|[option, word]| {
        is_sendmail && is_address(word) && !["-f", "-F", "-r"].contains(&option.as_str())
    });
    pairs.map(|[_, word]| word.as_str()).collect()
}

/// Breaks a long line at spaces. Each continuation begins with a space, so that no mail program takes it for a command.
fn folded(mut line: &str) -> String {
    let mut lines = String::new();
    while line.len() > LINE_BYTES_MAX {
        let (fitting, _) = line.split_at(line.floor_char_boundary(LINE_BYTES_MAX));
        let end = fitting.rfind(' ').filter(|at| *at > 0).unwrap_or(fitting.len());
        let (first, rest) = line.split_at(end);
        lines.extend([first, "\n "]);
        line = rest.trim_start();
    }
    lines + line + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(command: &[&str]) -> Vec<String> {
        command.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn a_mail_names_its_recipients_and_has_no_line_that_is_too_long() {
        let text = format!("{} {}", "some words ".repeat(200), "é".repeat(1000));
        let message = Message { text, ..Message::test("app", "n1") };
        let sendmail = words(&["/usr/sbin/sendmail", "-f", "n1@a", "-fn1@a", "me@b", "you@b"]);
        let sent = mail(&sendmail, &message);
        assert!(sent.starts_with("To: me@b, you@b\nSubject: [app] Test"), "{sent}");
        assert!(sent.lines().all(|line| line.len() <= 998), "{sent}");
        assert_eq!((sent.matches("words").count(), sent.matches('é').count()), (200, 1000));
        let curl = words(&["/usr/bin/curl", "--user", "me:p@ss"]);
        assert!(mail(&curl, &message).starts_with("Subject: "));
    }

    #[test]
    fn an_argument_that_is_cut_by_the_start_of_the_tail_is_not_shown() {
        let secret = "abcdefghij".repeat(40);
        let mut output = File::from(memfd_create("output", MemfdFlags::CLOEXEC).unwrap());
        write!(output, "{secret} and {secret}").unwrap();
        assert_eq!(output_tail(&output, &words(&["curl", &secret])).unwrap(), "and ***");
    }

    #[test]
    fn a_command_that_fails_gives_its_reason_without_its_arguments() {
        let command = words(&["/bin/sh", "-c", "echo \"no relay for $0\" >&2; exit 69", "secret"]);
        let failure = run(&command, &Message::test("app", "n1"), Duration::from_mins(1));
        assert_eq!(
            failure.unwrap_err().to_string(),
            "it ended with exit status: 69: no relay for ***"
        );
    }
}
