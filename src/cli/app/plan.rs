//! Shows what a command is about to do, asks whether it may, and shows the progress of its copies.

use std::io::BufRead;
use std::path::Path;

use super::cluster::Cluster;
use super::given;
use crate::output::{print, show_progress, size};
use crate::{Exit, Failure};
use litefs_py_guard::Workload;
use litefs_py_guard::definition::{Adoption, Capture, Content, Definition, SERVICE};

const BAR_COLUMNS: u64 = 24;

fn section(title: &str, lines: impl IntoIterator<Item = String>) -> String {
    // A name may contain control characters, which a terminal would interpret.
    let indent = |line: String| format!("  {}\n", line.replace(char::is_control, "?"));
    let lines: String = lines.into_iter().map(indent).collect();
    if lines.is_empty() { lines } else { format!("{title}:\n{lines}") }
}

pub fn of_adoption(cluster: &Cluster<'_>, adoption: &Adoption) -> String {
    let data = adoption.settings().data();
    let places = adoption.places.iter().map(|(place, content)| match content {
        Content::Copy(bytes) => format!("{} ({} to copy)", place.label, size(*bytes)),
        Content::OnTheMount => format!("{} (already there)", place.label),
        Content::Empty => format!("{} (new, so it begins empty)", place.label),
    });
    let images = adoption.capture.iter().flat_map(Capture::images);
    let images = images.map(|(name, bytes)| match bytes {
        Some(bytes) => format!("{name} ({} to copy)", size(bytes)),
        None => format!("{name} (each machine pulls this version)"),
    });
    let mut notes = adoption.notes().to_vec();
    notes.extend(
        adoption.dropped.iter().map(|it| format!("{} will no longer be used", it.display())),
    );
    notes.extend((adoption.capture.is_some() && !adoption.places.is_empty()).then(|| {
        format!(
            "the containers will use the copies in {}, and no longer the originals",
            data.display()
        )
    }));
    if let Workload::Command(words) = &adoption.settings().workload {
        let user = if cluster.dev.is_some() { "you" } else { "root" };
        notes.push(format!(
            "the command runs as {user} in /, and finds {} in LITEFS_PY_APP_DATA",
            data.display()
        ));
        let relative =
            words.iter().skip(1).map(Path::new).filter(|it| it.is_relative() && it.is_file());
        notes.extend(
            relative.map(|it| {
                format!("it will not find {} from there; give the full path", it.display())
            }),
        );
    }
    notes.extend(
        (!cluster.is_served_here()).then(|| format!("{SERVICE} will be enabled on this machine")),
    );
    [
        section(&format!("Replicated, in {}", data.display()), places),
        section(
            "Not replicated, so each machine has its own",
            adoption.local().iter().map(|it| it.display().to_string()),
        ),
        section("Images", images),
        section("Notes", notes),
        if adoption.is_plain() {
            String::new()
        } else {
            format!("To copy in all: {}\n", size(adoption.bytes()))
        },
    ]
    .concat()
}

/// A stored definition may come from anybody who could change the mount, so all of it is shown.
pub fn of_definition(id: &str, definition: &Definition) -> String {
    let model = definition.project.iter().map(|project| format!("{:#}", project.model()));
    [
        format!(
            "The definition {id} was made on {}.\n",
            definition.node.replace(char::is_control, "?")
        ),
        section("Options", given::words(&definition.options)),
        section("Command", definition.command.iter().cloned()),
        section(
            "Project",
            model.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>()),
        ),
    ]
    .concat()
}

/// Prints the plan, and fails unless the user agrees.
pub fn confirm(plan: &str, is_agreed: bool) -> Result<(), Failure> {
    print(plan)?;
    if is_agreed {
        return Ok(());
    }
    print("Continue? [y/N] ")?;
    let mut answer = String::new();
    // An error or the end of the input is no agreement.
    let _ = std::io::stdin().lock().read_line(&mut answer);
    if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        return Ok(());
    }
    print(if answer.ends_with('\n') { "" } else { "\n" })?;
    Err(Failure::new(Exit::Usage, "nothing was changed; answer yes, or give --yes"))
}

pub fn show_copy(label: &str, done_bytes: u64, all_bytes: u64) {
    let filled = (done_bytes * BAR_COLUMNS).checked_div(all_bytes).unwrap_or(0);
    let bar: String =
        (0..BAR_COLUMNS).map(|column| if column < filled { '#' } else { '.' }).collect();
    show_progress(&format!("[{bar}] {} of {}: {label}", size(done_bytes), size(all_bytes)));
}
