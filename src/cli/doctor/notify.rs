//! Checks that somebody would hear of a problem.

use litefs_py_base::config::Config;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::report::doctor::Check;

pub fn inspect(config: &Config, incidents: &[Incident]) -> Vec<Check> {
    let failing =
        incidents.iter().filter(|one| one.kind == IncidentKind::NotifyFailing && one.is_open());
    let mut checks: Vec<_> = failing
        .map(|one| {
            Check::warning("notify", one.text.clone(), one.next_step.clone().unwrap_or_default())
        })
        .collect();
    let receivers =
        config.notify.iter().filter_map(|receiver| Some(receiver.channel()?.to_string()));
    let receivers: Vec<_> = receivers.collect();
    if receivers.is_empty() {
        checks.push(Check::warning(
            "notify",
            "nobody would be told of a problem",
            "name a receiver with litefs-py config set notify URL",
        ));
        return checks;
    }
    if checks.is_empty() {
        checks.push(Check::fine("notify", format!("messages go to {}", receivers.join(" and "))));
    }
    checks.push(match &config.heartbeat {
        Some(url) => Check::fine("heartbeat", format!("{url} is called while all is safe")),
        None => Check::warning(
            "heartbeat",
            "nobody would be told if all machines were down",
            "have an outside service expect calls, with litefs-py config set heartbeat URL",
        ),
    });
    checks
}
