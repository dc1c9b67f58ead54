//! Describes an application's state for the user: where it runs, what is wrong with it, and what to do about that.

use std::collections::BTreeMap;

use crate::context::AppContext;
use crate::error::Error;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_guard::list;

/// Says what an application is doing, and on which machines.
pub fn describe_placement(application: &ApplicationStatus) -> String {
    let ApplicationStatus { name, state, node, instances, .. } = application;
    let instances = if *state == ApplicationState::Stopped { None } else { instances.as_ref() };
    let Some(instances) = instances else {
        let place = node.as_ref().map_or_default(|node| format!(" on {node}"));
        return format!("{name} is {}{place}", state.as_str());
    };
    // Group the machines by what they do, as in "running on n1 and n2 and starting on n3".
    let mut by_words: BTreeMap<String, Vec<&String>> = BTreeMap::new();
    for (node, instance) in instances {
        let release = if instance.is_outdated { " another release" } else { "" };
        by_words.entry(format!("{}{release}", instance.state.as_str())).or_default().push(node);
    }
    let parts: Vec<_> =
        by_words.iter().map(|(words, nodes)| format!("{words} on {}", list(nodes))).collect();
    let parts = if parts.is_empty() { state.as_str().to_owned() } else { parts.join(" and ") };
    let active = node.as_ref().map_or_default(|node| format!("; {node} is its active machine"));
    format!("{name} is {parts}{active}")
}

/// The notes of an application's guards, as lines for the user.
pub fn describe_notes(application: &ApplicationStatus) -> impl Iterator<Item = String> {
    application.machines.iter().flat_map(move |(node, findings)| {
        findings.notes.iter().map(move |note| format!("{}: on {node}, {note}", application.name))
    })
}

/// Says what is wrong with an application and what to do about it, or returns `None` if nothing is.
pub fn describe_problem(application: &ApplicationStatus) -> Option<String> {
    let ApplicationStatus { name, state, guards, standbys, failure, .. } = application;
    Some(match (state, failure) {
        _ if application.is_halted => application.advice_on_halt(),
        (ApplicationState::Failed, Some(why)) => {
            format!(
                "it failed on every machine, last {why}; the cluster keeps trying, and litefs-py app start {name} tries at once"
            )
        }
        (ApplicationState::Waiting, _) if guards.is_empty() => {
            "no guard is running; start litefs-py-apps.service or litefs-py run on a machine"
                .to_owned()
        }
        (ApplicationState::Waiting, _) if standbys.is_empty() => {
            format!(
                "each machine with a guard is unfit, or has an older version than the last one that ran; upgrade one, or run litefs-py app start {name} --reset-version"
            )
        }
        (_, Some(why)) => format!("it last failed {why}"),
        _ => return None,
    })
}

/// What the operator can do about a release that stays although it does not work.
pub fn advice_on_failed_release(context: &AppContext<'_>, release: u64) -> String {
    let name = context.app_name;
    let with_data = format!(
        "litefs-py app rollback {name} goes back with the data from before, and discards what was written since"
    );
    let lines = [
        Some(format!(
            "clients may have written to it, so nothing was taken back; litefs-py app logs {name} may say more"
        )),
        Some(format!("litefs-py app update {name} installs a correction")),
        Some(format!("litefs-py app rollback {name} --keep-data goes back, and keeps the data")),
        (context.has_backup() || context.installation().undo_copy(release).exists())
            .then_some(with_data),
    ];
    lines.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// The failure of a new application that stays added.
pub fn not_running_error(name: &str, why: &str) -> Error {
    let advice = format!(
        "see litefs-py app logs {name}, and correct it with litefs-py app update {name}, or undo the addition with litefs-py app remove {name}"
    );
    Error::Unavailable(format!("{name} is not running: {why}; {advice}"))
}
