//! `litefs-py app history`: lists the releases of an application. Each addition, update, rollback and restore makes one.

use super::arguments::AppArgs;
use crate::output::{json, print, table, utc};
use crate::{Exit, Failure};
use litefs_py_api::requests::{GetReleaseHistory, ListApplications};
use litefs_py_base::date::format_utc_seconds;
use litefs_py_base::releases::{Release, ReleaseHistory, ReleaseKind};

/// Formats the time at which a release began, to the second. It is unknown for one that was only found to be running.
fn time_of(release: &Release) -> String {
    match release.kind {
        ReleaseKind::Found => "-".to_owned(),
        _ => format_utc_seconds(release.began_ms.unsigned_abs() / 1000),
    }
}

fn describe(history: &ReleaseHistory) -> String {
    let present = history.effective().next_back().map(|release| release.number);
    let row = |release: &Release| {
        let mark = if Some(release.number) == present { " (present)" } else { "" };
        [
            release.number.to_string(),
            time_of(release),
            release.kind.as_str().to_owned(),
            release.node.clone(),
            format!("{}{mark}", release.outcome.label()),
            Some(release.software.clone()).filter(|it| !it.is_empty()).unwrap_or("-".to_owned()),
        ]
    };
    let rows: Vec<_> = history.releases.iter().map(row).collect();
    let mut lines = Vec::new();
    for Release { number, data_from_ms, failure, .. } in &history.releases {
        lines.extend(data_from_ms.map(|ms| format!("{number}: with the data of {}\n", utc(ms))));
        lines.extend(failure.iter().map(|why| format!("{number}: {why}\n")));
    }
    let stuck = history.operation.iter().filter_map(|it| Some((it.release, it.trouble.as_ref()?)));
    lines.extend(stuck.map(|(number, why)| format!("{number}: it cannot be taken back: {why}\n")));
    table(["RELEASE", "TIME", "KIND", "FROM", "OUTCOME", "SOFTWARE"], &rows) + &lines.concat()
}

pub fn run(AppArgs { name, common }: &AppArgs) -> Result<(), Failure> {
    let history = common.target.send_blocking(&GetReleaseHistory { name: name.clone() })?;
    if history.releases.is_empty() {
        let all = common.target.send_blocking(&ListApplications {})?;
        if history.operation.is_none() && all.iter().all(|one| one.name != *name) {
            let why = format!("there is no application {name:?}; litefs-py app list shows them");
            return Err(Failure::new(Exit::NoInput, why));
        } else if !common.json {
            return print(&format!(
                "{name} has no releases yet; the next update or restore makes the first\n"
            ));
        }
    }
    print(&if common.json { json(&history)? } else { describe(&history) })
}
