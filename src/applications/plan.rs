//! Formats the plan that `app add`, `app update` and related commands show before they ask the user to confirm.
//!
//! Most of it comes from an [`Adoption`], the result of inspecting the application on this machine: what runs, which
//! *places* (its directories and files) are copied to the replicated mount, and what each machine needs in order to
//! take over. For a Compose project, the adoption has a [`ProjectBundle`] of the project's files and images.

use std::path::Path;

use crate::context::AppContext;
use crate::definition::{Adoption, Definition, InitialContent, ProjectBundle, SERVICE};
use crate::neighbours::Ties;
use litefs_py_base::report::size;
use litefs_py_base::text::printable;
use litefs_py_guard::{Need, Settings, TreeSize, Workload, WriteBehind, list};

/// A heading with indented lines below it, or nothing if there are no lines.
pub fn section(title: &str, lines: impl IntoIterator<Item = String>) -> String {
    // A name may contain control characters, which a terminal would interpret.
    let indent = |line: String| format!("  {}\n", printable(&line));
    let lines: String = lines.into_iter().map(indent).collect();
    if lines.is_empty() { lines } else { format!("{title}:\n{lines}") }
}

fn describe_size(TreeSize { files, bytes }: TreeSize) -> String {
    format!("{} in {files} {}", size(bytes), if files == 1 { "file" } else { "files" })
}

/// Lists the units or the Compose files that are run, and the ports that are expected.
fn describe_workload(adoption: &Adoption) -> Vec<String> {
    let mut lines = Vec::new();
    if let Workload::Units { units, .. } = &adoption.settings().workload {
        lines.extend(units.all().map(|unit| unit.0.clone()));
    }
    if let Some(invocation) = adoption.bundle.as_ref().map(ProjectBundle::resolved_invocation) {
        lines.extend(invocation.files.iter().map(|file| file.display().to_string()));
        lines.extend(
            invocation.env_files.iter().map(|file| format!("the variables in {}", file.display())),
        );
        lines.extend(invocation.profiles.iter().map(|profile| format!("the profile {profile}")));
        lines.extend(
            invocation.left_out.iter().map(|name| format!("not {name}, which has never run")),
        );
    }
    lines.extend(adoption.ports().map(|(name, ports)| format!("{name} has to listen on {ports}")));
    lines
}

/// The main part of the plan of an addition or an update. `ties` are the applications that have to run on the same
/// machine.
pub fn describe_adoption(context: &AppContext<'_>, adoption: &Adoption, ties: &Ties) -> String {
    let data = adoption.settings().app_directory();
    let places = adoption.places.iter().map(|(place, content)| match content {
        InitialContent::Copy(extent) => {
            format!("{} ({} to copy)", place.label, describe_size(*extent))
        }
        InitialContent::OnTheMount => format!("{} (already there)", place.label),
        InitialContent::Empty => format!("{} (new, so it begins empty)", place.label),
    });
    // The paths that the containers only read. They are stored with the definition, instead of being replicated.
    let frozen = adoption.bundle.iter().flat_map(|capture| {
        capture.frozen().iter().map(|within| {
            capture.resolved_invocation().directory().join(within).display().to_string()
        })
    });
    let images = adoption.bundle.iter().flat_map(ProjectBundle::images);
    let images = images.map(|(name, bytes)| match bytes {
        Some(bytes) => format!("{name} ({} to copy)", size(bytes)),
        None => format!("{name} (each machine fetches this version)"),
    });
    let needs = adoption.needs().into_iter().map(|need| match need {
        Need::Network { creation: Some(_), .. } => {
            format!("{need}, which is created where it is missing")
        }
        _ => need.to_string(),
    });
    [
        section("What runs", describe_workload(adoption)),
        section(&format!("Replicated, in {}", data.display()), places),
        section("Frozen, so a change arrives only with app update", frozen),
        section("Not replicated, so each machine has its own", adoption.local_names()),
        section(
            "Not replicated and without its files, so any that it keeps there later are reported",
            adoption.watched().map(|it| it.display().to_string()),
        ),
        section("Images", images),
        section("Each machine needs", needs),
        section("Moves together with", ties.iter().map(|(name, why)| format!("{name} ({why})"))),
        section("Notes", notes(context, adoption)),
        describe_write_behind(adoption.settings()).to_owned(),
        // A plain application is a command without directories of its own, so there is nothing to copy.
        if adoption.is_plain() {
            String::new()
        } else {
            format!("To copy in all: {}\n", describe_size(adoption.size_to_copy()))
        },
    ]
    .concat()
}

/// The remarks at the end of the plan: those from the inspection, and those that follow from the kind of application.
fn notes(context: &AppContext<'_>, adoption: &Adoption) -> Vec<String> {
    let mut notes: Vec<_> = adoption.notes().cloned().collect();
    notes.extend(
        adoption.dropped.iter().map(|path| format!("{} will no longer be used", path.display())),
    );
    if adoption.bundle.is_some() {
        let by_hand =
            if adoption.settings().every_machine { "" } else { "docker compose pull and up, or " };
        notes.push(format!("the images are pinned, so an updater such as Watchtower skips them; use {by_hand}app update --pull"));
    }
    if let Workload::Command(words) = &adoption.settings().workload {
        // A `litefs-py dev` cluster runs as the user who has started it.
        let default_user = if context.dev.is_some() { "you" } else { "root" };
        let user = adoption.settings().user.as_deref().unwrap_or(default_user);
        notes.push(format!(
            "the command runs as {user} in /, and finds {} in LITEFS_PY_APP_DATA",
            adoption.settings().app_directory().display()
        ));
        // Warn of arguments that name a file relative to the present directory.
        let arguments = words.iter().skip(1).map(Path::new);
        for path in arguments.filter(|path| path.is_relative() && path.is_file()) {
            notes.push(format!(
                "it will not find {} from there; give the full path",
                path.display()
            ));
        }
    }
    if adoption.is_confined() {
        notes.push("it can write only to the mount, to what is listed here, and to the directories for temporary files, logs, caches and outgoing mail".to_owned());
    }
    if !context.is_service_active() {
        notes.push(format!("{SERVICE} will be enabled on this machine"));
    }
    notes
}

/// Says whether the application will run on one machine at a time, or on all.
pub fn describe_mode(Settings { name, every_machine, once, .. }: &Settings) -> String {
    if !every_machine {
        return format!("{name} will run on one machine at a time.\n");
    }
    // `once` lists the services of a Compose project that run on only one of the machines.
    let apart = if once.is_empty() {
        String::new()
    } else {
        format!(", and {} only on the active one", list(once))
    };
    format!(
        "{name} will run on every machine at once{apart}. So it must keep no state in memory or in a database server.\n"
    )
}

/// Says what the failure of a machine can lose. With write-behind, a change returns before a quorum has it.
fn describe_write_behind(settings: &Settings) -> &'static str {
    match settings.write_behind {
        None if settings.every_machine => "Losing a machine loses no COMMIT and no closed file.\n",
        None => {
            "Losing the machine loses no COMMIT and no closed file; --write-behind or --write-behind=all would be faster, but \
             could lose their last 100 ms.\n"
        }
        Some(WriteBehind::Files) => {
            "With write-behind, losing the machine loses the last 100 ms of changes to files, unless a COMMIT, an fsync or an \
             answer to a client of --listen followed them.\n"
        }
        Some(WriteBehind::All) => {
            "With write-behind, losing the machine loses the last 100 ms of commits and changes to files, unless an fsync, a \
             COMMIT with synchronous=FULL or an answer to a client of --listen followed them.\n"
        }
    }
}

/// Shows a stored definition for root to approve. Anybody who could change the mount may have made it, so all of it is
/// shown.
pub fn describe_stored(id: &str, definition: &Definition) -> String {
    let model = definition.project.iter().map(|project| format!("{:#}", project.model()));
    [
        format!("The definition {id} was made on {}.\n", printable(&definition.node)),
        section("Options", definition.options.words()),
        section("Command", definition.command.iter().cloned()),
        section(
            "Project",
            model.flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>()),
        ),
    ]
    .concat()
}

/// Says where the application's original files and containers have been set aside.
pub fn describe_originals(adoption: &Adoption) -> String {
    section(
        "The originals are no longer used, and are kept here",
        adoption.describe_kept_originals(),
    )
}
